"""Jobs wait when their project or the disks have no room. No step runs twice, and other projects go on."""

import hashlib
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.calls import start_command, start_map, start_workflow
from tests.support.cluster import Cluster, eventually
from tests.support.volumes import small_disks
from tests.system.faults.blobs import BLOB_CONFIG, FULL_DISK, LONG_S, MIB
from tiflow.rpc.api.blobs import KeepBlobs
from tiflow.spec.model import Blob

#: If the lease of an executor ran out on a busy machine, its steps would run twice.
CONFIG = BLOB_CONFIG | {"keepalive-ttl": "600s"}

NewCluster = Callable[..., Cluster]


def workflows(log: Path) -> tuple[tiflow.Workflow, tiflow.Workflow]:
    """Return a job whose steps write their names to `log`, and a job that starts it as a child."""

    @tiflow.task
    def make(name: str, size: int) -> bytes:
        with open(log, "a") as file:
            file.write(f"{name}\n")
        return os.urandom(size)

    @tiflow.workflow
    def export(name: str, size: int, count: int = 1, submits: bool = False) -> int:
        if submits:
            return sum(len(one.result()) for one in [make.submit(f"{name}-{n}", size) for n in range(count)])
        return sum(len(make(f"{name}-{n}", size)) for n in range(count))

    @tiflow.workflow
    def parent() -> int:
        return export.submit("child", 1).result()

    return export, parent


def wait_for_reason(client: tiflow.Client, id: str, text: str) -> None:
    eventually(lambda: any(one.cause == "room" and text in one.reason for one in client.job(id).info().explanations))


def test_values_wait_for_room_on_the_disks_without_their_slots(new_cluster: NewCluster, tmp_path):
    full, log = tmp_path / "full", tmp_path / "log"
    patches = dict.fromkeys(("m1", "e1"), FULL_DISK.format(path=str(full)))
    cluster = new_cluster(masters=1, executors=1, slots=2, master_config=CONFIG, patches=patches)
    client, (export, _) = cluster.client(), workflows(log)
    client.projects.set("other")
    full.touch()
    jobs = {
        name: start_workflow(client, export, (name, 100_000), {"submits": name == "task"})
        for name in ("call", "task", "gone")
    }
    for job in jobs.values():
        wait_for_reason(client, job.id, "has no room for")

    assert start_command(client, ["true"], project="other").wait().state == "succeeded"
    assert "no room: a value of a step" in cluster.cli("job", "get", jobs["call"].id).stdout
    eventually(lambda: "has no room for" in cluster.cli("status").stdout)
    jobs["gone"].cancel()
    assert jobs["gone"].wait().state == "canceled"
    full.unlink()
    assert [jobs["call"].result(), jobs["task"].result()] == [100_000] * 2
    assert sorted(log.read_text().split()) == ["call-0", "gone-0", "task-0"]


def test_jobs_wait_at_the_quotas_of_their_project_and_continue(new_cluster: NewCluster, tmp_path):
    log = tmp_path / "log"
    config = {**CONFIG, "metadata": {"memory-max": "4MiB"}}
    cluster = new_cluster(masters=1, executors=1, slots=2, master_config=config)
    client, (export, parent) = cluster.client(), workflows(log)
    quotas = {"steps": {}, "tiny": {"memory_max": "48KiB"}, "values": {"data_max": "50KiB"}, "jobs": {"jobs": 1}}
    for name, quota in {**quotas, "victim": {}}.items():
        client.projects.set(name, **quota)

    def start(job: tiflow.Workflow, project: str, *args: object) -> tiflow.Job[Any]:
        return start_workflow(client, job.options(project=project), args, {})

    jobs = {
        start(export, "steps", "steps", 60_000, 20): ("--memory-max", 1_200_000),
        start(export, "tiny", "tiny", 60_000): ("it can never fit", 60_000),
        start(export, "values", "values", 100_000): ("--data-max", 100_000),
    }
    assert start(parent, "jobs").result() == 1, "a child may exceed the quota of jobs"
    for job, (reason, _) in jobs.items():
        wait_for_reason(client, job.id, reason)

    steps = client.projects.get("steps")
    assert steps.memory_quota_bytes == 512 << 10 < steps.memory_bytes < 576 << 10
    with pytest.raises(tiflow.errors.ResourceExhausted, match="tiflow project set steps --memory-max"):
        start_command(client, ["true"], project="steps")
    assert start(export, "victim", "victim", 60_000, 3).result() == 180_000
    client.projects.set("steps", memory_max="2MiB")
    for name in ("tiny", "values", "jobs"):
        client.projects.set(name, memory_max=0, data_max=0, jobs=0)
    assert [job.result() for job in jobs] == [value for _, value in jobs.values()]
    names = log.read_text().split()
    assert len(names) == len(set(names)) == 26


def test_a_step_waits_for_room_for_its_arguments(new_cluster: NewCluster, tmp_path):
    full = tmp_path / "full"
    full.touch()
    cluster = new_cluster(masters=1, executors=0, master_config=CONFIG)
    client = cluster.client()

    @tiflow.workflow
    def measure(data: bytes) -> int:
        return len(data)

    job = start_workflow(client, measure.options(), (bytes(100_000),), {})
    cluster._add_executor("e1", 1, None, {})
    cluster.patch("e1", FULL_DISK.format(path=str(full)))
    cluster.restart("e1")
    wait_for_reason(client, job.id, "cannot be fetched")
    full.unlink()

    assert job.result() == 100_000


