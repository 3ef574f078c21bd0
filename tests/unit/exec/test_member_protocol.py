"""The link between an agent and the process of a member."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tiflow.daemon import eventloop
from tiflow.errors import FailedPrecondition, Internal, OutcomeUnknown, Unavailable
from tiflow.exec.worker import member_protocol as protocol
from tiflow.exec.worker.member_protocol import Link
from tiflow.framework.port import Envelope, Report, Request, Response


class Side:
    """One end of the link. The test sets its answer, and when it may be given."""

    def __init__(self) -> None:
        self.asked: list[protocol.Question] = []
        self.notes: list[protocol.Note] = []
        self.answer: protocol.Answer | Exception = None
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.link: Link

    async def on_ask(self, what: protocol.Question) -> protocol.Answer:
        self.asked.append(what)
        await self.may_answer.wait()
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


@asynccontextmanager
async def two_sides() -> AsyncIterator[tuple[Side, Side]]:
    sides = Side(), Side()
    for side, sock in zip(sides, socket.socketpair(), strict=True):
        side.link = await Link.open(sock, side.on_ask, side.notes.append)
    running = [asyncio.create_task(side.link.run()) for side in sides]
    try:
        yield sides
    finally:
        for side in sides:
            side.link.close()
        await asyncio.gather(*running)


async def until(condition: object, within_s: float = 30.0) -> None:
    assert callable(condition)
    async with asyncio.timeout(within_s):
        while not condition():  # noqa: ASYNC110  the other side runs in this loop
            await asyncio.sleep(0)


async def test_answers_may_come_in_another_order_than_their_questions():
    async with two_sides() as (one, other):
        slow = asyncio.create_task(one.link.ask(protocol.Get("slow"), bytes))
        other.may_answer.clear()
        await until(lambda: other.asked)
        one.may_answer.clear()
        back = asyncio.create_task(other.link.ask(protocol.Keys("a"), list[str]))
        await until(lambda: one.asked)
        one.answer, other.answer = ["a1", "a2"], b"value"
        one.may_answer.set()
        assert await back == ["a1", "a2"]
        assert not slow.done()

        other.may_answer.set()
        assert await slow == b"value"


async def test_an_answer_may_be_none_or_empty():
    async with two_sides() as (one, other):
        assert await one.link.ask(protocol.Get("k"), bytes) is None
        other.answer = b""
        assert await one.link.ask(protocol.Get("k"), bytes) == b""


async def test_notes_arrive_in_order_and_large_bodies_unchanged():
    async with two_sides() as (one, other):
        body = os.urandom(8 << 20)
        other.answer = Response(201, {"a": "b"}, body)
        for number in range(100):
            one.link.tell(protocol.Reported(Report(b"%d" % number)))
        answer = await one.link.ask(protocol.Call("", Request("PUT", "/x", body=body)), Response)

        assert answer == Response(201, {"a": "b"}, body)
        assert other.asked == [protocol.Call("", Request("PUT", "/x", body=body))]
        assert [int(note.report.status) for note in other.notes if isinstance(note, protocol.Reported)] == list(
            range(100)
        )


@pytest.mark.parametrize(
    ("raised", "expected"),
    [
        (FailedPrecondition("attempt 1 was replaced"), FailedPrecondition),
        (OutcomeUnknown("perhaps"), OutcomeUnknown),
        (RuntimeError("a bug"), Internal),
    ],
)
async def test_an_exception_on_the_other_side_is_raised_by_the_caller(raised: Exception, expected: type[Exception]):
    async with two_sides() as (one, other):
        other.answer = raised
        with pytest.raises(expected, match=str(raised)):
            await one.link.ask(protocol.Put("k", b"v"))


async def test_pending_questions_fail_when_the_other_side_closes_the_link():
    async with two_sides() as (one, other):
        other.may_answer.clear()
        asking = asyncio.create_task(one.link.ask(protocol.Deliver(Envelope("", 1, "w", 1, (b"m",)))))
        await until(lambda: other.asked)

        other.link.close()

        with pytest.raises(Unavailable):
            await asking
        with pytest.raises(Unavailable):
            await one.link.ask(protocol.Get("k"))


DEEP = b"\x82\xa2op\xa3end\xa1x" + b"\x91" * 5_000  #: a message with an unknown, deeply nested field
GARBAGE = [b"\xff" * 64, b"\x04\0\0\0\xc1\xc1\xc1\xc1", b"\x05\0\0\0\x81\xa2op\xa1"]


@pytest.mark.parametrize("garbage", [*GARBAGE, protocol._LENGTH.pack(len(DEEP)) + DEEP])
async def test_an_invalid_message_closes_the_link(garbage: bytes):
    own_end, other_end = socket.socketpair()
    side = Side()
    side.link = await Link.open(own_end, side.on_ask, side.notes.append)
    with other_end:
        other_end.sendall(garbage)

        async with asyncio.timeout(30):
            await side.link.run()

    assert side.link.closed
    assert not side.asked
    assert not side.notes


async def test_the_link_is_closed_when_too_many_messages_are_unread():
    own_end, other_end = socket.socketpair()
    side = Side()
    side.link = await Link.open(own_end, side.on_ask, side.notes.append)
    running = asyncio.create_task(side.link.run())
    with other_end:
        for _ in range(100):
            side.link.tell(protocol.Reported(Report(bytes(1 << 20))))

        assert side.link.closed
        async with asyncio.timeout(30):
            await running


def test_a_link_can_be_used_after_a_failed_write_has_closed_its_transport():
    """The process of a member dies while the executor sends it a message. The executor must continue."""

    async def scenario() -> None:
        own_end, other_end = socket.socketpair()
        side = Side()
        side.link = await Link.open(own_end, side.on_ask, side.notes.append)
        other_end.close()
        side.link.tell(protocol.Stop("paused"))
        await until(side.link._writer.transport.is_closing)
        for _ in range(10):  # uvloop closes the handle in one of the next turns
            await asyncio.sleep(0)
            side.link.tell(protocol.Stop("paused"))
        await side.link.drain()
        side.link.close()

    eventloop.run(scenario())


async def test_questions_are_refused_while_too_many_are_pending():
    async with two_sides() as (one, other):
        other.may_answer.clear()
        asking = [asyncio.create_task(one.link.ask(protocol.Get(str(n)))) for n in range(protocol.ASKED_MAX + 10)]
        await until(lambda: sum(task.done() for task in asking) == 10)
        assert len(other.asked) == protocol.ASKED_MAX

        other.may_answer.set()
        answers = await asyncio.gather(*asking, return_exceptions=True)
        assert [type(answer) for answer in answers[-10:]] == [Unavailable] * 10
        assert set(answers[:-10]) == {None}
        assert await one.link.ask(protocol.Get("again")) is None


@pytest.mark.tier(2)
async def test_questions_are_refused_while_the_pending_ones_are_too_large():
    async with two_sides() as (one, other):
        other.may_answer.clear()
        fits = protocol.ASKED_BYTES_MAX // (8 << 20) - 1
        call = protocol.Call("", Request("PUT", "/x", body=bytes(8 << 20)))
        asking = [asyncio.create_task(one.link.ask(call, Response)) for _ in range(fits + 1)]
        await until(lambda: any(task.done() for task in asking))
        assert len(other.asked) == fits

        other.may_answer.set()
        other.answer = Response()
        answers = await asyncio.gather(*asking, return_exceptions=True)
        assert [type(answer) for answer in answers] == [Response] * fits + [Unavailable]
        assert await one.link.ask(call, Response) == Response()


async def test_answers_and_notes_arrive_while_the_other_side_has_too_many_pending_questions():
    """For example a job master saves a message, and needs the answer to that while further messages wait."""
    async with two_sides() as (one, other):
        other.may_answer.clear()
        asking = [asyncio.create_task(one.link.ask(protocol.Get(str(n)))) for n in range(2 * protocol.ASKED_MAX)]
        await until(lambda: len(other.asked) >= protocol.ASKED_MAX)

        one.answer = b"saved"
        async with asyncio.timeout(30):
            assert await other.link.ask(protocol.Get("k"), bytes) == b"saved"
        one.link.tell(protocol.Reported(Report(b"note")))
        await until(lambda: other.notes)

        other.may_answer.set()
        await asyncio.gather(*asking, return_exceptions=True)


async def test_concurrent_large_bodies_do_not_close_the_link():
    async with two_sides() as (one, other):
        other.answer = Response(body=bytes(8 << 20))
        call = protocol.Call("", Request("PUT", "/x", body=bytes(8 << 20)))

        answers = await asyncio.gather(*(one.link.ask(call, Response) for _ in range(8)))

        assert [len(answer.body) for answer in answers] == [8 << 20] * 8
