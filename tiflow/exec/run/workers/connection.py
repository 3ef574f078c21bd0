"""The socket of a worker process, which carries batches, notifications, and the requests of workflows."""

import asyncio
import contextlib
from dataclasses import dataclass

from msgspec import msgpack

from tiflow.daemon.tasks import Scope
from tiflow.exec.agent.actions import Perform, Run
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux import procs
from tiflow.exec.run.step_calls import StepCalls
from tiflow.exec.run.workers.batches import SentBatches
from tiflow.exec.run.workers.output import WorkerOutput
from tiflow.exec.sandboxes.pool import Sandbox
from tiflow.exec.worker.protocol.memory import SharedMemory
from tiflow.exec.worker.protocol.messages import ASK, LENGTH
from tiflow.spec.steps import EXIT, REQUEST_BYTES_MAX, StepRequest

_encode = msgpack.Encoder().encode
_decode_request = msgpack.Decoder(StepRequest).decode


class WorkerSocket:
    """Sends messages to a worker process without blocking."""

    def __init__(self) -> None:
        self.sock, process_end = procs.socket_to_task()
        self.sock.setblocking(False)
        self.child_fd = process_end.detach()
        self._sending = Scope("worker process")  #: sends the messages that did not fit into the socket

    def send(self, body: bytes) -> None:
        data = LENGTH.pack(len(body)) + body
        try:
            sent = self.sock.send(data)
        except BlockingIOError:
            sent = 0
        except ConnectionError:
            return  # the process has exited; the supervisor reports that
        if sent < len(data):
            self._sending.spawn(self._send_rest(data[sent:]))

    async def _send_rest(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # as above
            await asyncio.get_running_loop().sock_sendall(self.sock, data)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self.sock)
        self._sending.cancel()
        self.sock.close()


@dataclass
class WorkflowRequests:
    """Passes the requests of the workflow in a worker process to the leader, and the replies back."""

    _context: ExecutorContext
    _step_calls: StepCalls
    _perform: Perform
    _sandbox: Sandbox
    _memory: SharedMemory
    _batches: SentBatches
    _output: WorkerOutput
    _socket: WorkerSocket

    def __post_init__(self) -> None:
        self.received = bytearray()  #: the beginning of a request
        self._call_id = 0  #: id of the last request
        self._held_reply = b""  #: for a workflow that has yielded, until it has a slot again

    def forget(self) -> None:
        """Drop the unanswered request of a workflow whose attempt has ended."""
        if self._call_id:
            self._step_calls.forget(self._call_id)
        self.received.clear()

    def pass_on_told(self) -> None:
        """Queue the request that a workflow has left in the shared memory; see `running.WorkflowHost.tell`."""
        request, run = self._memory.take_request(), self._batches.run
        if request and run is not None and run.assignment.spec.is_workflow_or_step:
            self._step_calls.tell(run.assignment.fence, run.start, request, self._log_steps(run, request))

    def announce_step(self) -> None:
        """Tell the leader about a step that has been running in this process for a while."""
        step, run = self._memory.take_lasting_step(), self._batches.run
        if step is not None and run is not None and run.assignment.spec.is_workflow:
            request = _encode(StepRequest(is_told=True, running=step))
            self._step_calls.tell(run.assignment.fence, run.start, request)

    def receive(self, data: bytes) -> bool:
        """Collect bytes of a request, and pass it on once it is complete. Return whether a notification came, too."""
        is_notified = not self.received and data[:1] != ASK
        if is_notified:
            data = data[data.index(ASK) :]
        self.received += data
        start = len(ASK) + LENGTH.size
        if len(self.received) < start:
            return is_notified
        (size,) = LENGTH.unpack_from(self.received, len(ASK))
        run, position = self._batches.run, self._batches.position()
        if run and position and size <= REQUEST_BYTES_MAX and run.assignment.spec.is_workflow_or_step:
            if len(self.received) < start + size:
                return is_notified
            request, index = bytes(self.received[start : start + size]), position[1]
            if run.start <= index < run.stop:  # a task may have overwritten it
                self._ask(run, index, request)
        has_more = bool(len(self.received) != start + size)
        self.received.clear()
        return is_notified or has_more

    def _ask(self, run: Run, index: int, request: bytes) -> None:
        fence, may_yield = run.assignment.fence, self._memory.may_yield
        if not may_yield:  # the request may suspend the workflow, whose last report is shown while it waits
            self._context.progress.read(self._sandbox, {fence: run.assignment})
        log_ends = self._log_steps(run, request)
        self._call_id = self._step_calls.ask(fence, index, request, self._on_reply, self._call_id, log_ends)
        if may_yield and (actions := self._context.agent.yield_slot(run.slot, run.number, procs.now())):
            self._perform(actions)

    def _on_reply(self, reply: bytes) -> None:
        if self._batches.run is None or self._context.agent.answered(self._batches.run.slot, procs.now()):
            self._socket.send(reply)
        else:
            self._held_reply = reply
            self._perform(())  # the wait has a time limit

    def resume(self, *, must_exit: bool) -> None:
        """Send the held reply to a workflow that has a slot again or, with `must_exit`, tell it to leave."""
        reply, self._held_reply = self._held_reply, b""
        self._socket.send(_encode(EXIT) if must_exit else reply)

    def _log_steps(self, run: Run, request: bytes) -> bytes:
        """Log the pending output of a workflow that has sent a request to the leader. If the request reports a failed
        step, return the encoded end of the log to send along; otherwise return b"".

        A step that fails in the process of its workflow has written to the workflow's log, and the workflow's attempt
        may end without a report of a failure."""
        self._output.pipes.drain()
        if self._context.task_logs.feed is not None:
            self._context.task_logs.feed.steps_ended(run.assignment, request)
        if self._output.logged is None:
            return b""
        with contextlib.suppress(ValueError, RecursionError):  # the leader rejects an invalid request
            steps = _decode_request(request)
            has_failed = any(one.run_us and one.outcome.error for one in steps.finished)
            if has_failed or any(one.failure for one in steps.calls):
                return _encode(self._context.task_logs.end_of(run.assignment, run.start))
        return b""
