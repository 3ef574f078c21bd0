"""Real processes get devices that a fake NVML has reported (docs/guides/gpu-batch.md)."""

import atexit
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support import nvml
from tests.support.calls import start, start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.support.metrics import samples

VISIBLE = "CUDA_VISIBLE_DEVICES"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=4, patches={"e1": nvml.patch(nvml.A100, nvml.A100)}) as made:
        yield made


class Holder:
    """A command that keeps its devices until `end` is called."""

    def __init__(self, cluster: Cluster, path: Path, gpu: float) -> None:
        script = f'echo "${VISIBLE}" >{path}.new; mv {path}.new {path}; while test -e {path}; do sleep 0.02; done'
        self.path = path
        self.job = start_command(cluster.client(), ["sh", "-c", script], gpu=gpu, retries=0)

    def devices(self) -> str:
        eventually(self.path.exists)
        return self.path.read_text().strip()

    def wait_for_shortage(self) -> None:
        eventually(lambda: "waits until a GPU has room" in str(self.job.info()))
        assert not self.path.exists()

    def end(self) -> None:
        self.devices()
        self.path.unlink()
        self.job.result(60)


def test_the_executor_offers_the_detected_devices(cluster: Cluster):
    (executor,) = cluster.client().admin.executors()

    assert executor.capacity["gpu"] == 2_000
    assert (executor.labels["gpu.model"], executor.labels["gpu.memory"]) == ("NVIDIA-A100-SXM4-80GB", "80GiB")


def test_offered_and_requested_devices_are_shown(cluster: Cluster, tmp_path: Path):
    holder = Holder(cluster, tmp_path / "half", 0.5)
    holder.devices()

    header, row = (re.split(r"  +", line) for line in cluster.cli("executor", "list").stdout.splitlines())
    metrics = samples(cluster.get(cluster.wait_leader()))
    holder.end()

    assert (row[header.index("GPU")], row[header.index("GPU-REQ")]) == ("2", "0.5")
    assert [metrics[f'executors_gpus{{kind="{kind}"}}'] for kind in ("offered", "requested")] == [2, 0.5]


def test_tasks_with_one_gpu_each_get_different_devices_and_other_tasks_get_none(cluster: Cluster, tmp_path: Path):
    def meet(name):
        (tmp_path / name).touch()
        while len(list(tmp_path.iterdir())) < 2:
            time.sleep(0.02)
        return os.environ[VISIBLE]

    async def shared(_):
        return os.environ[VISIBLE]

    client = cluster.client()

    assert sorted(start_map(client, meet, ["a", "b"], gpu=1).result(60)) == ["0", "1"]
    assert start(client, meet, "c", gpu=2).result(60) == "0,1"
    assert start(client, meet, "d").result(60) == ""
    assert start_command(client, ["printenv", VISIBLE], result="stdout").result(60) == "\n"
    assert set(start_map(client, shared, range(4), gpu=1, calls_per_worker=4).result(60)) in ({"0"}, {"1"})


def test_fractions_share_one_device_and_leave_the_other_one_whole(cluster: Cluster, tmp_path: Path):
    holders = [Holder(cluster, tmp_path / str(number), gpu) for number, gpu in enumerate([0.5, 1, 0.25, 0.25])]

    half, whole, *quarters = (holder.devices() for holder in holders)

    assert {half, whole} == {"0", "1"}
    assert quarters == [half, half]
    for holder in holders:
        holder.end()


def test_a_fraction_that_fits_only_in_sum_waits_for_one_device(cluster: Cluster, tmp_path: Path):
    first, second = Holder(cluster, tmp_path / "1", 0.6), Holder(cluster, tmp_path / "2", 0.6)
    assert {first.devices(), second.devices()} == {"0", "1"}
    third, freed = Holder(cluster, tmp_path / "3", 0.6), second.devices()
    third.wait_for_shortage()

    second.end()

    assert third.devices() == freed
    first.end()
    third.end()


def test_a_fraction_that_fits_only_in_sum_moves_to_another_executor(tmp_path: Path):
    with Cluster(masters=1, executors=1, slots=4, executor_config={"resources": {"gpu": 2}}) as cluster:
        first, second = Holder(cluster, tmp_path / "1", 0.6), Holder(cluster, tmp_path / "2", 0.6)
        assert {first.devices(), second.devices()} == {"0", "1"}
        third = Holder(cluster, tmp_path / "3", 0.6)
        third.wait_for_shortage()

        cluster.add_executor("e2")

        for holder in (third, first, second):
            holder.end()


def test_a_warm_process_keeps_its_device_and_has_exited_before_another_program_gets_it(cluster, tmp_path: Path):
    exiting, may_exit = tmp_path / "exiting", tmp_path / "may-exit"

    def linger():
        exiting.touch()
        while not may_exit.exists():
            time.sleep(0.02)

    def model():
        atexit.register(linger)
        return os.getpid(), os.environ[VISIBLE]

    client, options = cluster.client(), {"gpu": 1, "keep_warm": "10m", "grace": "5m"}
    pid, device = start(client, model, **options).result(60)
    beside = Holder(cluster, tmp_path / "beside", 1)
    assert beside.devices() != device
    assert start(client, model, **options).result(60) == (pid, device)

    canceled = Holder(cluster, tmp_path / "canceled", 1)
    eventually(exiting.exists)
    eventually(lambda: "until an idle process has left its GPU" in str(canceled.job.info()))
    canceled.job.cancel()
    canceled.job.wait(timeout=60)
    other = start_command(
        client, ["sh", "-c", f"test ! -e /proc/{pid} && printenv {VISIBLE}"], gpu=1, retries=0, result="stdout"
    )
    eventually(lambda: client.admin.executors()[0].requested.get("gpu") == 2_000)
    start_command(client, ["true"]).result(60)  # it was sent after the other one, and needs no device
    may_exit.touch()

    assert other.result(60) == f"{device}\n"
    assert not canceled.path.exists()
    beside.end()


