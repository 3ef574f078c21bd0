"""A real executor with a fake leader: its files, its sessions, and invalid settings."""

# ruff: noqa: ASYNC221, ASYNC240  a test may block

import subprocess
from pathlib import Path

import grpc
import grpc.aio
import pytest
from msgspec import msgpack

from tests.unit.exec.conftest import alive
from tests.unit.exec.fake_leader import command, eventually, kind_of, python, reported_tasks
from tiflow.exec.reports import spool
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import ExecutorStub

# ---- files and disk space


@pytest.mark.tier(2)
async def test_results_and_logs_of_a_deleted_job_are_removed(start, leader, tasks):
    executor = await start(leader)
    leader.assign(python(1, "tasks:big", path=[tasks], items=msgpack.encode([1_000])))
    leader.assign(command(2, "echo", "x"))
    leader.assign(command(3, "echo", "x"))
    leader.assign(command(4, "seq", "10000"))
    await leader.until(lambda: len(leader.ends()) == 4)

    leader.send(deleted=pb.Deleted(job_uids=[1, 2, 4, 99]))

    def kept():
        return [*executor.logs(), *executor.data_dir.glob("results/*"), *executor.data_dir.glob("logs/[0-9]*")]

    await eventually(lambda: kept() == ["3/0.1.out"])
    leader.send(redirect=pb.Redirect(leader=leader.address))  # a new session begins with a list of kept jobs
    await leader.until(lambda: leader.kept[-1] == [3])


async def test_an_executor_with_a_full_disk_is_unhealthy_and_starts_no_tasks(start, leader, tasks, small_disk):
    executor = await start(
        leader, data_dir=small_disk / "e", limits={"cgroup": "off"}, retention={"disk-reserve": "2MiB"}
    )
    leader.assign(python(1, "tasks:same", path=[tasks]))
    await leader.until(lambda: len(leader.ends()) == 1)
    ballast = small_disk / "ballast"

    ballast.write_bytes(bytes(7 << 20))
    await leader.until(lambda: leader.unhealthy == "disk full")
    leader.assign(python(2, "tasks:same", 5, path=[tasks]))
    await leader.until(lambda: len(leader.ends(2)) == 5)
    assert {kind_of(end) for end in leader.ends(2).values()} == {"released"}

    ballast.unlink()
    await leader.until(lambda: not leader.unhealthy)
    leader.assign(python(3, "tasks:same", 5, path=[tasks]))
    await leader.until(lambda: len(leader.ends(3)) == 5)
    assert {kind_of(end) for end in leader.ends(3).values()} == {"succeeded"}
    assert executor.process.poll() is None


async def test_an_executor_survives_a_disk_without_any_free_space(start, leader, tasks, small_disk):
    executor = await start(
        leader, data_dir=small_disk / "e", limits={"cgroup": "off"}, retention={"disk-reserve": "0B"}
    )
    subprocess.run(["dd", "if=/dev/zero", f"of={small_disk}/ballast", "bs=4k"], check=False, stderr=subprocess.PIPE)

    leader.assign(python(1, "tasks:print_index", 3, path=[tasks]), command(2, "seq", "10000"))
    leader.assign(python(3, "tasks:big", path=[tasks], items=msgpack.encode([100_000])))
    await leader.until(lambda: len(leader.ends()) == 5)
    assert {key[0]: kind_of(end) for key, end in leader.ends().items()} == {
        1: "succeeded",
        2: "succeeded",
        3: "failed",
    }
    assert "cannot keep this result" in leader.ends()[3, 0].error

    (small_disk / "ballast").unlink()
    leader.assign(python(4, "tasks:big", path=[tasks], items=msgpack.encode([100_000])))
    await leader.until(lambda: leader.ends(4))
    assert kind_of(leader.ends(4)[4, 0]) == "succeeded"

    # A spool whose write has failed is repaired by the next acknowledgment, so it may lack the report of task 4.
    leader.assign(python(5, "tasks:same", path=[tasks]))
    await leader.until(lambda: leader.ends(5))
    assert (5, 0) in reported_tasks(spool.read(str(executor.data_dir / "journal"))[1])


