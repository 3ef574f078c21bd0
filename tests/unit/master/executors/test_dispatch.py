"""What the leader sends to an executor, and how it records the executor's reports."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.support.leader import Stage
from tests.support.python_calls import counted_calls
from tests.unit.master.leader.support import ADA
from tiflow.master.api.call_streams import StartStream
from tiflow.master.executors.assignments import assignment_of
from tiflow.master.executors.session import UNSENT_BYTES_MAX
from tiflow.master.executors.session_reader import BATCHES_PENDING_MAX
from tiflow.master.executors.templates import EncodedTaskSpec
from tiflow.master.server import duplex
from tiflow.raft.storage.disk_space import DiskSpace
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.starts import StartJobs, SubmitJob
from tiflow.sched.actions import cancel_and_pause, executors, maps
from tiflow.sched.actions.admin.cluster import name_history
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import History
from tiflow.sched.state.state import State
from tiflow.security.principal import Caller
from tiflow.spec.causes import Cause
from tiflow.spec.model import Command, JobSpec, RetryPolicy, ScheduledTime, TaskSpec


@pytest.fixture
async def stage() -> AsyncIterator[Stage]:
    stage = await Stage().begin(2, gpu=1_000)
    yield stage
    await stage.end()


@pytest.fixture
def merging(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a message that is not urgent wait for the next message, however long that takes."""
    monkeypatch.setattr("tiflow.master.executors.session.DELAY_S", 3_600)


async def test_a_committed_start_is_answered_before_the_next_entry_is_made(stage: Stage):
    """The reply takes its real way, so this test also fails if that way gets longer than `REPLY_HOPS`."""
    master = Mock(machine=stage.machine, state=stage.state, proposer=stage.proposer, leader=stage.leader)
    master.archive = None
    stream, order = StartStream(master), []
    incoming = Mock(idle_at_s=math.inf, context=Mock(write=AsyncMock(side_effect=lambda _: order.append("reply"))))
    start = SubmitJob(JobSpec("k", TaskSpec(Command(("true",))), delay_ms=60_000), "token", stage.clocks.now_ms())
    stage.raft.open.clear()
    reading = asyncio.create_task(stream.take(StartJobs((start,)), 1, Caller(ADA)))
    stage.tasks += [reading, asyncio.create_task(duplex._write(incoming, stream, stage.tasks[0]))]
    await stage.until(lambda: stage.raft.waiting or reading.done())

    following = stage.proposer.propose(lambda state: order.append("next entry"))
    stage.raft.open.set()
    await following

    assert await reading == ("SubmitJob", "OK")
    assert order == ["reply", "next entry"]


async def test_a_call_costs_the_leader_the_same_beside_many_busy_slots():
    async def cost_beside(busy: int) -> Counter[str]:
        stage, costs = await Stage().begin(busy + 1), []
        await stage.report(*(stage.event(index, Cause.STARTED) for index in range(busy)), stage.event(busy))
        for number in range(6):
            with counted_calls() as calls:
                await stage.start(job_id := f"k{number}")
                await stage.until(lambda: stage.assignments(job_id))
                await stage.report(stage.event(0, Cause.STARTED, job_id))
                await stage.report(stage.event(0, Cause.SUCCEEDED, job_id))
            costs.append(calls)
        await stage.end()
        return min(costs, key=Counter.total)

    few, many = await cost_beside(2), await cost_beside(200)

    assert many.total() <= 1.1 * few.total(), many - few  # the tree of an index is a little deeper


