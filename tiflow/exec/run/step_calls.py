"""Passes the requests of workflows from worker processes to the leader, and the replies back.

The agent does not decode requests. Each process has at most one pending request, which is resent in each new session
until it is answered. Requests are batched briefly, because a message and a commit cost more than the steps in them.

A request that a process has left without waiting for the reply (`tell`) must reach the leader before the report that
ends its task. The session therefore sends the unsent requests before any report if `has_told` is set.
"""

from collections.abc import Callable, Iterator

from tiflow.base.parts import in_parts
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.steps import REQUEST_BYTES_MAX

CALLS_PER_MESSAGE_MAX = 256
GATHER_S = 0.005  #: longest time for which a request waits for others


class StepCalls:
    """The pending requests of workflows. `on_call` is called when there is something to send."""

    def __init__(self) -> None:
        self.on_call: Callable[[], None] = lambda: None
        self._pending: dict[int, tuple[pb.StepCall, Callable[[bytes], None]]] = {}  #: by id
        self._unsent: list[int] = []
        self._last_id = 0
        self._told: set[int] = set()  #: the pending requests for which no process waits
        self._busy: set[int] = set()  #: requests in the last message whose processes have not sent a new one

    def ask(self, placement: int, index: int, request: bytes, on_reply: Callable[[bytes], None]) -> int:
        """Queue a request, and return its id for `forget`."""
        id = self._last_id = self._last_id + 1
        self._pending[id] = pb.StepCall(id=id, placement=placement, index=index, request=request), on_reply
        self._unsent.append(id)
        if len(self._unsent) == 1 or not self._busy:
            self.on_call()
        return id

    def tell(self, placement: int, index: int, request: bytes) -> None:
        """Queue a request that stays pending until it is answered, even after its task has ended."""
        id = self.ask(placement, index, request, lambda _: None)
        self._told.add(id)

    def forget(self, id: int) -> None:
        """Call this when a process has ended its task, and before its next request."""
        self._pending.pop(id, None)
        if id in self._busy:
            self._busy.remove(id)
            if self._unsent and not self._busy:
                self.on_call()

    def answer(self, answer: pb.StepAnswer) -> None:
        self._told.discard(answer.id)
        found = self._pending.pop(answer.id, None)
        if found is not None:
            found[1](answer.reply)

    def resend_all(self) -> None:
        self._unsent = list(self._pending)

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    @property
    def has_told(self) -> bool:
        """Whether a request of `tell` is among the unsent requests."""
        return not self._told.isdisjoint(self._unsent)

    @property
    def gather_s(self) -> float:
        """How long after the last message the next one is due."""
        return GATHER_S if self._busy else 0.0

    def take_messages(self) -> Iterator[pb.StepCalls]:
        calls = [self._pending[id][0] for id in self._unsent if id in self._pending]
        self._unsent, self._busy = [], {call.id for call in calls} - self._told
        parts = in_parts(calls, lambda call: len(call.request), REQUEST_BYTES_MAX, CALLS_PER_MESSAGE_MAX)
        return (pb.StepCalls(calls=part) for part in parts)