@pytest.mark.tier(2)
async def test_a_task_with_too_many_processes_or_too_large_files_fails_and_others_continue(
    start, leader, tasks, tmp_path, small_disk
):
    limits = {"cgroup": "off", "threads": 40}
    executor = await start(
        leader, slots=3, data_dir=small_disk / "e", limits=limits, retention={"disk-reserve": "2MiB"}
    )
    go = tmp_path / "go"
    leader.assign(command(1, "sh", "-c", 'while ! [ -e "$0" ]; do sleep 0.05; done', str(go)))

    leader.assign(command(2, "sh", "-c", "for i in $(seq 60); do setsid sleep 60 & done; wait"))
    leader.assign(command(3, "sh", "-c", "cat /dev/zero >big; sleep 60", outputs=["*"]))
    await leader.until(lambda: len(leader.ends()) == 2 and not leader.unhealthy)
    leader.assign(python(4, "tasks:fill_disk", path=[tasks]))
    await leader.until(lambda: len(leader.ends()) == 3 and not leader.unhealthy)

    ends = {fence: end.error for (fence, _), end in leader.ends().items()}
    assert ends[2] == "killed: it had more than 40 processes and threads (limits.threads)"
    for fence in (3, 4):
        assert ends[fence].startswith("killed: the executor's disk was full, and its files took ")
    assert not list(executor.data_dir.rglob("big"))
    go.touch()
    await leader.until(lambda: leader.ends(1))
    assert kind_of(leader.ends()[1, 0]) == "succeeded"


async def test_logs_are_followed_until_the_task_ends(start, leader, tmp_path):
    executor = await start(leader, security={"insecure": True})
    leader.assign(command(1, "sh", "-c", f"echo one; while ! test -e {tmp_path}/go; do sleep 0.01; done; echo two"))
    await leader.until(lambda: leader.started(1))

    received = b""
    async with grpc.aio.insecure_channel(executor.address) as channel:
        async for chunk in ExecutorStub(channel).Logs(pb.LogsRequest(job_uid=1, index=0, follow=True)):
            received += chunk.data
            assert (chunk.stream, chunk.attempt) == ("stdout", 1)
            if b"one" in received:
                (tmp_path / "go").touch()

    assert received == b"one\ntwo\n"


# ---- sessions


async def test_a_new_leader_is_found_and_no_task_restarts(start, lead, leader, tasks, tmp_path):
    second = await lead(term=2)
    second.redirect = leader.address
    await start(leader, second)
    await leader.until(lambda: leader.connected)
    go = str(tmp_path / "go")
    leader.assign(python(1, "tasks:wait_for", path=[tasks], items=msgpack.encode([go])))
    await leader.until(lambda: leader.started(1))

    second.redirect = None
    await leader.stop()
    await second.until(lambda: second.connected)
    second.assign(python(1, "tasks:wait_for", path=[tasks], items=msgpack.encode([go])))  # a repeated assignment
    Path(go).touch()
    await second.until(lambda: second.ends())

    assert (list(second.hellos[-1].held), second.hellos[-1].incarnation) == ([1], leader.incarnation)
    pids = Path(f"{go}.pid").read_text().split()
    assert second.results(1) == {0: int(pids[0])}
    assert len(pids) == 1


async def test_reports_that_were_not_acknowledged_are_sent_again_unchanged(start, lead, leader, tasks):
    await start(leader)
    leader.acking = False
    leader.assign(python(1, "tasks:same", 100, path=[tasks]))
    await leader.until(lambda: leader.event_seqs)

    second = await lead(term=2)
    leader.redirect = second.address  # like a real follower, it also redirects an executor that comes back
    leader.send(redirect=pb.Redirect(leader=second.address))
    await second.until(lambda: len(second.ends()) == 100)

    sent = list(leader.event_seqs.items())
    assert list(second.event_seqs.items())[: len(sent)] == sent
    assert list(second.hellos[0].held) == [1]
    assert second.results(1) == {i: i for i in range(100)}


