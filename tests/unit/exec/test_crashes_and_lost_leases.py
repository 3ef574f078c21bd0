"""A real executor with a fake leader: tasks are killed in time, and finished tasks are reported after a crash."""

# ruff: noqa: ASYNC240  a test may block

import os
import resource
import signal
from contextlib import closing, suppress
from pathlib import Path

import pytest
from msgspec import msgpack

from tests.support.cluster import SLOWDOWN
from tests.unit.exec.conftest import alive, descendants
from tests.unit.exec.fake_leader import FakeLeader, assignment, command, eventually, kind_of, python, reported_tasks
from tiflow.exec.agent.report_queue import BATCHES_IN_FLIGHT_MAX, HELD_BATCHES_MAX
from tiflow.exec.reports import spool
from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.model import Command

pytestmark = pytest.mark.tier(2)

TTL_MS = int(1_500 * SLOWDOWN)  #: for tests that wait for the end of a lease
TTL_S = TTL_MS / 1_000


@pytest.fixture(params=["eventually", pytest.param("in time", marks=pytest.mark.tier(3))])
def kill_within_s(request: pytest.FixtureRequest) -> float:
    """How long tasks may live after the last renewal of their lease."""
    if request.param == "in time":
        return TTL_S * 1.1 + 0.5  # the leader waits this long before it starts them elsewhere
    return TTL_S + 30.0


async def start_sleeping_task(leader: FakeLeader, tasks: str, tmp_path: Path) -> list[int]:
    """Start a task with fence 1. Return the PIDs of its worker process and of the worker's child."""
    mark = tmp_path / "mark"
    leader.assign(python(1, "tasks:sleep_with_child", path=[tasks], items=msgpack.encode([str(mark)])))
    await eventually(mark.exists)
    return [int(pid) for pid in mark.read_text().split()]


async def test_tasks_are_killed_at_the_ttl_when_the_lease_is_not_renewed(start, lead, tasks, tmp_path, kill_within_s):
    leader = await lead(ttl_ms=TTL_MS)
    await start(leader)
    pids = await start_sleeping_task(leader, tasks, tmp_path)

    leader.granting = False
    took_s = await eventually(lambda: not any(map(alive, pids)), kill_within_s)

    assert took_s > 0.4 * TTL_S
    await leader.until(lambda: leader.hellos[-1].incarnation == 0 and len(leader.hellos) > 1)
    leader.granting = True
    leader.assign(python(2, "tasks:same", path=[tasks]))
    await leader.until(lambda: leader.ends(2))
    assert not leader.ends(1)


async def test_the_supervisor_kills_tasks_at_the_ttl_when_the_agent_is_stopped(
    start, lead, tasks, tmp_path, kill_within_s
):
    leader = await lead(ttl_ms=TTL_MS)
    executor = await start(leader)
    pids = await start_sleeping_task(leader, tasks, tmp_path)

    executor.signal(signal.SIGSTOP)
    await eventually(lambda: not any(map(alive, pids)), kill_within_s)
    executor.signal(signal.SIGCONT)

    await leader.until(lambda: len(leader.hellos) > 1 and leader.hellos[-1].incarnation == 0)
    assert not leader.ends(1)  # a task that was killed with the lease is not reported as failed
    leader.assign(python(2, "tasks:same", path=[tasks]))
    await leader.until(lambda: leader.ends(2))


async def start_with_long_lease(leader: FakeLeader, task: pb.Assignment) -> None:
    leader.assign(task)
    leader.send(long_leases=pb.LongLeases(ttls_ms={task.fence: 600_000}))
    await leader.until(lambda: leader.started(task.fence) or leader.ends(task.fence))


async def test_only_the_attempt_with_the_long_lease_outlasts_a_stopped_agent(start, lead, tasks, tmp_path):
    leader = await lead(ttl_ms=TTL_MS)
    executor = await start(leader, slots=2)
    go = tmp_path / "go"
    await start_with_long_lease(leader, command(2, "sh", "-c", 'until [ -e "$0" ]; do sleep 0.05; done', str(go)))
    # the next task inherits the worker process of this one, but not its lease
    await start_with_long_lease(leader, python(3, "tasks:same", path=[tasks], job_uid=1))
    await leader.until(lambda: leader.ends(3))
    pids = await start_sleeping_task(leader, tasks, tmp_path)

    executor.signal(signal.SIGSTOP)
    await eventually(lambda: not any(map(alive, pids)))
    executor.signal(signal.SIGCONT)
    await leader.until(lambda: leader.ends(1))
    go.touch()

    await leader.until(lambda: leader.ends(2))
    assert [kind_of(leader.ends()[fence, 0]) for fence in (1, 2)] == ["released", "succeeded"]


