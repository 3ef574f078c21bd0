"""The result of a single task survives power cuts and lost machines, and its task runs only once."""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

import tiflow
from tests.support import stores
from tests.support.calls import start_command, start_map, steps_of
from tests.support.cluster import EARLY, SLOWDOWN, Cluster, eventually, leader_overview
from tests.support.volumes import MIB, PowerCut, small_disks
from tests.support.work import single
from tiflow.errors import NotFound

NewCluster = Callable[..., Cluster]
LONG_S = 60 * SLOWDOWN
WORK = Path(single.__file__).parent
MASTERS = {"raft": {"disk-reserve": "2MiB"}, "data": {"lease": "2s"}}
EXECUTORS = {"retention": {"disk-reserve": "1MiB"}}
STEP_SIZES = [1_002, 70_001, 70_003, 70_004]


@pytest.fixture
def power(tmp_path: Path) -> Iterator[PowerCut]:
    """Tests request it before `new_cluster`, so that it is closed later."""
    power = PowerCut(tmp_path, ["m1", "e1", "store"])
    yield power
    power.close()


def cut_power(cluster: Cluster, power: PowerCut) -> None:
    cluster.pause("m1")
    cluster.kill_host("e1")
    cluster.kill("m1")
    power.cut()
    power.restore()
    for name in ("m1", "e1"):
        cluster.restart(name)
    cluster.wait_executors(1, within_s=LONG_S)


def run_function(client: tiflow.Client, runs: Path, size: int, **options: Any) -> tiflow.Job[Any]:
    return start_map(client, "single:letters_of", [[str(runs), size]], path=WORK, **options)


def sizes_in(runs: Path) -> list[int]:
    return sorted(map(int, runs.read_text().split()))


def blobs_of(cluster: Cluster, *names: str) -> list[Path]:
    return [path for name in names for path in stores.blobs(cluster, name)]


def test_results_survive_a_power_cut_and_then_their_executor(
    power: PowerCut, new_cluster: NewCluster, tmp_path: Path
):
    metadata = {"metadata": {"retention": "0s"}}
    cluster = new_cluster(
        masters=1,
        executors=1,
        slots=2,
        data_dir=tmp_path,
        master_config=MASTERS | metadata,
        executor_config=EXECUTORS,
    )
    client, runs = cluster.client(), tmp_path / "runs"
    with tiflow.connect(cluster.master_addrs):
        waiting = client.job(single.workflow.start(str(runs)).id)
    eventually(lambda: sum(step.kind == "signal" for step in steps_of(waiting).steps), within_s=LONG_S)
    script = f"echo 19000 >> {runs}; head -c 19000 /dev/zero | tr '\\0' x"
    jobs = {size: run_function(client, runs, size) for size in (300, 4_000, 700_000)}
    jobs[19_000] = start_command(client, ["sh", "-c", script], result="stdout")
    ended = [job.wait(timeout=LONG_S).ended_at_ms for job in jobs.values()]
    sizes = sorted([*jobs, *STEP_SIZES])

    def check() -> None:
        for size, job in jobs.items():
            assert [(result.value, result.attempt) for result in job.results(details=True)] == [("x" * size, 1)]
        assert sizes_in(runs) == sizes

    cut_power(cluster, power)
    check()
    waiting.signal("go")
    assert waiting.result(timeout=LONG_S) == "x" * sum(STEP_SIZES)

    cluster.kill_host("e1")  # for good
    eventually(lambda: leader_overview(client).archived == 6, within_s=LONG_S)
    cluster.restart("m1")
    cluster.wait_leader()
    check()
    assert waiting.result() == next(waiting.results()) == "x" * sum(STEP_SIZES)
    assert [job.info().ended_at_ms for job in jobs.values()] == ended
    url = f"http://{cluster.http_addresses['m1']}/api/v1/jobs/{jobs[700_000].id}/results"
    with urlopen(Request(url, headers=dict(cluster.metadata()))) as response:
        assert json.load(response)["value"] == "x" * 700_000

    def has_largest() -> bool:
        return any(700_000 < path.stat().st_size < 700_100 for path in blobs_of(cluster, "m1"))

    assert has_largest()
    jobs[700_000].delete()
    eventually(lambda: not has_largest(), within_s=LONG_S, retry=(FileNotFoundError,))


def test_the_shared_store_survives_a_power_cut(power: PowerCut, new_cluster: NewCluster, tmp_path: Path):
    store = {"results": {"store": f"file://{tmp_path}/store/new"}}
    cluster = new_cluster(
        masters=1,
        executors=1,
        slots=1,
        data_dir=tmp_path,
        master_config=MASTERS | store,
        executor_config=EXECUTORS | store,
    )
    runs = tmp_path / "runs"
    job = run_function(cluster.client(), runs, 50_000)
    job.wait(timeout=LONG_S)

    cut_power(cluster, power)

    assert list(job.results()) == ["x" * 50_000]
    assert sizes_in(runs) == [50_000]


