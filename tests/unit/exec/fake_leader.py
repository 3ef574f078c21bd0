"""A minimal leader for tests of executors: it registers them, grants leases, sends assignments, acknowledges events.

Tests change its behavior by its attributes, and wait for the messages that it receives."""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Any

import grpc
import grpc.aio
from msgspec import msgpack

from tiflow.exec.agent.report_queue import PendingReport
from tiflow.exec.ends import KINDS
from tiflow.python import calls
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import SessionsServicer, add_SessionsServicer_to_server
from tiflow.spec.causes import Cause
from tiflow.spec.model import Command, Python, TaskSpec, Work

_KINDS: dict[int, str] = {**KINDS, Cause.STARTED: "started", Cause.GIVEN_BACK: "released"}


def kind_of(report: pb.TaskEvent | PendingReport) -> str:
    """Return the word for the cause of a report, such as "failed"."""
    return _KINDS[report.cause]


class FakeLeader(SessionsServicer):
    def __init__(self, *, term: int = 1, ttl_ms: int = 600_000, keepalive_ms: int = 50) -> None:
        self.term, self.ttl_ms, self.keepalive_ms = term, ttl_ms, keepalive_ms
        self.address = ""
        self.hellos: list[pb.Hello] = []
        self.events: list[pb.TaskEvent] = []
        self.event_seqs: dict[int, bytes] = {}
        self.death_reports: list[pb.Hello] = []  #: reports that an agent has died
        self.late_events: list[pb.TaskEvent] = []  #: events that came with these reports
        self.unhealthy = self.stuck = ""
        self.kept: list[list[int]] = []
        self.step_calls: list[pb.StepCall] = []  #: each gets an empty reply
        self.goodbyes = 0
        self.drainings: list[list[int]] = []  #: `Draining.awaited` of each message
        self.granting = True
        self.stretch_ms = 0
        self.beats: list[pb.Heartbeat] = []
        self.acking = True
        self.incarnation = 100
        self.redirect: str | None = None
        self.refuse: pb.Refused | None = None
        self.refuse_reports: pb.Refused | None = None  #: answer to reports that an agent has died
        self.unknown: list[int] = []
        self._send_queue: asyncio.Queue[pb.LeaderMessage] = asyncio.Queue()
        self._changed = asyncio.Event()  #: set and replaced after each change
        self._server: Any = None
        self.connected = 0

    async def start(self, address: str = "127.0.0.1:0") -> "FakeLeader":
        self._server = grpc.aio.server()
        add_SessionsServicer_to_server(self, self._server)
        self.address = f"127.0.0.1:{self._server.add_insecure_port(address)}"
        await self._server.start()
        return self

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop(grace=None)
            self._server = None  # its finalizer needs the running event loop

    async def Session(self, requests: Any, context: Any) -> None:
        hello = (await context.read()).hello
        if hello.gone:
            self.death_reports.append(hello)
        else:
            self.hellos.append(hello)
        self._notify()
        if self.redirect is not None:
            await context.write(pb.LeaderMessage(redirect=pb.Redirect(leader=self.redirect)))
            return
        if self.refuse is not None:
            await context.write(pb.LeaderMessage(refused=self.refuse))
            return
        if hello.gone and self.refuse_reports is not None:
            await context.write(pb.LeaderMessage(refused=self.refuse_reports))
            return
        if hello.gone:
            while (message := await context.read()).WhichOneof("body") != "goodbye":
                self.late_events += message.events.events
            self._notify()
            await context.write(pb.LeaderMessage(expired=pb.Expired()))
            return
        if hello.incarnation == 0:
            self.incarnation += 1
            self.event_seqs.clear()  # a new incarnation counts from 1
        welcome = pb.Welcome(
            cluster_id="c1",
            histories=[pb.History(id="c1")],
            incarnation=hello.incarnation or self.incarnation,
            term=self.term,
            ttl_ms=self.ttl_ms,
            keepalive_ms=self.keepalive_ms,
            masters=[self.address],
            unknown=self.unknown,
        )
        await context.write(pb.LeaderMessage(welcome=welcome))
        self.connected += 1
        self._notify()
        writer = asyncio.create_task(self._write(context))
        try:
            while (message := await context.read()) is not grpc.aio.EOF:
                self._handle(message)
        finally:
            self.connected -= 1
            self._notify()
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)

    async def _write(self, context: Any) -> None:
        while True:
            await context.write(await self._send_queue.get())

    def _handle(self, message: pb.ExecutorMessage) -> None:
        for call in message.step_calls:
            self.step_calls.append(call)
            self.send(step_answer=pb.StepAnswer(id=call.id, reply=msgpack.encode({})))
        match message.WhichOneof("body"):
            case "heartbeat":
                self.unhealthy, self.stuck = message.heartbeat.unhealthy, message.heartbeat.stuck
                self.beats.append(message.heartbeat)
                if self.granting:
                    self.send(
                        lease_grant=pb.LeaseGrant(
                            seq=message.heartbeat.seq, term=self.term, stretch_ms=self.stretch_ms
                        )
                    )
            case "events":
                events, data = message.events, message.events.SerializeToString()
                if events.seq not in self.event_seqs:
                    self.events += events.events
                # a batch that is sent again must be unchanged
                assert self.event_seqs.setdefault(events.seq, data) == data
                if self.acking:
                    self.send(events_ack=pb.EventsAck(seq=events.seq))
            case "kept":
                self.kept.append(list(message.kept.job_uids))
            case "draining":
                self.drainings.append(list(message.draining.awaited))
            case "goodbye":
                self.goodbyes += 1
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def send(self, **body: Any) -> None:
        self._send_queue.put_nowait(pb.LeaderMessage(**body))

    def assign(self, *assignments: pb.Assignment) -> None:
        self.send(assignments=pb.Assignments(term=self.term, assignments=assignments))

    def revoke(self, *fences: int) -> None:
        self.send(revoke=pb.Revoke(term=self.term, fences=fences))

    async def until(self, condition: Callable[[], Any], timeout_s: float = 30.0) -> None:
        """Wait until the condition is true. It is checked after each message from an executor."""
        try:
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._changed.wait()
        except TimeoutError:
            raise AssertionError(f"not within {timeout_s} s; events: {[str(e) for e in self.events[-5:]]}") from None

    def ends(self, fence: int | None = None) -> dict[tuple[int, int], pb.TaskEvent]:
        """Return (fence, index) → the event that ended the task. Assert that each task ended once."""
        ends: dict[tuple[int, int], pb.TaskEvent] = {}
        for event in self.events:
            if event.cause != Cause.STARTED and fence in (None, event.fence):
                for index in range(event.start, event.stop):
                    assert (event.fence, index) not in ends, f"{event.fence}/{index} ended twice"
                    ends[event.fence, index] = event
        return ends

    def started(self, fence: int, index: int = 0) -> bool:
        return any(e.cause == Cause.STARTED and e.fence == fence and e.start <= index < e.stop for e in self.events)

    def results(self, fence: int) -> dict[int, Any]:
        """Return index → value of the result, or [size, sha256] of a large one."""
        results = {}
        for event in self.events:
            if event.fence == fence and event.cause == Cause.SUCCEEDED:
                for offset, element in enumerate(msgpack.decode(event.results)):
                    value = calls.decode(element) if isinstance(element, bytes) else element
                    results[event.start + offset] = value
        return results