async def test_the_files_of_a_command_with_a_long_lease_are_collected_in_an_outage(start, lead, tasks, tmp_path):
    leader = await lead(ttl_ms=TTL_MS)
    await start(leader, slots=2)
    script = 'until [ -e "$0" ]; do sleep 0.05; done; touch out'
    await start_with_long_lease(leader, command(2, "sh", "-c", script, str(tmp_path / "go"), outputs=("out",)))
    await start_sleeping_task(leader, tasks, tmp_path)

    leader.granting = False
    await leader.until(lambda: leader.ends(1))
    (tmp_path / "go").touch()

    await leader.until(lambda: leader.ends(2))
    assert kind_of(leader.ends()[2, 0]) == "succeeded"


async def test_a_long_lease_does_not_let_other_tasks_outlast_a_stopped_supervisor(start, lead, tasks, tmp_path):
    leader = await lead(ttl_ms=TTL_MS)
    executor = await start(leader, slots=2)
    await start_with_long_lease(leader, command(2, "sleep", "600"))
    pids = await start_sleeping_task(leader, tasks, tmp_path)

    executor.hang_supervisor()
    leader.granting = False

    await eventually(lambda: not any(map(alive, pids)))


async def test_tasks_die_with_the_agent_and_a_restarted_executor_waits_for_that(start, leader, tasks, tmp_path):
    executor = await start(leader)
    pids = await start_sleeping_task(leader, tasks, tmp_path)

    executor.signal(signal.SIGKILL)
    await eventually(lambda: not any(map(alive, pids)))

    executor.process.wait()
    hellos = len(leader.hellos)
    await start(leader, data_dir=executor.data_dir, wait=False)
    await leader.until(lambda: len(leader.hellos) > hellos)
    assert leader.hellos[-1].uid == leader.hellos[0].uid
    assert leader.hellos[-1].incarnation == 0


async def test_the_death_of_the_agent_is_reported_after_its_tasks_have_died(start, lead, leader, tasks, tmp_path):
    second = await lead(term=2)
    executor = await start(leader)
    pids = await start_sleeping_task(leader, tasks, tmp_path)
    leader.redirect = second.address

    executor.signal(signal.SIGKILL)
    await second.until(lambda: second.death_reports)

    assert not any(map(alive, pids))
    (report,) = second.death_reports
    first = leader.hellos[0]
    assert (report.uid, report.boot_id, report.incarnation) == (first.uid, first.boot_id, leader.incarnation)
    assert (report.cluster_id, list(report.held)) == ("c1", [])
    executor.process.wait()
    await eventually(lambda: not any(map(alive, executor.seen)))  # the reporter has exited, too


async def test_a_refused_report_of_a_death_is_not_retried_and_does_not_delay_a_restart(start, leader, tasks):
    executor = await start(leader)
    leader.assign(python(1, "tasks:same", path=[tasks]))  # so that the agent has certainly registered
    await leader.until(leader.ends)
    leader.refuse_reports = pb.Refused(code="FAILED_PRECONDITION", reason="another cluster")

    executor.signal(signal.SIGKILL)
    executor.process.wait()
    await eventually(lambda: not any(map(alive, executor.seen)))

    assert len(leader.death_reports) == 1, "the report was not retried"
    await start(leader, data_dir=executor.data_dir, wait=False)
    await leader.until(lambda: len(leader.hellos) == 2)


async def start_with_unacknowledged_tasks(start, leader, tasks):
    """Start an executor whose reports are not acknowledged. Return it and (fence, index) of its finished tasks.

    The reports of lease 2 were not even sent."""
    executor = await start(leader)
    leader.acking = False
    ended = {(2, index) for index in range(100)}
    window = HELD_BATCHES_MAX + BATCHES_IN_FLIGHT_MAX  # the batches that are sent before the first is acknowledged
    for fence in range(11, 11 + window):
        if len(leader.event_seqs) < window:
            ended.add((fence, 0))
            leader.assign(python(fence, "tasks:same", path=[tasks]))
            await leader.until(lambda fence=fence: len(leader.event_seqs) == window or leader.ends(fence))
    leader.assign(python(2, "tasks:same", 100, path=[tasks]))
    await eventually(lambda: reported_tasks(spool.read(str(executor.data_dir / "journal"))[1]) == ended)
    assert not leader.ends(2)
    return executor, ended


