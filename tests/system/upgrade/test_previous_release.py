"""Compatibility with the previous release, which docs/contributing/releasing.md lists."""

import os
import pickle
import pkgutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import fields

import tiflow
from tests.support import stores
from tests.support.apps import write_app
from tests.support.calls import start_command
from tests.support.cluster import REPOSITORY, Cluster, eventually
from tests.system.upgrade.releases import (
    PREVIOUS,
    RELEASES,
    cli,
    extract,
    patch,
    restart,
    roll_executors,
    roll_masters,
    versions,
)
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python.pickling import pickler
from tiflow.rpc.api.workflows import ListSteps
from tiflow.sched.state.cluster import FORMAT_MIN


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return extract(PREVIOUS, tmp_path_factory.mktemp("previous"))


def test_the_commit_of_the_newest_release_has_the_listed_version(tmp_path: Path):
    newest = list(RELEASES)[-1]

    assert f'__version__ = "{newest}"' in (extract(newest, tmp_path) / "tiflow/__init__.py").read_text()


def test_the_recorded_logs_of_the_previous_release_are_unchanged(old: Path):
    """tests/unit/golden applies these logs, so rewriting them would hide an incompatible change."""
    golden = old / "tests/unit/golden"
    released = [*golden.glob("format-*.log.gz"), golden / f"format-{FORMAT_MIN}.txt"]

    for file in released:
        assert (REPOSITORY / file.relative_to(old)).read_bytes() == file.read_bytes(), file.name


def test_the_public_names_of_the_previous_release_still_exist(old: Path):
    program = f"{patch(old)}\nimport tiflow; print(*tiflow.__all__)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    assert {"task"} <= set(done.stdout.split()) <= set(tiflow.__all__)


def test_the_previous_release_loads_the_public_records_that_a_step_may_return(old: Path):
    names = (REPOSITORY / "tests/unit/golden/record-digests.txt").read_text().split()[::2]
    kinds = map(pkgutil.resolve_name, names)
    records = [kind(**{field.name: field.name for field in fields(kind) if field.required}) for kind in kinds]
    data = pickler.dumps(records)
    program = f"{patch(old)}\nimport pickle, sys; pickle.load(sys.stdin.buffer)"

    subprocess.run([sys.executable, "-c", program], input=data, check=True)
    assert pickle.loads(data) == records


def test_a_master_of_the_previous_release_refuses_a_new_filter(new_cluster: Callable[..., Cluster], old: Path):
    client = new_cluster(masters=1, executors=0, patches={"m1": patch(old)}).client()
    job = start_command(client, ["true"]).cancel()

    for method in client.jobs, client.delete_jobs:
        with pytest.raises(InvalidArgument, match="unknown field `version`"):
            method(state="canceled", version="3ae1cee0fb1b")
    assert [deleted.id for deleted in client.delete_jobs(state="canceled").jobs] == [job.id]


def test_an_app_starts_its_own_interpreter_only_after_the_upgrade_and_on_new_executors(
    new_cluster: Callable[..., Cluster], old: Path, tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=0, patches={"m1": patch(old)})
    for name in ("old", "new"):
        cluster.add_executor(name, slots=1, labels={"machine": name})
    cluster.wait_executors(2, within_s=60)
    restart(cluster, "old", patch(old))
    restart(cluster, "m1", "")
    eventually(lambda: PREVIOUS in versions(cluster)[1], within_s=60)
    client = cluster.client()
    code = "import sys\n@tiflow.task\ndef look(): return sys.flags.optimize, '/envs/' in sys.orig_argv[0]"
    optimized = 'packages = []\nenv = { PYTHONOPTIMIZE = "1" }'

    def deploy(settings: str) -> str:
        return " ".join(client.apps.deploy(write_app(tmp_path, code, settings=settings), force=True).warnings)

    def look(machine: str) -> tiflow.Job:
        return client.function("shop/look").options(selectors=[f"machine={machine}"]).start()

    assert "finalize-upgrade" in deploy(optimized)
    cluster.cli("cluster", "finalize-upgrade", check=True)
    assert [look(name).result(120) for name in ("old", "new")] == [(0, False), (0, False)]

    assert deploy(optimized) == ""
    waiting = look("old")
    assert look("new").result(120) == (1, True)
    assert "python.of-apps" in str(waiting.info().explanations)

    deploy("packages = []")
    assert [job.result(120) for job in (waiting, look("new"))] == [(0, False), (0, True)]


def test_the_previous_release_never_receives_the_digests_of_arguments(
    new_cluster: Callable[..., Cluster], old: Path, tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=1, patches={"m1": patch(old)})
    client = cluster.client()
    code = """
@tiflow.task
def add(left, right): return left + right

@tiflow.workflow
def total(): return add(1, 2) + tiflow.signal("more").result()
"""
    client.apps.deploy(write_app(tmp_path, code))

    def start() -> tiflow.Job:
        job = client.function("shop/total").start()
        eventually(lambda: "signal" in "".join(job.info().waiting), within_s=60)
        return job

    earlier = start()
    restart(cluster, "m1", "")
    cluster.cli("cluster", "finalize-upgrade", check=True)
    restart(cluster, "e1", "")  # a warm worker learns of the new format only later
    later = start()
    assert client.services.masters.call(ListSteps(later.id, with_digests=True)).steps[0].spec.argument_digests

    restart(cluster, "e1", patch(old))
    for job in earlier, later:
        job.signal("more", 4)
        assert job.result(120) == 7
    assert "left=1" in cli(old, "job", "get", later.id, "--master-addrs", cluster.master_addrs).stdout


