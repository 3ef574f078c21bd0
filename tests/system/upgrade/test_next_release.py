"""Tests of this release together with a simulated next release, which has a new field and a higher limit."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from signal import SIGTERM

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import REPOSITORY, Cluster, eventually, leader_overview
from tests.system.upgrade.releases import changed, cli, lead, patch, restart, roll_masters
from tiflow.sched.entries import UnreadableEntry
from tiflow.sched.machine import Machine
from tiflow.sched.state.cluster import FORMAT
from tiflow.views.upgrade import pending_upgrade

NEXT_FORMAT = FORMAT + 1  #: masters refuse a peer that is more than one format behind
NEXT = (
    ("sched/state/cluster.py", r"^FORMAT = (\d+)", f"FORMAT = {NEXT_FORMAT}"),
    ("spec/model.py", r"^OUTPUTS_MAX = .*", "OUTPUTS_MAX = 1_000"),
    ("spec/model.py", r"^from tiflow\.spec\.record import Record", "from tiflow.spec.record import Record, Since"),
    (
        "spec/model.py",
        r"^    open_files: ",
        f"    haste: Annotated[int, Since({NEXT_FORMAT})] = 0\n    open_files: ",
    ),
)
#: edits so that an action sets a field of the state that this release does not have
STATE = (
    (
        "sched/state/calls.py",
        r"^from tiflow\.spec\.record import Record",
        "from typing import Annotated\nfrom tiflow.spec.record import Record, Since",
    ),
    (
        "sched/state/calls.py",
        r"^    retry_token: ",
        f"    seen: Annotated[int, Since({NEXT_FORMAT})] = 0\n    retry_token: ",
    ),
    (
        "sched/actions/jobs.py",
        r"^        priority=options.priority,",
        f"        priority=options.priority,\n        seen=7 * (state.cluster_row.format == {NEXT_FORMAT}),",
    ),
)
APPLY = f"""
import sys
sys.path.append({str(REPOSITORY)!r})
from msgspec.structs import replace
from tests.unit.sched.support import Cluster
from tiflow.sched.actions.admin.cluster import raise_format

cluster = Cluster()
cluster.run(lambda state: state.cluster.put(replace(state.cluster_row, format={FORMAT})))
cluster.function()
for format, id in (({FORMAT}, "a"), ({NEXT_FORMAT}, "b"))[: int(sys.argv[1])]:
    cluster.run(raise_format, format)
    cluster.start(id=id)