def test_waiting_values_survive_a_change_of_the_leader(new_cluster: NewCluster, tmp_path):
    cluster, log = new_cluster(masters=3, executors=1, slots=2, master_config=CONFIG), tmp_path / "log"
    client, (export, _) = cluster.client(), workflows(log)
    client.projects.set("default", data_max="50KiB")
    jobs = [
        start_workflow(client, export.options(), (name, 100_000, 1, name == "task"), {}) for name in ("call", "task")
    ]
    for job in jobs:
        wait_for_reason(client, job.id, "--data-max")

    cluster.kill(leader := cluster.wait_leader())
    cluster.wait_leader(other_than=leader)
    for job in jobs:
        wait_for_reason(client, job.id, "--data-max")
    client.projects.set("default", data_max=0)

    assert [job.result() for job in jobs] == [100_000] * 2
    assert sorted(log.read_text().split()) == ["call-0", "task-0"]


def test_old_results_give_way_to_new_work(new_cluster: NewCluster):
    config = CONFIG | {"metadata": {"retention": "0s"}}
    client = new_cluster(masters=1, executors=1, master_config=config).client()
    client.projects.set("default", data_max="1MiB")
    jobs = []

    for size in range(300_000, 300_005):
        jobs.append(start_map(client, bytes, [size]))
        assert jobs[-1].wait(timeout=LONG_S / 3).state == "succeeded"

    eventually(lambda: client.projects.get("default").data_bytes in range(600_000, 601_000))
    assert [len(result.value) for job in jobs for result in job.results(details=True)] == list(
        range(300_000, 300_005)
    )


def test_the_pin_of_a_lost_client_is_no_way_around_the_quota(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=0, master_config=CONFIG)
    (client := cluster.client()).projects.set("default", data_max="1MiB")
    blobs = (Blob(hashlib.sha256(bytes(2 * MIB)).hexdigest(), 2 * MIB),)
    with suppress(tiflow.errors.ResourceExhausted):  # only a new leader grants it
        client.services.masters.call(KeepBlobs("a" * 32, "default", blobs, only_pin=True))

    with pytest.raises(tiflow.errors.ResourceExhausted, match="--data-max"):
        client.services.masters.call(KeepBlobs("a" * 32, "default", blobs))


def test_workflows_that_hold_the_data_end_while_others_wait_for_it(new_cluster: NewCluster, tmp_path):
    few = """
from msgspec.structs import replace
from tiflow.master import main
bounds_of = main.bounds_of
main.bounds_of = lambda config: replace(bounds_of(config), stalled_max=1)
"""
    cluster = new_cluster(masters=1, executors=1, slots=2, master_config=CONFIG, patches={"m1": few})
    client, (export, _) = cluster.client(), workflows(tmp_path / "log")
    client.projects.set("default", data_max="1MiB")
    make = tiflow.task(lambda: bytes(600_000))

    @tiflow.workflow
    def hold() -> int:
        size = len(make())
        tiflow.signal("go").result()
        return size

    holder = start_workflow(client, hold.options(), (), {})
    eventually(
        lambda: any(one.signal for one in client.job(holder.id).info().explanations) and not holder.info().running,
        LONG_S,
    )
    waiting = start_workflow(client, export.options(), ("waits", 600_000), {})
    wait_for_reason(client, waiting.id, "--data-max")
    wait_for_reason(client, start_command(client, ["true"], selectors=["none"]).id, "waiting for room")
    holder.signal("go")

    assert [job.result(timeout=LONG_S / 3) for job in (holder, waiting)] == [600_000] * 2


@pytest.fixture
def small_executor(tmp_path: Path) -> Iterator[Path]:
    with small_disks(tmp_path, ["e1"], 64 * MIB):
        yield tmp_path


def test_a_project_that_fills_an_executor_stops_only_itself(small_executor: Path, new_cluster: NewCluster):
    config = {"retention": {"disk-reserve": "4MiB"}}
    cluster = new_cluster(
        masters=1, executors=1, data_dir=small_executor, master_config=CONFIG, executor_config=config
    )
    client = cluster.client()
    client.projects.set("greedy")
    talk = ["sh", "-c", "head -c 1000000 /dev/zero; sleep 0.2"]
    write = ["sh", "-c", "head -c 1000000 /dev/zero >report; sleep 0.2"]  # logs would be removed to make room
    batch = start_map(client, bytes, [4 * MIB] * 9, project="greedy")
    batch.wait(timeout=LONG_S)
    waiting = start_command(client, write, count=40, project="greedy", outputs=["report"])

    def waits(job: tiflow.Job[Any]) -> bool:
        return any("output files of project greedy" in one.reason for one in client.job(job.id).info().explanations)

    eventually(lambda: waits(waiting) and "delete ended jobs" in cluster.cli("status").stdout, LONG_S)
    assert start_command(client, talk).wait(timeout=LONG_S).state == "succeeded"
    client.job(waiting.id).cancel()
    cluster.restart("e1")
    cluster.wait_executors(1, LONG_S)
    late = start_command(client, ["sleep", "0.2"], count=20, project="greedy")
    eventually(lambda: waits(late), LONG_S)
    batch.delete()
    assert late.wait(timeout=LONG_S).state == "succeeded"
