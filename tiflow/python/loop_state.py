"""The state of `event_loop` that other modules need. Most worker processes never import asyncio."""

from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

loop: "AbstractEventLoop | None" = None  #: created for the first async call
#: whether this code works for the whole worker process, and not for one call: `setup`, imports, an initializer, and
#: the asyncio tasks that they start, directly or not
is_background: ContextVar[bool] = ContextVar("is_background", default=False)