def test_executors_convert_the_values_of_steps_only_when_all_processes_are_upgraded(
    new_cluster: Callable[..., Cluster], old: Path, tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=1, patches={"m1": patch(old), "e1": patch(old)})
    restart(cluster, "m1", "")
    client = cluster.client()
    code = "@tiflow.task\ndef twice(text): return 2 * text\n@tiflow.workflow\ndef run(): twice('a' * 300)"
    client.apps.deploy(write_app(tmp_path, code))
    job = client.function("shop/run").start()
    job.result(120)

    assert job.step_result(1, pickles=False) == "a" * 600
    with pytest.raises(FailedPrecondition, match="finalize-upgrade"):
        job.step_arguments(1)
    cluster.cli("cluster", "finalize-upgrade", check=True)
    with pytest.raises(FailedPrecondition, match="upgrade executor e1"):
        job.step_arguments(1)
    restart(cluster, "e1", "")
    eventually(lambda: PREVIOUS not in versions(cluster)[1], within_s=60)
    assert job.step_arguments(1) == {"text": "a" * 300}


def test_keys_of_several_arguments_wait_for_the_upgrade_and_workflows_join_jobs_of_the_previous_release(
    new_cluster: Callable[..., Cluster], old: Path, tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=1, patches={"m1": patch(old)})
    client = cluster.client()
    code = """
@tiflow.task
def add(left, right): return left + right

@tiflow.workflow
def total(id):
    job = add.options(id=id).start(1, 2)
    return job.is_new, job.result()
"""
    client.apps.deploy(write_app(tmp_path, code))
    total = client.function("shop/total")
    assert total.start("inside").result(120) == (True, 3)
    client.function("shop/add").options(id="outside").start(1, 2)
    limited = tiflow.task(lambda a, b: a + b, limit=tiflow.Limit("pairs", concurrency=1, key="{a}-{b}"))
    with client:
        with pytest.raises(InvalidArgument, match="key_has_placeholders"):
            limited.start(1, 2)

        restart(cluster, "m1", "")
        assert total.start("inside").result(120) == (False, 3)
        with pytest.raises(FailedPrecondition, match="finalize-upgrade"):
            limited.start(1, 2)

        cluster.cli("cluster", "finalize-upgrade", check=True)
        restart(cluster, "e1", "")  # a warm worker learns of the new format only later
        assert [total.start(id).result(120) for id in ("inside", "outside")] == [(False, 3), (False, 3)]
        assert limited.start(1, 2).result(120) == 3


def check_large_values(cluster: Cluster) -> None:
    """An argument and a result of 100 KB each have two copies when their job has ended."""

    def copies() -> Counter[str]:
        names = (*cluster.masters, *cluster.executors)
        return Counter(file.name for name in names for file in stores.files(cluster, name, 100_000))

    before, value = copies(), os.urandom(100_000)
    with cluster.client():
        assert tiflow.task(lambda data: data[::-1]).start(value).result(120) == value[::-1]
        assert [count >= 2 for name, count in copies().items() if name not in before] == [True, True]


@pytest.mark.tier(3)
def test_a_rolling_upgrade_from_the_previous_release_and_back(new_cluster: Callable[..., Cluster], old: Path):
    patches = dict.fromkeys(("m1", "m2", "m3", "e1", "e2"), patch(old))
    cluster = new_cluster(masters=3, executors=2, patches=patches, tls=True)
    client, new = cluster.client(), tiflow.__version__
    earlier = start_command(client, ["echo", "earlier"])
    earlier.wait(timeout=120)

    for roll, release, expected in (
        (roll_masters, "", ({new}, {PREVIOUS})),
        (roll_executors, "", ({new}, {new})),
        (roll_executors, patch(old), ({new}, {PREVIOUS})),
        (roll_masters, patch(old), ({PREVIOUS}, {PREVIOUS})),
    ):
        roll(cluster, release)

        assert versions(cluster) == expected
        assert start_command(client, ["true"], count=20).wait(timeout=120).state == "succeeded"
        check_large_values(cluster)
        assert "earlier" in cluster.cli("job", "logs", earlier.id).stdout


def test_an_old_client_reads_a_job_with_warn_after(old: Path, new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=1, executors=0)
    job = start_command(cluster.client(), ["true"], warn_after=0.001)
    address = ("--master-addrs", cluster.addresses["m1"])

    assert job.info().warn_after_ms == 1
    assert job.id in cli(old, *address, "job", "get", job.id).stdout
    assert "is overdue" in cli(old, *address, "status").stdout
