"""The state of `event_loop` that other modules need. Most worker processes never import asyncio."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

loop: "AbstractEventLoop | None" = None  #: the event loop of a worker process, created for the first async call
