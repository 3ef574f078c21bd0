"""Reads the items of tasks from their pages, which the masters have not validated.

Worker processes read their own items, and the agent reads the items of commands."""

from functools import lru_cache

from msgspec import Raw

from tiflow.spec.data.items import decode_page
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import TaskSpec

CACHED = 2


class MemoryPages:
    def __init__(self) -> None:
        self._spec: TaskSpec | None = None
        self._start = 0
        self._items: list[Raw] = []

    def item(self, spec: TaskSpec, blob_dir: str, index: int) -> Raw | None:
        """Return the item of a task; None if its spec has no pages. Raises CannotRun, OSError."""
        if spec is not self._spec or not (0 <= index - self._start < len(self._items) or not self._items):
            page = next(
                (one for one in spec.attachments if one.role == "items" and one.is_for(index, index + 1)), None
            )
            self._items = _read(f"{blob_dir}/{page.blob.sha256}", page.stop - page.start) if page else []
            self._spec, self._start = spec, page.start if page else 0
        return self._items[index - self._start] if self._items else None


@lru_cache(CACHED)
def _read(path: str, count: int) -> list[Raw]:
    with open(path, "rb") as file:
        try:
            return decode_page(file.read(), count)
        except ValueError as error:
            raise CannotRun(f"the items of this task are damaged: {error}") from None
