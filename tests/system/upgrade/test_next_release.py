"""Tests of this release together with a simulated next release, which has a new field and a higher limit."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.system.upgrade.releases import changed, cli, lead, patch
from tiflow.sched.apply.machine import Machine, UnreadableEntry

NEXT = (
    ("sched/state/commands.py", r"^FORMAT: Final = (\d+)", "FORMAT: Final = 99"),
    ("spec/model.py", r"^GROUPS_PER_JOB_MAX = .*", "GROUPS_PER_JOB_MAX = 1_000"),
    ("spec/model.py", r"^from tiflow\.spec\.record import Record", "from tiflow.spec.record import Record, Since"),
    (
        "spec/model.py",
        r"^    open_files: ",
        "    haste: Annotated[int, Since(99)] = 0\n    open_files: ",
    ),
)
#: edits so that handlers set a field of the state that this release does not have
STATE = (
    (
        "sched/state/model.py",
        r"^    spec_bytes: int = 0\b",
        "    seen: Annotated[int, Since(99)] = 0\n    spec_bytes: int = 0",
    ),
    ("sched/apply/jobs.py", r"^        spec_bytes=spec_bytes,", "        spec_bytes=spec_bytes,\n        seen=7,"),
)
APPLY = """
import sys
from tiflow.sched.state.commands import Entry, SetFormat, SubmitJob, encode_entry
from tiflow.sched.apply.machine import Machine
from tiflow.spec.model import Command, GroupSpec, JobSpec
machine = Machine()
for format, id in ((1, "a"), (99, "b"))[: int(sys.argv[1])]:
    submit = SubmitJob(JobSpec(id, (GroupSpec("g", Command(("true",))),)), id, 7)
    assert all(reply.error is None for reply in machine.apply(encode_entry(Entry(7, 7, (SetFormat(format), submit)))))
assert [job.seen for job in machine.state.jobs.values()] == [0, 7][: int(sys.argv[1])]
sys.stdout.buffer.write(b"".join(machine.snapshot()))
"""
GROUPS = 150


def test_a_job_that_a_newer_leader_has_accepted_runs_under_an_older_leader(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    newer = changed(tmp_path / "next", *NEXT)
    cluster = new_cluster(masters=3, executors=1, patches={"m3": patch(newer)})
    large = tmp_path / "large.toml"
    large.write_text("".join(f'[[group]]\nname = "g{number}"\nargv = ["true"]\n' for number in range(GROUPS)))

    lead(cluster, "m3")
    cluster.client().run_command(["true"], id="plain")
    # directly to the leader, because an older follower would reject it
    submitted = cli(newer, "--master-addrs", cluster.addresses["m3"], "job", "submit", str(large), "--id", "large")
    assert submitted.returncode == 0, submitted.stderr
    lead(cluster, "m1")

    client = cluster.client()
    assert [client.wait(id, timeout_s=60).state for id in ("plain", "large")] == ["Finished"] * 2
    assert client.get("large").total == GROUPS
    assert not cluster.crashed()


def test_new_fields_of_the_state_are_set_only_when_all_masters_support_them(tmp_path: Path):
    """Otherwise an older master could not read the snapshot, and the states would differ."""
    program = f"{patch(changed(tmp_path / 'next', *NEXT, *STATE))}\n{APPLY}"

    def snapshot(jobs: int) -> bytes:
        return subprocess.run([sys.executable, "-c", program, str(jobs)], capture_output=True, check=True).stdout

    older = Machine()
    older.restore(snapshot(1))
    assert list(older.state.jobs) == ["a"]
    with pytest.raises(UnreadableEntry, match="needs a newer tiflow"):
        older.restore(snapshot(2))