async def test_blocked_tasks_are_listed_without_a_visit_of_the_other_leases(stage: Stage):
    def block(state: State, uid: int, tasks: int) -> None:
        call = state.calls[uid]
        state.calls.put(replace(call, lease=replace(call.lease, blocked=tasks)))

    async def listed(*indexes: int) -> None:
        def newest() -> list[int]:
            lists = [one.blocked.tasks for one in stage.received if one.HasField("blocked")]
            return sorted(task.index for task in lists[-1])

        await stage.until(lambda: any(one.HasField("blocked") for one in stage.received) and newest() == [*indexes])

    first, second = sorted(stage.state.index.leased_on("u1"), key=lambda uid: stage.state.calls[uid].position)
    await stage.proposer.propose(block, first, 1)
    await reconnect(stage, *(one.fence for one in stage.assignments()))
    with counted_calls() as calls:
        await stage.proposer.propose(block, second, 1)
        await listed(0, 1)
        await stage.proposer.propose(block, first, 0)
        await listed(1)

    assert "leased_calls" not in calls


def revocations(stage: Stage) -> list[pb.Revoke]:
    return [one.revoke for one in stage.received if one.HasField("revoke")]


async def reconnect(stage: Stage, *held: int) -> None:
    stage.received.clear()
    await stage.connect(pb.Hello(uid="u1", incarnation=stage.session.incarnation, held=held))
    await stage.until(lambda: any(one.HasField("blocked") for one in stage.received))


async def test_a_free_slot_is_filled_in_the_entry_of_the_report(stage: Stage):
    await stage.start("k")
    entries = len(stage.raft.entries)

    await stage.report(stage.event(0))

    assert len(stage.assignments("k")) == len(stage.raft.entries) - entries == 1


async def test_an_executor_is_told_how_much_of_expires_is_left(stage: Stage):
    await stage.start("k")
    (waiting,) = [call for call in stage.state.calls.values() if call.phase is Phase.QUEUED]
    waiting = replace(waiting, expires_at_ms=stage.proposer.now_ms() + 600_000)
    await stage.proposer.propose(lambda state: state.calls.put(waiting))

    await stage.report(stage.event(0))

    assert 0 < stage.assignments("k")[0].expires_in_ms <= 600_000


async def test_executors_learn_of_cancellations_drains_and_ends(stage: Stage):
    await stage.proposer.propose(maps.cancel_items, stage.job.uid, 0, 1, stops_running=True)
    await stage.proposer.propose(executors.drain, "e1", 0)
    await stage.until(lambda: len(revocations(stage)) == 2)
    first, second = (one.fence for one in stage.assignments())
    assert [(list(one.fences), one.reason) for one in revocations(stage)] == [
        ([first], "canceled"),
        ([second], "drained"),
    ]

    await stage.proposer.propose(cancel_and_pause.cancel, "j")
    await stage.report(stage.event(0, Cause.CANCELED), stage.event(1, Cause.CANCELED))
    await stage.until(lambda: list(stage.received[-1].ended.job_uids) == [stage.job.uid])


async def test_each_session_receives_a_template_once(stage: Stage):
    assert [(one.template, bool(one.spec)) for one in stage.assignments()] == [(1, True), (1, False)]

    await reconnect(stage)

    assert [(one.template, bool(one.spec)) for one in stage.assignments()] == [(1, True), (1, False)]


async def test_a_task_spec_is_encoded_once_and_again_when_it_differs(stage: Stage, monkeypatch: pytest.MonkeyPatch):
    encode = Mock(wraps=EncodedTaskSpec.of)
    monkeypatch.setattr(EncodedTaskSpec, "of", encode)
    first, second = stage.state.index.leased_on("u1")
    call = stage.state.calls[first]
    scheduled = replace(stage.job, request=replace(stage.job.request, scheduled=ScheduledTime("2000", "UTC")))

    assert assignment_of(stage.state, call)[1] is assignment_of(stage.state, stage.state.calls[second])[1]
    assert not encode.called
    _, task = stage.proposer.dry_run(lambda state: state.calls.put(scheduled) and assignment_of(state, call))
    assert task.spec.scheduled.local == "2000"