assert [job.seen for job in cluster.state.calls.values()] == [0, 7][: int(sys.argv[1])]
sys.stdout.buffer.write(b"".join(cluster.machine.snapshot()))
"""
OUTPUTS = [f"{number}.txt" for number in range(150)]
HOUR_MS = 3_600_000
LATER = "from tiflow.base.clock import SystemClock as C; now = C.now_ms; C.now_ms = lambda self: now(self) + {ms}"


@pytest.fixture(scope="module")
def next_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return changed(tmp_path_factory.mktemp("next"), *NEXT, *STATE)


def test_a_job_that_a_newer_leader_has_accepted_runs_under_an_older_leader(
    new_cluster: Callable[..., Cluster], tmp_path: Path, next_release: Path
):
    cluster = new_cluster(masters=3, executors=1, patches={"m3": patch(next_release)})
    large = tmp_path / "large.toml"
    large.write_text(f'argv = ["touch", "149.txt"]\noutputs = {OUTPUTS}')

    lead(cluster, "m3")
    start_command(cluster.client(), ["true"], id="plain")
    # directly to the leader, because an older follower would reject it
    submitted = cli(
        next_release, "--master-addrs", cluster.addresses["m3"], "job", "run", "-d", str(large), "--id", "large"
    )
    assert submitted.returncode == 0, submitted.stderr
    lead(cluster, "m1")

    client = cluster.client()
    assert [client.job(id).wait(timeout=60).state for id in ("plain", "large")] == ["succeeded"] * 2
    assert [file.name for file in client.job("large").files()] == ["149.txt"]
    assert not cluster.crashed()


def test_new_fields_of_the_state_are_set_only_when_all_masters_support_them(next_release: Path):
    """Otherwise an older master could not read the snapshot."""
    program = f"{patch(next_release)}\n{APPLY}"

    def snapshot(jobs: int) -> bytes:
        return subprocess.run([sys.executable, "-c", program, str(jobs)], capture_output=True, check=True).stdout

    older = Machine()
    older.restore(snapshot(1))
    assert list(older.state.index.jobs) == ["a"]
    with pytest.raises(UnreadableEntry, match=r"needs a newer tiflow|upgrade it"):
        older.restore(snapshot(2))


def test_a_rolling_upgrade_and_downgrade_under_load(new_cluster: Callable[..., Cluster], next_release: Path):
    cluster = new_cluster(masters=3, executors=2)

    for release in (patch(next_release), ""):
        roll_masters(cluster, release)

    assert leader_overview(cluster.client()).format == FORMAT


@pytest.mark.tier(3)
def test_an_upgrade_is_finalized_only_when_all_masters_run_the_new_release(
    new_cluster: Callable[..., Cluster], next_release: Path
):
    cluster = new_cluster(masters=3, executors=0)
    client, last = cluster.client(), cluster.addresses["m3"]
    eventually(lambda: leader_overview(client).revision)
    for name in ("m1", "m2"):
        restart(cluster, name, patch(next_release))
    for leader in ("m3", "m1"):
        lead(cluster, leader)
        eventually(lambda: f"finalized: master {last} runs an older release;" in refusal_to_finalize(client))
    cluster.kill("m3", SIGTERM)
    eventually(lambda: f"finalized: master {last} is unreachable;" in refusal_to_finalize(client))
    cluster.patch("m3", patch(next_release))
    cluster.restart("m3")
    eventually(lambda: "finalize-upgrade`, or wait 23h59m" in cluster.cli("status", "-o", "wide").stdout, within_s=30)

    eventually(lambda: f"uses format {NEXT_FORMAT}" in cluster.cli("cluster", "finalize-upgrade").stdout)

    assert (leader_overview(client).format, client.admin.finalize_upgrade()) == (NEXT_FORMAT, NEXT_FORMAT)
    restart(cluster, "m3", "")
    assert cluster.wait_exit("m3") == 5
    assert re.search("upgrade it|needs a newer tiflow", cluster.log("m3").splitlines()[-1])


@pytest.mark.tier(3)
def test_a_downgrade_resets_the_time_until_finalization_but_a_restart_does_not(
    new_cluster: Callable[..., Cluster], next_release: Path
):
    """With a single master, no process of the new release sees the downgrade."""
    cluster = new_cluster(masters=1, executors=0)

    def hours_left(at_hour: int) -> int:
        restart(cluster, "m1", f"{patch(next_release)}\n{LATER.format(ms=at_hour * HOUR_MS)}")
        cluster.wait_leader()
        overview = leader_overview(cluster.client())
        upgrade = pending_upgrade(overview.format, cluster.client().admin.raft_status(), overview.old_executors)
        return round(upgrade.finalize_in_ms / HOUR_MS) if upgrade else 0

    eventually(lambda: leader_overview(cluster.client()).revision)
    assert [hours_left(0), hours_left(10), hours_left(20)] == [24, 14, 4]
    restart(cluster, "m1", "")
    cluster.wait_leader()
    assert [hours_left(30), hours_left(54)] == [24, 0]
    eventually(lambda: leader_overview(cluster.client()).format == NEXT_FORMAT)


def refusal_to_finalize(client: tiflow.Client) -> str:
    """Return the error of a finalization that must fail; "" if the leader has not seen a newer master yet."""
    try:
        assert client.admin.finalize_upgrade() == FORMAT, "the upgrade was finalized"
    except tiflow.errors.FailedPrecondition as error:
        return str(error)
    return ""