def assignment(fence: int, work: Work, start: int, stop: int, **fields: Any) -> pb.Assignment:
    """Return an assignment from a batch. `fields`: fields of its task spec, or of the assignment itself."""
    task_fields = {
        name: fields.pop(name) for name in list(fields) if name in TaskSpec.__struct_fields__ and name != "items"
    }
    spec = TaskSpec(**{"work": work, "count": max(2, stop), "grace_ms": 0, **task_fields})
    defaults = {"job_id": "j", "job_uid": fence, "attempt": 1}
    return pb.Assignment(fence=fence, start=start, stop=stop, spec=msgpack.encode(spec), **defaults | fields)


def python(fence: int, function: str, stop: int = 1, *, start: int = 0, path: Any = (), **fields: Any) -> Any:
    return assignment(fence, Python(function, tuple(map(str, path))), start, stop, **fields)


def command(fence: int, *argv: str, stop: int = 1, env: Any = None, **fields: Any) -> Any:
    return assignment(fence, Command(argv), 0, stop, env=env or {}, **fields)


async def eventually(condition: Callable[[], Any], timeout_s: float = 30.0) -> float:
    """Poll until the condition is true. Return how long that took, in seconds."""
    started = time.monotonic()
    while not condition():
        assert time.monotonic() - started < timeout_s, f"not within {timeout_s} s"
        await asyncio.sleep(0.005)
    return time.monotonic() - started


def reported_tasks(batches: Iterable[pb.Events]) -> set[tuple[int, int]]:
    """Return (fence, index) of all tasks that have events in the batches."""
    return {(e.fence, i) for batch in batches for e in batch.events for i in range(e.start, e.stop)}