@pytest.mark.usefixtures("merging")
async def test_an_executor_with_a_full_window_is_acknowledged_at_once(stage: Stage):
    stage.send(1, stage.event(0, Cause.STARTED), may_wait=True)
    await stage.until(lambda: stage.session.send_queue)

    stage.send(2, stage.event(1, Cause.STARTED))

    await stage.until(lambda: [one.events_ack.seq for one in stage.received[-2:]] == [1, 2])


@pytest.mark.usefixtures("merging")
async def test_the_last_acknowledgement_waits_for_another_message_unless_the_executor_leaves(stage: Stage):
    stage.send(7, stage.event(0), stage.event(1), may_wait=True)
    await stage.until(lambda: any(one.HasField("events_ack") for one in stage.session.send_queue))

    stage.sent.put_nowait(pb.ExecutorMessage(draining=pb.Draining()))

    await stage.until(lambda: not stage.session.send_queue)
    assert 7 in [one.events_ack.seq for one in stage.received]


async def test_a_new_session_receives_what_it_has_missed_and_assignments_come_before_revocations(stage: Stage):
    first, second = (one.fence for one in stage.assignments())
    stage.leader.registration.close_session(stage.session)
    await stage.proposer.propose(cancel_and_pause.cancel, "j")

    await reconnect(stage, first, 7)

    kinds = [one.WhichOneof("body") for one in stage.received]
    assert kinds == ["welcome", "assignments", "blocked", "revoke", "revoke"]
    assert list(stage.received[0].welcome.unknown) == [7]
    assert [one.fence for one in stage.assignments()] == [second]


async def test_a_lease_from_before_a_restore_is_replaced_unless_it_is_running(stage: Stage):
    def restore(state: State) -> None:
        state.cluster.put(replace(state.cluster_row, histories=(History("c1"), History(""))))
        name_history(state)

    first, second = (one.fence for one in stage.assignments())
    await stage.proposer.propose(restore)

    await reconnect(stage, first)
    await stage.until(stage.assignments)

    assert [(one.start, one.fence > second) for one in stage.assignments()] == [(1, True)]


@pytest.mark.parametrize(
    ("retry_on", "fields", "code", "is_retried"),
    [
        ((), {"cause": Cause.RAISED, "exit_code": 3}, Code.RAISED, True),
        ((), {"cause": Cause.RAISED, "exit_code": 3, "final": True}, Code.RAISED, False),
        ((3,), {"cause": Cause.RAISED, "exit_code": 3}, Code.RAISED, True),
        ((4,), {"cause": Cause.RAISED, "exit_code": 3}, Code.RAISED, False),
        ((4,), {"cause": Cause.CRASHED, "exit_code": -9}, Code.CRASHED, False),
        ((4,), {"cause": Cause.TIMED_OUT, "exit_code": 4}, Code.TIMED_OUT, False),
        ((4,), {"cause": Cause.NOT_STARTED}, Code.NOT_STARTED, True),
    ],
)
async def test_a_failure_is_retried_as_its_policy_says(stage: Stage, retry_on, fields: Any, code, is_retried):
    job = await stage.start("k", retry=RetryPolicy(2, 100.0, retry_on=retry_on))
    await stage.report(stage.event(0))

    await stage.report(stage.event(0, job_id="k", **fields))

    job = stage.state.calls[job.uid]
    assert (job.attempts[-1].code, job.outcome is None) == (code, is_retried)


@pytest.mark.parametrize(("cause", "attempt"), [(Cause.GIVEN_BACK, 1), (Cause.RELEASED, 2)])
async def test_a_task_that_is_released_after_it_has_begun_gets_a_new_attempt(
    stage: Stage, cause: Cause, attempt: int
):
    await stage.report(stage.event(0, cause))

    assert stage.assignments()[-1].attempt == attempt


