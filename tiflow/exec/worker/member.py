"""The process of a job master or a worker. It communicates only with its agent, over an inherited socket."""

import asyncio
import contextlib
import os
import signal
import socket
import sys

from tiflow.daemon.tasks import Scope
from tiflow.exec import MEMBER_FD_VARIABLE
from tiflow.exec.data.results import NO_ROOM_PAUSE_S, ResultTooLarge, is_out_of_room
from tiflow.exec.worker import member_log, member_protocol
from tiflow.exec.worker.member_log import MemberLog
from tiflow.exec.worker.member_protocol import Link
from tiflow.framework.port import Envelope, Handler, Report, Request, Response, WorkerRow
from tiflow.framework.runtime import Outcome, Runtime
from tiflow.framework.types import find_member
from tiflow.spec.model import MASTER_GROUP, GroupSpec


class _AgentPort:
    """An implementation of `tiflow.framework.port.Port` that forwards all calls to the agent."""

    def __init__(self, agent: Link) -> None:
        self._agent = agent

    async def start_worker(self, worker: GroupSpec, number: int) -> None:
        await self._agent.ask(member_protocol.StartWorker(worker, number))

    async def stop_worker(self, name: str, number: int, *, remove: bool) -> None:
        await self._agent.ask(member_protocol.StopWorker(name, number, remove))

    async def deliver(self, envelope: Envelope) -> None:
        await self._agent.ask(member_protocol.Deliver(envelope))

    async def request(self, to: str, request: Request) -> Response:
        response: Response = await self._agent.ask(member_protocol.Call(to, request), Response)
        return response

    async def get(self, key: str) -> bytes | None:
        value: bytes | None = await self._agent.ask(member_protocol.Get(key), bytes)
        return value

    async def put(self, key: str, value: bytes | None) -> None:
        await self._agent.ask(member_protocol.Put(key, value))

    async def keys(self, prefix: str) -> list[str]:
        return await self._agent.ask(member_protocol.Keys(prefix), list[str]) or []

    def report(self, report: Report) -> None:
        self._agent.tell(member_protocol.Reported(report))

    def stuck(self, reason: str) -> None:
        self._agent.tell(member_protocol.Stuck(reason))


class _Process:
    def __init__(self) -> None:
        self._begun: asyncio.Future[member_protocol.Begin] = asyncio.get_running_loop().create_future()
        self._handler: Handler | None = None
        self._has_handler = asyncio.Event()
        self._early: list[member_protocol.Note] = []  #: notes that arrived before there was a handler
        self._first_rows: list[WorkerRow] = []  #: the workers of a job master at its start
        self._has_ended = False
        self._is_stopped = False
        self._tasks = Scope("member")

    async def run(self, sock: socket.socket) -> None:
        self._agent = await Link.open(sock, self._answer, self._handle_note)
        running = self._tasks.spawn(self._agent.run())
        running.add_done_callback(self._on_disconnect)
        begin = await self._begun
        sys.path[:0] = map(os.path.abspath, begin.about.path)
        outcome = await self._run_member(begin)
        self._agent.tell(await self._end_message(begin, outcome))
        self._has_ended = True
        await self._agent.drain()

    def _on_disconnect(self, _: object) -> None:
        """Exit if the agent is gone: the guardian would kill this process anyway."""
        if not self._has_ended:
            os._exit(1)

    async def _run_member(self, begin: member_protocol.Begin) -> Outcome:
        about = begin.about
        log = MemberLog(job=about.job_id, task=about.name or "master", attempt=about.attempt)
        try:
            member = find_member(about.type, about.kind, begin.entry)
            self._beat(float(member.heartbeat_timeout_s or 0))
        except Exception as error:
            log.exception("member_load_failed", type=about.type)
            return Outcome(error=str(error), final=True)
        member_log.configure_if_used()
        return await Runtime(member, about, self._first_rows, self._connect, log).run_attempt()

    def _beat(self, timeout_s: float) -> None:
        self._agent.tell(member_protocol.Heartbeat(timeout_s))
        asyncio.get_running_loop().call_later(member_protocol.HEARTBEAT_S, self._beat, timeout_s)

    def _connect(self, handler: Handler) -> _AgentPort:
        self._handler = handler
        self._has_handler.set()
        early, self._early = self._early, []
        for note in early:
            self._handle_note(note)
        return _AgentPort(self._agent)

    def _handle_note(self, note: member_protocol.Note) -> None:
        if isinstance(note, member_protocol.Begin):
            self._begun.set_result(note)
        elif isinstance(note, member_protocol.Rows) and not self._begun.done():
            self._first_rows += note.rows
        elif self._handler is None:
            self._early.append(note)
        elif isinstance(note, member_protocol.Rows):
            self._handler.on_rows(note.rows, note.removed)
        elif isinstance(note, member_protocol.Stop):
            self._is_stopped = True
            self._handler.on_stop(note.reason)

    async def _answer(self, what: member_protocol.Question) -> member_protocol.Answer:
        await self._has_handler.wait()  # waiting is faster than a refusal and a retry
        assert self._handler is not None
        if isinstance(what, member_protocol.Deliver):
            await self._handler.on_envelope(what.envelope)
            return None
        if isinstance(what, member_protocol.Call):
            return await self._handler.on_request(what.request)
        raise AssertionError(f"agents do not send {type(what).__name__}")

    async def _end_message(self, begin: member_protocol.Begin, outcome: Outcome) -> member_protocol.End:
        """Return the final message.

        A job master's result waits for disk space, because its job must not run again."""
        if outcome.result is None:
            return member_protocol.End(error=outcome.error, final=outcome.final, stopped=outcome.stopped)
        task = begin.about.job_uid, begin.group, begin.index, begin.about.attempt
        is_durable, has_waited = begin.group == MASTER_GROUP, False
        while True:
            try:
                result = begin.result_writer.write(*task, outcome.result, is_durable=is_durable)
                return member_protocol.End(result=result)
            except ResultTooLarge as error:
                return member_protocol.End(error=str(error), final=True)
            except OSError as error:
                if self._is_stopped or not (is_durable and is_out_of_room(error)):
                    return member_protocol.End(error=f"OSError: {error}")
                if not has_waited:
                    self._agent.tell(member_protocol.NoRoom())
                    print(f"tiflow: waiting for room: {error}", file=sys.stderr, flush=True)
                has_waited = True
            await asyncio.sleep(NO_ROOM_PAUSE_S)


async def _run(sock: socket.socket) -> None:
    await _Process().run(sock)


def main() -> None:
    """Run the process of a member."""
    sock = socket.socket(fileno=int(os.environ.pop(MEMBER_FD_VARIABLE)))
    sock.set_inheritable(False)
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        # the agent stops a member with a message, not a signal. Use a handler, because children would inherit SIG_IGN
        signal.signal(signum, lambda signum, frame: None)
    member_log.prepare()

    asyncio.run(_run(sock))
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(0)  # remaining threads must not delay the exit


if __name__ == "__main__":
    main()
