"""Audit records are lines of the master's log, which callers can neither forge nor flood."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from tiflow.base.clock import SystemClock
from tiflow.daemon.log import background, queued
from tiflow.errors import NotFound, Unauthenticated
from tiflow.master.api.starts import _BatchStarter
from tiflow.master.auth import audit as module
from tiflow.master.auth.audit import ANY, LOST, UNKNOWN, AuditLog
from tiflow.master.auth.authentication import Authenticator
from tiflow.master.auth.gate import GrpcGate
from tiflow.rpc.metadata import AUTHORIZATION
from tiflow.sched.machine import Machine
from tiflow.security.principal import STRANGER, TASK, USER, Principal
from tiflow.security.task_tokens_and_tickets import task_token

OPS = Principal(USER, "ops")


class Log:
    """The log of this process. It blocks while `is_writable` is not set."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.is_writable = threading.Event()
        self.is_writable.set()
        self.stream = queued.QueuedStream(self._write, str)

    def _write(self, data: bytes) -> int:
        self.is_writable.wait()
        self.data += data
        return len(data)

    def records(self) -> list[dict]:
        self.stream.drain(60)
        return [json.loads(line.partition("Z info    audit ")[2]) for line in self.data.decode().splitlines()]


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Log:
    log = Log()
    monkeypatch.setattr(background, "_stream", log.stream)
    monkeypatch.setattr(module, "GATHER_S", 0)
    monkeypatch.setattr(module, "STOP_S_MAX", 60)
    return log


@asynccontextmanager
async def recording() -> AsyncIterator[Callable[..., None]]:
    machine = Machine()
    machine.state.revision = 2
    audit = AuditLog("m1", SystemClock(), machine)
    running = asyncio.create_task(audit.run())
    await asyncio.sleep(0)
    yield audit.record
    running.cancel()
    await asyncio.wait([running])


async def test_a_caller_cannot_forge_a_line_or_a_field(log: Log):
    forged = 'x","principal":"eve"}\n2026-01-01T00:00:00.000Z info    audit {}\r\x1b\x85\u2028\ud800'
    async with recording() as record:
        record(OPS, "::1", "CancelJob", "OK", forged + "x" * 9_999)

    (found,) = log.records()

    assert (found["number"], found["principal"], found["method"], found["revision"]) == (1, "ops", "CancelJob", 2)
    assert found["object"].isprintable()
    assert len(found["object"]) == 256
    assert log.stream.recent() == b"", "a bug report must not pass on who has done what"


async def test_a_flood_of_refusals_is_counted(log: Log):
    async with recording() as record:
        for number in range(30_000):
            record(STRANGER, f"10.0.0.{number % 2 * (number % 251)}", "GetJob", "UNAUTHENTICATED", str(number))
        for number in range(300):
            record(OPS, "::1", "PauseJob", "NOT_FOUND", str(number))
        record(OPS, "::1", "DeleteJob", UNKNOWN, "job")

    lines = log.records()

    assert sum(line["count"] for line in lines) == 30_301
    assert len(lines) < 2_400
    own = {(line["method"], line["object"]) for line in lines if line["principal"] == "ops"}
    assert {("PauseJob", "*"), ("DeleteJob", "job")} <= own


async def test_routine_calls_are_counted_and_hide_no_other_call(log: Log):
    async with recording() as record:
        for number in range(500):
            job = f"job-{number}"
            task = Principal(TASK, f"job/{job}", projects=("shop",), proof=TASK, proof_id=str(number))
            record(OPS, "::1", "StartCall", "OK", "shop/mail", counted_as="shop/mail")
            record(OPS, "::1", "StartCall", "ALREADY_EXISTS", f"{job} from shop/mail", counted_as="shop/mail")
            record(OPS, "::1", "WatchJob", "OK", job, counted_as=ANY)
            record(task, f"10.0.0.{number}", "Publish", "OK", job, counted_as=ANY)
        record(OPS, "::1", "WatchJob", "PERMISSION_DENIED", "payroll:job", counted_as=ANY)
        record(OPS, "::1", "StartCall", "OK", "shop/refund", counted_as="shop/refund")
        record(OPS, "::1", "DeleteJob", "OK", "job-1")

    lines = log.records()

    assert sum(line["count"] for line in lines) == 2_003
    assert len(lines) < 50
    found = {(line["method"], line["object"]) for line in lines}
    assert {("WatchJob", "payroll:job"), ("StartCall", "shop/refund"), ("DeleteJob", "job-1")} <= found


async def test_a_flood_of_functions_or_tasks_does_not_hide_its_caller(log: Log, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "ROUTINE_MAX", 5)
    monkeypatch.setattr(module, "FAILURES_PER_CALLER_MAX", 5)
    async with recording() as record:
        for number in range(100):
            record(OPS, "::1", "StartCall", "OK", f"shop/f{number}", counted_as=f"shop/f{number}")
            record(Principal(TASK, str(number), projects=("shop",)), "::1", "PauseJob", "NOT_FOUND", "job")

    lines = log.records()

    assert (len(lines), sum(line["count"] for line in lines)) == (14, 200)
    assert {line["principal"] for line in lines if line["method"] == "StartCall"} == {"ops"}


@pytest.mark.parametrize("kind", [USER, TASK])
async def test_the_routine_calls_of_one_caller_leave_room_for_other_callers(log: Log, kind: str):
    eve, bob = Principal(kind, "eve", projects=("shop",)), Principal(kind, "bob", projects=("bank",))
    async with recording() as record:
        for number in range(module.ROUTINE_MAX):
            record(eve, "::1", "StartCall", "OK", f"app/f{number}", f"p{number % 7}", counted_as=f"app/f{number}")
        record(bob, "::1", "SendSignal", "OK", "payout", "bank", counted_as=ANY)

    assert [line["object"] for line in log.records() if line["method"] == "SendSignal"] == ["payout"]


def test_failed_starts_are_not_counted_under_the_names_that_the_caller_chose():
    starts = Mock(_starts=[Mock(request=Mock(function="app/invented"), outcome=NotFound("no such function"))])

    _BatchStarter.audit(starts)

    assert starts._context.audit.record.call_args.kwargs == {"counted_as": ANY}


async def test_a_forged_task_token_is_recorded_when_it_renews_pins():
    authenticator = Authenticator(Mock(is_insecure=False), Machine(), lambda: 0)
    authenticator.key_of = lambda _: b"genuine"
    audit, context = Mock(), Mock(peer=lambda: "ipv4:10.0.0.1:1")
    context.invocation_metadata = lambda: [(AUTHORIZATION, f"Bearer {task_token(b'forged', 1, 0, 1)}")]

    with pytest.raises(Unauthenticated):
        await GrpcGate(Mock(), authenticator, audit, None).caller("RenewPins", context)

    audit.record.assert_called_once_with(STRANGER, "10.0.0.1", "RenewPins", "UNAUTHENTICATED")


async def test_records_wait_for_a_blocked_log_and_a_loss_is_recorded(log: Log, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "QUEUE_MAX", 3)
    monkeypatch.setattr(log.stream, "_bytes_max", 1)  # one record fills it
    log.is_writable.clear()
    async with recording() as record:
        for number in range(9):
            record(OPS, "::1", "DeleteJob", "OK", str(number))
            for _ in range(10):
                await asyncio.sleep(0)
        log.is_writable.set()

    found = [(line["method"], line["object"], line["count"]) for line in log.records()]

    assert found == [*(("DeleteJob", str(number), 1) for number in range(4)), (LOST, "", 5)]
    assert log.stream.dropped == 0