async def test_events_about_other_tasks_are_ignored_and_unreadable_results_fail_the_attempt(stage: Stage):
    beyond, backwards, unknown = stage.event(0), stage.event(0), stage.event(0)
    beyond.stop, backwards.start, unknown.fence = (1 << 32) - 1, 1, 5

    await stage.report(beyond, backwards, unknown, stage.event(0, 99))
    assert len(stage.state.index.fences) == 2

    await stage.report(stage.event(0, results=msgpack.encode([b"", b""])), stage.event(1, results=b"\x91\xc1"))
    assert stage.state.maps[stage.job.uid].succeeded == 0
    assert len(stage.state.index.fences) == 0


@pytest.mark.parametrize("broken", ["executors.task_events._success", "executors.dispatch.assignment_of"])
async def test_a_bug_fails_only_the_call_that_meets_it(stage: Stage, monkeypatch: pytest.MonkeyPatch, broken: str):
    job = await stage.start("k")
    if broken.endswith("_success"):
        await stage.report(stage.event(0))
    monkeypatch.setattr(f"tiflow.master.{broken}", Mock(side_effect=KeyError("a bug")))

    await stage.report(stage.event(0, job_id="k" if stage.assignments("k") else "j"))
    await stage.until(lambda: stage.state.calls[job.uid].phase is Phase.FAILED)

    assert "cannot handle this job" in stage.state.calls[job.uid].outcome.message
    assert not stage.session.closed


async def test_reports_wait_for_a_full_disk_while_the_lease_is_renewed(stage: Stage, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.master.executors.task_reports.NO_SPACE_PAUSE_S", 0.2)
    stage.raft.disk = DiskSpace(state="full")
    stage.send(1, stage.event(0))
    stage.heartbeat(1)
    await stage.until(stage.leases)
    assert stage.acks() == []

    stage.raft.disk = DiskSpace()
    stage.send(2, stage.event(1))
    await stage.until(lambda: stage.acks() == [1, 2])

    assert stage.state.calls[stage.job.uid].phase is Phase.SUCCEEDED
    assert not stage.session.closed


async def test_the_leader_stops_reading_events_that_it_cannot_log(stage: Stage):
    stage.raft.open.clear()
    for seq in range(100):
        stage.send(seq, stage.event(0, Cause.STARTED))

    await asyncio.sleep(0.05)
    assert stage.sent.qsize() >= 100 - BATCHES_PENDING_MAX - 2

    stage.raft.open.set()
    await stage.until(lambda: stage.acks() == list(range(100)))


async def test_an_executor_that_is_unhealthy_or_reads_slowly_gets_no_new_tasks(stage: Stage):
    await stage.start("k")
    stage.heartbeat(1, unhealthy="its disk hangs")
    await stage.report(stage.event(0))
    assert not stage.assignments("k")
    stage.heartbeat(2)
    await stage.until(lambda: stage.assignments("k"))

    stage.tasks.pop().cancel()  # stop reading
    large = pb.Assignment(items=bytes(UNSENT_BYTES_MAX))
    stage.session.send(pb.LeaderMessage(assignments=pb.Assignments(assignments=[large])))
    stage.heartbeat(3)
    await stage.until(lambda: not stage.leader.term.available)
    assert not stage.session.closed


async def test_the_leader_holds_one_list_of_kept_jobs_per_executor(stage: Stage):
    asked, may_answer = list[int](), asyncio.Event()

    async def deleted(uids: list[int]) -> list[int]:
        asked.extend(uids)
        await may_answer.wait()
        return []

    async def send(*uids: int) -> None:
        for uid in uids:
            stage.sent.put_nowait(pb.ExecutorMessage(kept=pb.Kept(job_uids=[uid])))
        stage.heartbeat(uids[0])
        await stage.until(lambda: uids[0] in stage.leases())

    stage.archive.deleted.side_effect = deleted
    await send(1, 2, 3)
    assert asked == [1]

    may_answer.set()
    await stage.until(lambda: not stage.leader.term.tasks)
    await send(4)
    assert asked == [1, 4]
