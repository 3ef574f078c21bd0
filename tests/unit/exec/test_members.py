"""Reports of members to the leader, and the rows of workers that job masters receive."""

import asyncio
import socket
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from tests.unit.exec.test_member_protocol import until
from tiflow.config.executor import ExecutorConfig
from tiflow.daemon.tasks import Scope
from tiflow.exec.run.liveness import Liveness
from tiflow.exec.run.members import MemberProcess, Members
from tiflow.exec.worker import member_protocol as protocol
from tiflow.framework.port import Report, Request, Response, Sample
from tiflow.rpc import tiflow_pb2 as pb


def member(placement: int, index: int) -> MemberProcess:
    assignment = SimpleNamespace(placement=placement, job_uid=7, group="worker")
    run = SimpleNamespace(assignment=assignment, start=index)
    return cast(MemberProcess, SimpleNamespace(run=run, key=(7, "worker", index)))


def reported(members: Members) -> dict[tuple[int, int], bytes]:
    return {(report.placement, report.index): report.status for report in members.take_reports()}


def new_members() -> Members:
    return Members(Mock(config=ExecutorConfig(), tasks=Scope("test")))


async def test_a_job_master_starts_when_the_rows_of_all_its_workers_have_arrived():
    members, master = new_members(), member(3, 0)
    rows = [pb.Member(name=f"w/{index}", state="running") for index in range(3)]
    members.take_rows(pb.Members(placement=3, whole=True, more=True, members=rows[:1]))
    waiting = asyncio.create_task(members._rows_for(master))
    members.take_rows(pb.Members(placement=3, more=True, members=rows[1:2]))
    await asyncio.sleep(0)
    assert not waiting.done()

    members.take_rows(pb.Members(placement=3, members=rows[2:]))

    assert [row.name for row in await waiting] == ["w/0", "w/1", "w/2"]
    assert len(await members._rows_for(master)) == 3, "a job master that starts later gets them at once"


async def test_a_frozen_member_is_killed(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(protocol, "HEARTBEAT_S", 0)
    members, frozen = new_members(), Mock(key=(7, "worker", 0), liveness=Liveness(), end=None)
    frozen.run = member(3, 0).run
    frozen.run.assignment.job_id, frozen.run.assignment.mask = "job", Mock()
    frozen.liveness.beat(4)
    members._here[frozen.key] = frozen

    await asyncio.wait_for(members._watch(frozen), 20)

    assert "no heartbeat" in frozen.end.error
    members._context.tasks.cancel()


def test_workers_of_one_placement_have_separate_reports():
    members = new_members()
    first, second = member(3, 0), member(3, 1)

    members._take_report(first, Report(b"a"))
    members._take_report(second, Report(b"b"))
    members._take_report(first, Report(b"newer"))

    assert reported(members) == {(3, 0): b"newer", (3, 1): b"b"}
    assert not members.has_unsent
    members.resend_all()
    assert reported(members) == {(3, 0): b"newer", (3, 1): b"b"}, "a new leader receives all reports"


def test_the_last_report_of_an_ended_member_is_sent_only_once():
    members = new_members()
    first, second = member(3, 0), member(3, 1)
    members._take_report(first, Report(b"last"))
    members._take_report(second, Report(b"b"))

    members.forget(first)

    assert reported(members) == {(3, 0): b"last", (3, 1): b"b"}
    members.resend_all()
    assert reported(members) == {(3, 1): b"b"}


def test_metrics_beyond_the_limits_are_not_sent_to_the_leader():
    members, large = new_members(), "x" * 201
    invalid = Sample(large, 1), Sample("n", 1, {"a": large}), Sample("n", 1, {large: "a"}), Sample("n", 1, kind=large)

    members._take_report(member(3, 0), Report(b"", (*invalid, Sample("valid", 1))))

    assert [sample.name for report in members.take_reports() for sample in report.samples] == ["valid"]


async def test_the_agent_decodes_no_message_with_too_many_values():
    members, slot = new_members(), cast(Any, member(3, 0))
    slot.sock, other_end = socket.socketpair()
    slot.is_master, slot.stopping, slot.end = False, "canceled", None
    members._begin = lambda *_: protocol.Rows(())  # type: ignore[method-assign, assignment, return-value]
    many = range(10_000)

    async def answer(_: protocol.Question) -> Response:
        return Response(headers=dict.fromkeys(map(str, many), ""))

    process = await protocol.Link.open(other_end, answer, lambda note: None)
    both = asyncio.gather(members._serve(slot), process.run())
    await until(lambda: hasattr(slot, "link"))
    with pytest.raises(ValueError, match="at most 10000 values"):
        await slot.link.ask(protocol.Call("", Request("GET", "/")), Response)

    process.tell(protocol.Reported(Report(b"", tuple(Sample("n", 1) for _ in many))))
    process.tell(protocol.End())
    await until(lambda: slot.link.closed or slot.end)

    assert slot.end is None
    await both