async def test_finished_tasks_are_reported_before_the_death_of_the_agent(start, leader, tasks):
    executor, ended = await start_with_unacknowledged_tasks(start, leader, tasks)

    executor.signal(signal.SIGKILL)
    executor.process.wait()
    await leader.until(lambda: reported_tasks([pb.Events(events=leader.late_events)]) >= ended)

    assert reported_tasks([pb.Events(events=leader.late_events)]) == ended
    assert {kind_of(event) for event in leader.late_events} == {"succeeded"}
    assert leader.death_reports[0].incarnation == leader.incarnation


def has_ends(supervisor: int) -> bool:
    """Return whether the memory that a worker process shares with its agent has the outcome of a task."""
    for fd in Path(f"/proc/{supervisor}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "memfd:tiflow-worker" in os.readlink(fd):
                with fd.open("r+b") as file, closing(SharedMemory(file.fileno())) as memory:
                    if memory.look_for_ends():
                        return True
    return False


async def test_results_that_the_agent_had_not_read_when_it_died_are_reported(start, lead, tasks, tmp_path):
    leader = await lead(ttl_ms=20_000)
    executor = await start(leader)
    go = tmp_path / "go"
    leader.assign(python(1, "tasks:end_after", 2, path=[tasks], items=msgpack.encode([str(go)] * 2)))
    await leader.until(lambda: leader.started(1))

    executor.signal(signal.SIGSTOP)
    go.touch()
    await eventually(lambda: has_ends(executor.supervisor))
    executor.signal(signal.SIGKILL)
    executor.process.wait()
    await leader.until(lambda: leader.late_events)

    assert [(e.fence, e.start, e.stop, kind_of(e), e.results) for e in leader.late_events] == [
        (1, 0, 1, "succeeded", msgpack.encode([msgpack.encode("ended")]))
    ]


async def test_a_large_result_and_files_that_were_still_in_the_sandbox_survive_the_agent(
    start, lead, tasks, tmp_path
):
    leader = await lead(ttl_ms=20_000)
    executor = await start(leader)
    go = tmp_path / "go"
    leader.assign(python(1, "tasks:keep_both", path=[tasks], items=msgpack.encode([str(go)]), outputs=["out"]))
    await leader.until(lambda: leader.started(1))

    executor.signal(signal.SIGSTOP)
    go.touch()
    await eventually(lambda: has_ends(executor.supervisor))
    executor.signal(signal.SIGKILL)
    executor.process.wait()
    await leader.until(lambda: leader.late_events)
    await start(leader, data_dir=executor.data_dir, wait=False)  # it removes all sandboxes
    await leader.until(lambda: len(leader.hellos) == 2)

    assert [(event.fence, kind_of(event)) for event in leader.late_events] == [(1, "succeeded")]
    assert (executor.data_dir / "results/1/0.1").read_bytes() == msgpack.encode("x" * 100_000)
    assert (executor.data_dir / "files/1/0.1/out").read_text() == "0"


def program_name(pid: int) -> str:
    """Return the name of the program that a process runs; "" if the process has ended."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""


async def test_a_command_that_ended_while_the_agent_hung_is_reported_after_the_agent_has_died(start, lead, tmp_path):
    leader = await lead(ttl_ms=30_000)
    executor = await start(leader, slots=2)
    go = tmp_path / "go"
    wait = 'while ! [ -e "$0" ]; do sleep 0.01; done; exit $TIFLOW_INDEX'
    leader.assign(command(1, "sh", "-c", wait, str(go), stop=2))
    await leader.until(lambda: leader.started(1, 0) and leader.started(1, 1))

    def shells() -> list[int]:
        return [pid for pid in descendants(executor.process.pid) if program_name(pid) == "sh"]

    await eventually(lambda: len(shells()) == 2)
    programs = shells()
    executor.signal(signal.SIGSTOP)
    go.touch()
    await eventually(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in programs))  # reaped by the supervisor
    executor.signal(signal.SIGKILL)
    executor.process.wait()
    await leader.until(lambda: len(leader.late_events) == 2)

    assert sorted((e.fence, e.start, e.stop, kind_of(e), e.error, e.exit_code) for e in leader.late_events) == [
        (1, 0, 1, "succeeded", "", 0),
        (1, 1, 2, "failed", "exit code 1", 1),
    ]


async def test_finished_tasks_are_reported_by_the_next_agent_before_it_registers(start, leader, tasks):
    executor, ended = await start_with_unacknowledged_tasks(start, leader, tasks)
    incarnation = leader.incarnation

    executor.process.send_signal(signal.SIGSTOP)  # so that neither process can report the death of the other
    for pid in (executor.supervisor, executor.process.pid):
        os.kill(pid, signal.SIGKILL)
    executor.process.wait()
    assert not leader.death_reports
    await start(leader, data_dir=executor.data_dir, wait=False)
    await leader.until(lambda: len(leader.hellos) == 2)

    assert reported_tasks([pb.Events(events=leader.late_events)]) == ended
    assert (leader.death_reports[0].uid, leader.death_reports[0].incarnation) == (leader.hellos[1].uid, incarnation)
    assert leader.hellos[1].incarnation == 0


async def test_an_executor_that_stops_normally_reports_nothing_after_its_goodbye(start, leader):
    executor = await start(leader)

    executor.signal(signal.SIGTERM)

    assert await executor.wait() == 0
    assert (leader.goodbyes, leader.death_reports) == (1, [])


async def test_tasks_that_are_assigned_to_a_draining_executor_are_released_at_once(start, leader, tasks, tmp_path):
    executor = await start(leader)
    go = str(tmp_path / "go")
    leader.assign(python(1, "tasks:wait_for", path=[tasks], items=msgpack.encode([go])))
    await leader.until(lambda: leader.started(1))

    executor.signal(signal.SIGTERM)
    await leader.until(lambda: leader.drainings)
    leader.assign(python(2, "tasks:same", 3, path=[tasks]))
    await leader.until(lambda: len(leader.ends(2)) == 3)
    Path(go).touch()

    assert await executor.wait() == 0
    assert {kind_of(end) for end in leader.ends(2).values()} == {"released"}
    assert kind_of(leader.ends()[1, 0]) == "succeeded"


async def test_an_executor_restarts_when_its_supervisor_dies_and_releases_tasks_that_had_not_started(
    start, leader, tmp_path
):
    executor = await start(leader)
    mark = tmp_path / "mark"
    spawn = 'echo $$ >"$0.tmp"; mv "$0.tmp" "$0"; exec sleep 60'
    leader.assign(command(1, "sh", "-c", spawn, str(mark)), command(2, "true"))
    await leader.until(lambda: leader.started(1))
    await eventually(mark.exists)
    executor.seen.update(descendants(executor.process.pid))

    os.kill(executor.supervisor, signal.SIGKILL)

    await leader.until(lambda: leader.late_events)
    assert not alive(int(mark.read_text()))
    assert [(event.fence, kind_of(event)) for event in leader.late_events] == [(2, "released")]
    await leader.until(lambda: leader.hellos[-1].incarnation == 0 and len(leader.hellos) > 1)
    leader.assign(command(3, "sh", "-c", "ulimit -Sn; env"))
    await leader.until(lambda: leader.ends(3))
    assert executor.process.poll() is None
    files, *variables = executor.logs(3)["0.1.out"].splitlines()
    assert int(files) == resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    assert not any(variable.startswith("GRPC") for variable in variables)


async def test_a_supervisor_that_a_task_has_stopped_is_resumed(start, leader):
    executor = await start(leader)

    for fence in range(1, 4):
        os.kill(executor.supervisor, signal.SIGSTOP)
        leader.assign(command(fence, "true"))
        await leader.until(lambda fence=fence: leader.ends(fence))


async def test_tasks_die_with_agent_and_supervisor_and_a_restarted_executor_waits_for_that(start, leader, tmp_path):
    executor = await start(leader)
    mark = tmp_path / "mark"
    spawn = 'sleep 60 & echo $! >"$0.tmp"; setsid sleep 60 & echo $! >>"$0.tmp"; mv "$0.tmp" "$0"; wait'
    leader.assign(command(1, "sh", "-c", spawn, str(mark)))
    await eventually(mark.exists)
    pids = [int(pid) for pid in mark.read_text().split()]
    executor.seen.update(descendants(executor.process.pid))
    reaper, supervisor = executor.reaper, executor.supervisor

    os.kill(reaper, signal.SIGSTOP)  # the reaper has not killed anything when the executor is started again
    executor.process.send_signal(signal.SIGSTOP)
    for pid in (supervisor, executor.process.pid):
        os.kill(pid, signal.SIGKILL)
    executor.process.wait()
    await start(leader, data_dir=executor.data_dir, wait=False)
    os.kill(reaper, signal.SIGCONT)

    await leader.until(lambda: len(leader.hellos) == 2)
    assert not any(map(alive, pids))


async def test_sigterm_lets_running_tasks_finish_releases_the_others_and_ends_the_session(
    start, leader, tasks, tmp_path
):
    executor = await start(leader)
    go = str(tmp_path / "go")
    leader.assign(python(1, "tasks:wait_for", 3, path=[tasks], items=msgpack.encode([go] * 3)))
    await leader.until(lambda: leader.started(1))

    executor.signal(signal.SIGTERM)
    await leader.until(lambda: len(leader.ends()) == 2)
    Path(go).touch()

    assert await executor.wait() == 0
    assert [kind_of(leader.ends()[1, i]) for i in range(3)] == ["succeeded", "released", "released"]
    assert leader.goodbyes == 1


async def test_a_stopped_supervisor_is_killed_at_the_ttl_together_with_its_tasks(start, lead, tasks, tmp_path):
    leader = await lead(ttl_ms=TTL_MS)
    executor = await start(leader)
    pids = await start_sleeping_task(leader, tasks, tmp_path)

    executor.hang_supervisor()
    leader.granting = False

    await eventually(lambda: not any(map(alive, pids)))
    await leader.until(lambda: leader.hellos[-1].incarnation == 0 and len(leader.hellos) > 1)


async def test_a_stopped_supervisor_does_not_block_the_agent_beyond_the_lease(start, lead, tmp_path, kill_within_s):
    leader = await lead(ttl_ms=TTL_MS)
    executor = await start(leader, slots=20)
    mark = tmp_path / "mark"
    leader.assign(command(1, "sh", "-c", 'echo $$ >"$0.tmp"; mv "$0.tmp" "$0"; exec sleep 60', str(mark)))
    await eventually(mark.exists)

    executor.hang_supervisor()
    leader.assign(command(2, "true", "x" * 100_000, stop=19))  # fills the socket
    await eventually(lambda: not alive(int(mark.read_text())), kill_within_s)
    await leader.until(lambda: leader.hellos[-1].incarnation == 0 and len(leader.hellos) > 1)


async def test_tasks_that_hang_in_the_kernel_keep_their_slots_and_block_nothing_else(start, leader, share, tmp_path):
    executor = await start(leader, slots=12, **{"drain-timeout": "0s"})
    go = tmp_path / "go"
    leader.assign(command(1, "sh", "-c", 'while ! [ -e "$0" ]; do sleep 0.05; done', str(go)))
    await leader.until(lambda: leader.started(1))

    work = Command(("true",), cwd=f"{share.path}/directory-{{index}}")
    hung = assignment(2, work, 0, 5, grace_ms=100)
    leader.assign(hung, command(3, f"{share.path}/program-{{index}}", stop=5, grace_ms=100))
    await eventually(lambda: share.hanging == 10)
    leader.revoke(2, 3)
    await leader.until(lambda: leader.stuck.endswith(" and 7 more"))

    leader.assign(command(4, "true"))
    await leader.until(lambda: leader.ends(4))
    go.touch()
    await leader.until(lambda: leader.ends(1))
    assert {kind_of(end) for end in leader.ends().values()} == {"succeeded"}, "tasks that hang have not ended"
    assert len(leader.hellos) == 1, "no lease was lost"

    executor.signal(signal.SIGTERM)  # the executor does not wait for them when it stops
    assert await executor.wait() == 0
    await start(leader, data_dir=executor.data_dir, wait=False)
    await leader.until(lambda: len(leader.hellos) == 2)


async def test_a_starting_command_does_not_have_the_memory_of_workers(start, leader, share, tasks, tmp_path):
    """The links in a hostile image can make it open /proc/self/fd/N as the stdin of its program."""
    executor = await start(leader, slots=2)
    await start_sleeping_task(leader, tasks, tmp_path)
    earlier = set(descendants(executor.supervisor))
    leader.assign(assignment(2, Command(("true",), cwd=f"{share.path}/directory"), 0, 1))
    await eventually(lambda: share.hanging == 1)

    (starting,) = set(descendants(executor.supervisor)) - earlier
    files = [os.readlink(fd) for fd in Path(f"/proc/{starting}/fd").iterdir()]
    assert not [file for file in files if "tiflow-worker" in file]


async def test_a_task_that_hung_in_the_kernel_ends_as_soon_as_it_can(start, lead, share, tasks):
    leader = await lead(ttl_ms=TTL_MS)
    executor = await start(leader, slots=2)
    directory = str(share.path / "project")
    leader.assign(python(1, "tasks:same", path=[tasks], directory=directory, timeout_ms=500, grace_ms=100))
    await leader.until(lambda: leader.stuck)
    leader.granting = False  # the lease expires: all tasks are killed, without waiting for this one
    await leader.until(lambda: any(not hello.incarnation for hello in leader.hellos[1:]))
    leader.granting = True
    leader.assign(python(2, "tasks:same", path=[tasks]))
    await leader.until(lambda: leader.ends(2) and leader.stuck)

    share.end()

    await leader.until(lambda: not leader.stuck)
    assert executor.process.poll() is None