async def test_messages_from_a_leader_of_an_earlier_term_are_ignored(start, leader, tasks):
    await start(leader)
    leader.send(assignments=pb.Assignments(term=0, assignments=[python(1, "tasks:same", path=[tasks])]))

    await leader.until(lambda: len(leader.hellos) == 2)  # the executor has closed the first stream

    assert not leader.hellos[1].held
    assert not leader.events


async def test_tasks_that_the_leader_does_not_know_are_killed_and_not_reported(start, leader, tasks, tmp_path):
    await start(leader)
    mark = tmp_path / "mark"
    leader.assign(python(1, "tasks:sleep_with_child", path=[tasks], items=msgpack.encode([str(mark)])))
    await eventually(mark.exists)
    pids = [int(pid) for pid in mark.read_text().split()]

    leader.unknown = [1]
    leader.send(redirect=pb.Redirect(leader=leader.address))
    await eventually(lambda: not any(map(alive, pids)))

    leader.assign(python(2, "tasks:same", path=[tasks]))
    await leader.until(lambda: leader.ends(2))
    assert not leader.ends(1)


async def test_an_executor_whose_incarnation_has_ended_kills_its_tasks_and_registers_again(
    start, leader, tasks, tmp_path
):
    await start(leader)
    mark = tmp_path / "mark"
    leader.assign(python(1, "tasks:sleep_with_child", path=[tasks], items=msgpack.encode([str(mark)])))
    await eventually(mark.exists)
    pids = [int(pid) for pid in mark.read_text().split()]

    leader.send(expired=pb.Expired())
    await leader.until(lambda: len(leader.hellos) == 2)

    assert not any(map(alive, pids))  # the leader relies on this when an executor registers
    assert leader.hellos[1].incarnation == 0
    assert leader.hellos[1].boot_id != leader.hellos[0].boot_id
    leader.assign(python(2, "tasks:same", path=[tasks]))
    await leader.until(lambda: leader.ends(2))


async def test_a_refused_executor_exits_with_the_exit_code_of_the_error(start, leader):
    leader.refuse = pb.Refused(code="FAILED_PRECONDITION", reason="wrong cluster")

    executor = await start(leader, wait=False)

    assert await executor.wait() == 5


async def test_an_executor_whose_name_is_in_use_retries(start, leader):
    leader.refuse = pb.Refused(code="ALREADY_EXISTS", reason="e1 is alive")
    await start(leader, wait=False)
    await leader.until(lambda: len(leader.hellos) >= 2)

    leader.refuse = None

    await leader.until(lambda: leader.connected)


# ---- invalid settings


def test_more_slots_than_the_limit_of_open_files_allows_are_refused(monkeypatch):
    from tiflow.errors import FailedPrecondition
    from tiflow.exec import main

    monkeypatch.setattr(main.procs, "raise_open_files", lambda: (1_024, 4_096))

    with pytest.raises(FailedPrecondition, match="slots = 700: need 17500 open files, but the limit is"):
        main._check_open_files(700)


async def test_an_executor_exits_when_its_port_is_in_use(start, leader):
    first = await start(leader)

    second = await start(leader, wait=False, addr=first.address)

    assert await second.wait() == 7  # after 5, systemd would not start it again


async def test_a_data_directory_in_use_is_refused(start, leader, monkeypatch, tmp_path):
    from tiflow.errors import FailedPrecondition
    from tiflow.exec import main

    first = await start(leader)

    message = f"data-dir = {first.data_dir}: already in use by another executor"
    with pytest.raises(FailedPrecondition, match=message), main.lock(str(first.data_dir), wait_s=0.2):
        pass