def test_two_functions_that_reserve_a_gpu_have_their_own_warm_processes(cluster: Cluster):
    def transcribe():
        return os.getpid()

    def summarize():
        return os.getpid()

    with cluster.client():
        tasks = [tiflow.task(function, gpu=1) for function in (transcribe, summarize)]
        pids = [task.submit().result(60) for task in tasks * 2]

    assert pids[0] == pids[2] != pids[1] == pids[3]


def test_a_task_keeps_its_device_while_it_waits_and_is_told_about_a_deadlock(cluster: Cluster):
    @tiflow.task(gpu=1)
    def inner():
        return os.environ[VISIBLE]

    def outer():
        return os.environ[VISIBLE], inner.submit().result()

    client = cluster.client()

    assert sorted(start(client, outer, gpu=1).result(60)) == ["0", "1"]
    with pytest.raises(Exception, match="deadlock: this task keeps its GPU"):
        start(client, outer, gpu=2, retries=0).result(60)


@pytest.mark.tier(3)
@pytest.mark.parametrize("through", ["task", "workflows"])
def test_an_indirect_wait_for_its_own_device_is_a_deadlock(cluster: Cluster, through: str):
    @tiflow.task(gpu=1)
    def leaf():
        return 1

    def middle():
        return leaf.submit().result()

    child = tiflow.workflow(middle)

    @tiflow.workflow
    def parent():
        return child.submit().result()

    def outer():
        if through == "task":
            return tiflow.task(middle).submit().result()
        return parent.start().result()

    with pytest.raises(Exception, match="deadlock: this task keeps its GPU"):
        start(cluster.client(), outer, gpu=2, retries=0).result(60)


@pytest.mark.tier(3)
def test_a_gang_uses_the_devices_beside_a_blocked_task_or_is_a_deadlock(tmp_path: Path):
    def outer(size):
        argv = ["sh", "-c", f"touch {tmp_path}/{size}-$RANK"]
        start_command(tiflow.Client(), argv, count=size, gang=True, gpu=1).result()

    with Cluster(masters=1, executors=2, slots=4, executor_config={"resources": {"gpu": 3}}) as cluster:
        # either executor may get the task, and 4 members do not fit without the last device of its executor
        start(cluster.client(), outer, 4, gpu=2, retries=0).result(60)
        with pytest.raises(Exception, match="deadlock: this task keeps its GPU"):
            start(cluster.client(), outer, 5, gpu=2, retries=0).result(60)

        assert sorted(path.name for path in tmp_path.iterdir()) == ["4-0", "4-1", "4-2", "4-3"]


def test_a_process_that_does_not_exit_is_killed_before_any_member_starts(cluster: Cluster):
    def model():
        atexit.register(time.sleep, 3_600)
        return os.getpid()

    client = cluster.client()
    pid = start(client, model, gpu=1, keep_warm="10m", grace="1h").result(60)

    gang = start_command(client, ["test", "!", "-e", f"/proc/{pid}"], count=2, gang=True, gpu=1, retries=0)

    eventually(lambda: "makes room for its members" in str(gang.info()))
    gang.result(60)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_tasks_of_any_project_can_open_the_files_of_devices(tmp_path: Path):
    # in a mount namespace of the executor, with the numbers of /dev/zero
    mount = "mount -t tmpfs dev /dev && cd /dev && mkdir shm && mknod -m 666 null c 1 3 && mknod urandom c 1 9"
    mode = tmp_path / "mode"
    mode.write_text("660")
    (tmp_path / "group").write_text("render:x:4721:nobody\n")
    mount += f" && mount --bind {tmp_path}/group /etc/group"
    script = f'({mount} && mknod -m "$(cat {mode})" nvidia0 c 1 5 && chgrp 4721 nvidia0) && exec "$@"'
    cluster = Cluster(
        masters=1,
        executors=1,
        executor_config={"sandbox": {"user": "nobody"}, "gpus": {"devices": "0"}},
        before=lambda name: ("unshare", "--mount", "sh", "-c", script, "sh") if name == "e1" else (),
    )
    cluster.directory.chmod(0o755)
    with cluster:
        argv = ["sh", "-c", f"exec 3<>/dev/nvidia0 && printenv {VISIBLE}"]
        cluster.client().projects.set("shop")
        job = start_command(cluster.client(), argv, gpu=1, retries=0, result="stdout", project="shop")
        assert job.result(60) == "0\n"

        mode.write_text("600")
        cluster.restart("e1")

        assert cluster.wait_exit("e1") != 0
        assert "tasks may not open /dev/nvidia0" in cluster.log("e1")
