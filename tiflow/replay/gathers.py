"""The futures of `asyncio.gather`. asyncio creates them without asking the loop, so the loop cannot choose their
class."""

import asyncio
from typing import Any


def _hash(future: Any) -> int:
    """`asyncio.wait` returns sets, whose order in a workflow must not depend on addresses. The futures of all other
    loops keep their usual hashes."""
    serials = getattr(future.get_loop(), "gather_serials", None)
    if serials is None:
        return object.__hash__(future)
    if not hasattr(future, "tiflow_serial"):
        future.tiflow_serial = next(serials)
    return int(future.tiflow_serial)


def was_canceled(future: asyncio.Future[Any]) -> bool:
    """Whether a `gather` has ended with a cancellation, which it usually stores like any other exception."""
    return future.done() and (future.cancelled() or isinstance(future.exception(), asyncio.CancelledError))


GatherFuture: Any = asyncio.tasks._GatheringFuture  # type: ignore[attr-defined]
GatherFuture.__hash__ = _hash
