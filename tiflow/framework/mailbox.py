"""Messages between members: ordered, delivered at least once, with bounded queues.

The sender numbers its messages to each receiver, and sends them again until the receiver acknowledges them. The
receiver remembers the number of the last message that it handled from each sender, and skips duplicates. A new
attempt of the receiver does not have these numbers, so it may handle some messages again.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec import Struct, msgpack

from tiflow.errors import FailedPrecondition, NotFound
from tiflow.framework.port import ENVELOPE_BYTES_MAX, MESSAGE_BYTES_MAX, Envelope

QUEUE_MESSAGES_MAX = 1_000  #: unacknowledged messages to one receiver; at this limit, `Outbox.put` waits
QUEUE_BYTES_MAX = 8 << 20  #: total size of these messages; at this limit, `Outbox.put` waits
ENVELOPE_MESSAGES_MAX = 64

_encode = msgpack.Encoder().encode


def encode_message(message: Any) -> bytes:
    """Encode a message. Raises ValueError if it cannot be encoded or is too large."""
    try:
        data = _encode(message)
    except (TypeError, OverflowError, ValueError, RecursionError) as error:
        raise ValueError(
            f"message of type {type(message).__name__} cannot be encoded ({error}); use None, bool, int, float, str,"
            " bytes, lists and dicts"
        ) from None
    if len(data) > MESSAGE_BYTES_MAX:
        raise ValueError(
            f"message: must have at most {MESSAGE_BYTES_MAX} bytes, got {len(data)}; put the data into a checkpoint"
        )
    return data


class Outbox:
    """The queue of messages to one receiver.

    `deliver` sends an envelope and returns when it is acknowledged, however long that takes. It raises NotFound if
    the receiver has ended; then all queued and later messages are dropped.
    """

    def __init__(self, sender: str, attempt: int, to: str, deliver: Callable[[Envelope], Awaitable[None]]) -> None:
        self._sender = sender
        self._attempt = attempt
        self._to = to
        self._deliver = deliver
        self._queue: deque[bytes] = deque()
        self._bytes = 0
        self._first = 1  #: number of the first message in the queue
        self._changed = asyncio.Condition()
        self.ended = False  #: whether the receiver has ended

    async def put(self, data: bytes) -> None:
        """Queue a message. Wait while the queue is full."""
        async with self._changed:
            await self._changed.wait_for(lambda: self.ended or self._has_room(len(data)))
            if not self.ended:
                self._queue.append(data)
                self._bytes += len(data)
                self._changed.notify_all()

    async def flush(self) -> None:
        """Wait until the queue is empty."""
        async with self._changed:
            await self._changed.wait_for(lambda: not self._queue)

    async def run(self) -> None:
        """Send the queued messages until the receiver has ended."""
        while True:
            async with self._changed:
                await self._changed.wait_for(lambda: bool(self._queue))
                batch = self._batch()
            try:
                await self._deliver(Envelope(self._sender, self._attempt, self._to, self._first, batch))
            except NotFound:
                await self.end()
                return
            async with self._changed:
                for data in batch:
                    self._queue.popleft()
                    self._bytes -= len(data)
                self._first += len(batch)
                self._changed.notify_all()

    async def end(self) -> None:
        """Drop all queued and later messages, because the receiver has ended."""
        async with self._changed:
            self.ended = True
            self._queue.clear()
            self._changed.notify_all()

    def _has_room(self, size: int) -> bool:
        if not self._queue:
            return True
        return len(self._queue) < QUEUE_MESSAGES_MAX and self._bytes + size <= QUEUE_BYTES_MAX

    def _batch(self) -> tuple[bytes, ...]:
        batch: list[bytes] = []
        size = 0
        for data in self._queue:
            size += len(data)
            if batch and (size > ENVELOPE_BYTES_MAX or len(batch) == ENVELOPE_MESSAGES_MAX):
                break
            batch.append(data)
        return tuple(batch)


class _Sender(Struct):
    """The state that the receiver keeps for each sender."""

    lock: asyncio.Lock
    attempt: int = 0  #: newest attempt of the sender
    done: int = 0  #: number of the last message that was handled


class Inbox:
    """Passes received messages to `handle(sender, message)`. Each sender's messages are handled one at a time."""

    def __init__(self, handle: Callable[[str, Any], Awaitable[None]]) -> None:
        self._handle = handle
        self._senders: dict[str, _Sender] = {}

    def forget(self, sender: str) -> None:
        """Forget a sender, because its name may be reused by a new member."""
        self._senders.pop(sender, None)

    async def receive(self, envelope: Envelope) -> None:
        """Handle all messages of an envelope, except duplicates.

        Raises:
            FailedPrecondition: A later attempt of the sender has already sent messages.
        """
        sender = self._senders.setdefault(envelope.sender, _Sender(asyncio.Lock()))
        async with sender.lock:
            if envelope.attempt < sender.attempt:
                member = f"worker {envelope.sender}" if envelope.sender else "job master"
                raise FailedPrecondition(
                    f"attempt {envelope.attempt} of the {member} has been replaced by attempt {sender.attempt}"
                )
            if envelope.attempt > sender.attempt:
                sender.attempt, sender.done = envelope.attempt, 0
            for number, data in enumerate(envelope.messages, start=envelope.first):
                if number > sender.done:
                    await self._handle(envelope.sender, msgpack.decode(data))
                    sender.done = number
