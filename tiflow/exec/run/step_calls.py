"""Passes the requests of workflows from worker processes to the leader, and the replies back.

Each process has at most one pending request, which is resent in each new session until it is answered.
Requests are batched briefly, because a message and a commit cost more than the steps in them.

A request that a process has left without waiting for the reply (`tell`) must reach the leader before the report that
ends its task. The session therefore never sends a report while a request is unsent.
"""

from collections.abc import Callable

from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.steps import REQUEST_BYTES_MAX

CALLS_PER_MESSAGE_MAX = 256
GATHER_S = 0.005  #: longest time for which a request waits for others


class StepCalls:
    """The pending requests of workflows. `on_call` is called when there is something to send.

    Attributes:
        unsent: The requests that the session has yet to send, by id.
        expected: The ids of the requests in the last message whose processes have not sent a new one. While there
            are any, the next message waits for up to GATHER_S.
    """

    def __init__(self) -> None:
        self.on_call: Callable[[], None] = lambda: None
        self.unsent: dict[int, pb.StepCall] = {}
        self.expected: set[int] = set()
        self._pending: dict[int, tuple[pb.StepCall, Callable[[bytes], None] | None]] = {}  #: by id
        self._last_id = 0

    def ask(
        self,
        fence: int,
        index: int,
        request: bytes,
        on_reply: Callable[[bytes], None],
        last: int = 0,
        log_ends: bytes = b"",
    ) -> int:
        """Queue a request, and return its id for `forget`. `last` is the id of the process's previous request."""
        self._pending.pop(last, None)
        self.unsent.pop(last, None)
        self.expected.discard(last)
        id = self._queue(fence, index, request, on_reply, log_ends)
        if len(self.unsent) == 1 or not self.expected:
            self.on_call()
        return id

    def tell(self, fence: int, index: int, request: bytes, log_ends: bytes = b"") -> None:
        """Queue a request that stays pending until it is answered, even after its task has ended. The caller must
        let the session know, after it has queued the reports that belong in the same message."""
        self._queue(fence, index, request, None, log_ends)

    def _queue(
        self, fence: int, index: int, request: bytes, on_reply: Callable[[bytes], None] | None, log_ends: bytes
    ) -> int:
        id = self._last_id = self._last_id + 1
        call = self.unsent[id] = pb.StepCall(id=id, fence=fence, index=index, request=request, log_ends=log_ends)
        self._pending[id] = call, on_reply
        return id

    def forget(self, id: int) -> None:
        """Drop an ended task's request to the leader. The report of that end wakes the session, so this need not."""
        self._pending.pop(id, None)
        self.unsent.pop(id, None)
        self.expected.discard(id)

    def answer(self, answer: pb.StepAnswer) -> None:
        _, on_reply = self._pending.pop(answer.id, (None, None))
        self.unsent.pop(answer.id, None)
        if on_reply is not None:
            on_reply(answer.reply)

    def resend_all(self) -> None:
        self.unsent = {id: call for id, (call, _) in self._pending.items()}

    def take_messages(self) -> list[pb.ExecutorMessage]:
        """Return the messages with all unsent requests."""
        unsent, self.unsent = self.unsent, {}
        self.expected = set()
        messages, size_bytes = [pb.ExecutorMessage()], 0
        for id, call in unsent.items():
            if self._pending[id][1] is not None:
                self.expected.add(id)
            more_bytes = len(call.request) + len(call.log_ends)
            is_full = len(messages[-1].step_calls) == CALLS_PER_MESSAGE_MAX
            if is_full or (size_bytes and size_bytes + more_bytes > REQUEST_BYTES_MAX):
                messages.append(pb.ExecutorMessage())
                size_bytes = 0
            messages[-1].step_calls.append(call)
            size_bytes += more_bytes
        return messages
