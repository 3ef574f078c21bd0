"""Sends signals and requests to workflows, and waits for the replies."""

import math
import time

from tiflow.base import ids
from tiflow.client.connection import Connection
from tiflow.errors import Unavailable
from tiflow.python.future import ANSWER_S
from tiflow.rpc import api
from tiflow.rpc.own_task import own_task
from tiflow.spec.steps import check_signal_name, signal_token


class Message:
    """One signal or request. Raises InvalidArgument.

    Args:
        key: The idempotency key, if the sender has chosen one.
        timeout_s: How long `poll` may be repeated, counted from now.
    """

    def __init__(
        self, client: Connection, id: str, uid: int, name: str, value: object, key: str | None, timeout_s: float
    ) -> None:
        from tiflow.python.calls import encode_small  # most commands do not need it

        check_signal_name(name)
        token = ids.new_uid(client._rng) if key is None else signal_token(name, key)
        self._masters = client._masters
        self._request = api.SendSignal(id, name, encode_small(value, "value"), token, uid)
        self._timeout_s, self._deadline_s = timeout_s, time.monotonic() + timeout_s
        self._is_sent = False

    def send(self) -> None:
        self._masters.call(self._request, timeout_s=self._patience_s())
        self._is_sent = True

    def poll(self) -> bytes:
        """Send the message unless that has happened, and wait up to a second. Return the encoded reply, or b"".

        Raises the errors of `Job.ask`.
        """
        sent = self._request
        problem = f"job {sent.id} has not answered the request {sent.name} after {self._timeout_s:g} s"
        try:
            if not self._is_sent:
                self.send()
            wait_ms = math.ceil(min(1_000 * self._left_s(), api.WAIT_MS_MAX))
            request = api.WaitReply(sent.id, sent.token, sent.uid, wait_ms, own_task())
            reply = self._masters.call(request, timeout_s=self._patience_s())
        except Unavailable as error:
            if self._left_s():
                raise
            raise TimeoutError(f"{problem}: {error}") from None
        if not reply and not self._left_s():
            raise TimeoutError(problem)
        return reply

    def wait(self) -> bytes:
        """Return the encoded reply; see `poll`."""
        while True:
            reply = self.poll()
            if reply:
                return reply

    def _left_s(self) -> float:
        return max(0.0, self._deadline_s - time.monotonic())

    def _patience_s(self) -> float:
        """Return how long a request may search for a leader."""
        return min(self._masters.timeout_s, self._left_s() + 2 * ANSWER_S)
