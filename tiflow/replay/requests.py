"""Requests: signals whose senders wait for a reply. Only the future differs, so the step is an ordinary SIGNAL."""

from typing import Any, Never

from tiflow.errors import FailedPrecondition
from tiflow.python import calls
from tiflow.replay.futures import SignalFuture, Waiter, refuse_as_value
from tiflow.spec.steps import REPLY

_STAYS_IN_WORKFLOW = (
    "a request cannot leave its workflow, because only the workflow can reply; pass request.value, and call "
    "request.reply with the result"
)


class ReceivedRequest:
    """A message from `Job.ask`, as a workflow receives it from `tiflow.request`.

    Attributes:
        name: The name of the request.
        value: The value that the sender has passed.
    """

    def __init__(self, waiter: Waiter, number: int, name: str, value: Any) -> None:
        self.name, self.value = name, value
        self._waiter, self._number = waiter, number
        self._is_answered = False

    def reply(self, value: object = None) -> None:
        """Answer the request. This is a step, and `Job.ask` returns the value once the step is recorded.

        Args:
            value: Any picklable value of up to 64 KiB.

        Raises:
            InvalidArgument: The value is too large or cannot be pickled. The request is still unanswered.
            FailedPrecondition: The workflow has already answered this request.
        """
        if self._is_answered:
            raise FailedPrecondition(f"request {self.name} already has a reply; answer each request only once")
        self._waiter.send(REPLY, self.name, calls.encode_small(value, "value"), self._number)
        self._is_answered = True

    def __bool__(self) -> bool:
        return refuse_as_value(self, "write `.value` for what its sender has passed")

    def __reduce__(self) -> Never:
        raise TypeError(_STAYS_IN_WORKFLOW)

    def __repr__(self) -> str:
        return f"<request {self.name}>"


class RequestFuture(SignalFuture):
    """What `tiflow.request` returns."""

    def _load(self) -> tuple[Any, BaseException | None]:
        value, error = super()._load()
        return ReceivedRequest(self._waiter, self.number, self.name, value), error

    def step_number(self) -> Never:
        raise TypeError(_STAYS_IN_WORKFLOW)

    def __repr__(self) -> str:
        return f"<request {self.name}>"