def test_a_result_waits_for_the_quota_of_its_project(new_cluster: NewCluster, tmp_path: Path):
    long_lease = {"keepalive-ttl": "600s"}  # no task may run again, even if the master restarts slowly
    cluster = new_cluster(masters=1, executors=1, slots=1, master_config=long_lease)
    client, runs = cluster.client(), tmp_path / "runs"
    assert cluster.cli("project", "set", "small", "--data-max", "1MiB").returncode == 0
    first = run_function(client, runs, 700_000, project="small")
    first.wait(timeout=LONG_S)
    second, canceled = (run_function(client, runs, size, project="small") for size in (700_001, 700_002))

    for job in (second, canceled):
        eventually(lambda job=job: any("--data-max" in reason for reason in job.info().waiting), within_s=LONG_S)
    assert start_command(client, ["true"]).wait(timeout=LONG_S).state == "succeeded", "the slot is free"
    client.projects.set("tiny", data_max="8KiB")
    with tiflow.connect(cluster.master_addrs), pytest.raises(TypeError):  # the failure drops its long preview
        tiflow.task("math:sqrt").options(project="tiny").start([False] * 2_000).result(timeout=LONG_S)
    canceled.cancel()
    assert canceled.wait(timeout=LONG_S).state == "canceled"
    cluster.restart("m1")
    cluster.wait_leader()
    first.delete()

    assert second.wait(timeout=LONG_S).state == "succeeded"
    assert [(len(result.value), result.attempt) for result in second.results(details=True)] == [(700_001, 1)]
    assert sizes_in(runs) == [700_000, 700_001, 700_002]


@pytest.fixture
def full_store(tmp_path: Path) -> Iterator[Path]:
    """Return the file that fills the shared store."""
    with small_disks(tmp_path, ["store"], 4 * MIB) as disks:
        disks["store"].leave(0)
        yield tmp_path / "store" / "ballast"


def test_a_result_waits_for_a_full_disk(full_store: Path, new_cluster: NewCluster, tmp_path: Path):
    store = {"results": {"store": f"file://{full_store.parent}"}}
    client, runs = (
        new_cluster(masters=1, executors=1, slots=3, master_config=store, executor_config=store).client(),
        tmp_path / "runs",
    )
    script = f"echo 19000 >> {runs}; head -c 19000 /dev/zero"
    jobs = [run_function(client, runs, 18_000), start_command(client, ["sh", "-c", script], result="stdout")]

    for job in jobs:
        eventually(lambda job=job: b"waiting for room" in log_of(job), within_s=LONG_S)
        assert job.info().running
    full_store.unlink()

    assert [len(next(job.results())) for job in jobs] == [18_000, 19_000]
    assert sizes_in(runs) == [18_000, 19_000]


def log_of(job: tiflow.Job[Any]) -> bytes:
    with suppress(NotFound):  # it has not started
        return b"".join(chunk.data for chunk in job.logs())
    return b""


#: masters in containers have host names of their own, although they share one machine
OWN_HOST = "import tiflow.master.blobs.replicator as one; one.is_loopback = lambda host: False"


def test_results_do_not_wait_for_a_dead_master(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(masters=3, executors=1, slots=1, patches=dict.fromkeys(("m1", "m2", "m3"), OWN_HOST))
    cluster.kill(leader := cluster.wait_leader())
    cluster.wait_leader(other_than=leader)

    job = run_function(cluster.client(), tmp_path / "runs", 50_000)

    assert job.wait(timeout=LONG_S / 2).state == "succeeded"
    assert len(blobs_of(cluster, "e1", *cluster.masters)) == 2


#: the only other machine takes no copies while a file exists
BROKEN_MACHINE = """
import os
from tiflow.errors import Unavailable
from tiflow.store import holder
holder.machine = lambda: "other"
expect = holder.Holder.expect
async def expect_or_fail(self, *arguments):
    if os.path.exists({path!r}):
        raise Unavailable("its disk is broken")
    return await expect(self, *arguments)
holder.Holder.expect = expect_or_fail
"""


def test_a_step_waits_for_its_second_machine(new_cluster: NewCluster, tmp_path: Path):
    broken, runs = tmp_path / "broken", tmp_path / "runs"
    patches = {"m1": EARLY + BROKEN_MACHINE.format(path=str(broken))}
    cluster = new_cluster(masters=1, executors=1, slots=1, patches=patches)
    with tiflow.connect(cluster.master_addrs):
        job = cluster.client().job(single.impatient.start(str(runs), str(broken)).id)

    eventually(lambda: (info := job.info()).ended_at_ms or "disk is broken" in str(info.waiting), within_s=LONG_S)
    broken.unlink()

    assert job.result(timeout=LONG_S) == 70_000
    assert sizes_in(runs) == [70_000]
