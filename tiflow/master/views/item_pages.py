"""Shows the items of tasks whose list is not in the log."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import Raw
from msgspec.structs import replace

from tiflow.daemon.offload import offload
from tiflow.errors import TiflowError
from tiflow.master.views.values import TaskValues
from tiflow.spec.data.blobs import PART_BYTES, Key
from tiflow.spec.data.items import decode_page
from tiflow.spec.model import Attachment
from tiflow.views.records import TaskInfo

READ_S_MAX = 1.0  #: for all pages of a request
WHOLE_S_MAX = 3.0  #: for the one page of a request for whole items
CACHED = 2


class Pages:
    """Reads the items of maps from blobs, for display. It skips blobs that are too large for one `read`."""

    def __init__(self, read: Callable[[Key], Awaitable[bytes]]) -> None:
        self._read = read
        self._cache: dict[tuple[Key, int], list[Raw]] = {}

    async def with_items(self, project: str, values: TaskValues, tasks: Sequence[TaskInfo]) -> list[TaskInfo]:
        """Add the items to the tasks of one job, as far as they can be read in time."""
        pages = [one for one in values.arguments.attachments if one.role == "items"]
        found: dict[int, Raw] = {}  #: by position in `tasks`
        page, items = None, list[Raw]()
        with suppress(TimeoutError, TiflowError, ValueError):
            async with asyncio.timeout(READ_S_MAX):
                for at, task in enumerate(tasks if pages else ()):
                    if page is None or not page.start <= task.index < page.stop:
                        page = next((one for one in pages if one.start <= task.index < one.stop), None)
                        items = await self._items(project, page) if page else []
                    if page and items:
                        found[at] = items[task.index - page.start]

        def described() -> list[TaskInfo]:
            shown = list(tasks)
            for at, item in found.items():
                shown[at] = replace(shown[at], item=values.shown(item))
            return shown

        return await offload(described) if found else list(tasks)

    async def whole_items(self, project: str, values: TaskValues, indexes: Sequence[int]) -> dict[int, Any]:
        """See `ListItems`. Of a list in blobs, this reads only the page with the first index."""
        for page in values.arguments.attachments:
            if page.role == "items" and page.start <= indexes[0] < page.stop:
                with suppress(TimeoutError, TiflowError, ValueError):
                    async with asyncio.timeout(WHOLE_S_MAX):
                        items = await self._items(project, page)
                    found = ((at, items[at - page.start]) for at in indexes if 0 <= at - page.start < len(items))
                    return await offload(partial(values.whole, found))
        return await offload(lambda: values.whole(values.encoded(indexes)))

    async def _items(self, project: str, page: Attachment) -> list[Raw]:
        key, count = Key(project, page.blob), page.stop - page.start
        if page.blob.size_bytes > PART_BYTES:
            return []
        items = self._cache.get((key, count))
        if items is None:
            data = await self._read(key)
            items = self._cache[key, count] = await offload(lambda: decode_page(data, count))
            if len(self._cache) > CACHED:
                del self._cache[next(iter(self._cache))]
        return items
