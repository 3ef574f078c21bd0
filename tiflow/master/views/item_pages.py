"""Shows the items of tasks whose list is not in the log."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from msgspec import Raw
from msgspec.structs import replace

from tiflow.daemon.offload import offload
from tiflow.errors import TiflowError
from tiflow.master.views.values import shown_item
from tiflow.sched.state.model import Job
from tiflow.spec.data.blobs import PART_BYTES, Key
from tiflow.spec.data.items import decode_page
from tiflow.spec.model import Attachment
from tiflow.views.records import TaskInfo

READ_S_MAX = 1.0  #: for all pages of a request
CACHED = 2


class Pages:
    """`read` returns the first part of a blob. Larger pages are not shown."""

    def __init__(self, read: Callable[[Key], Awaitable[bytes]]) -> None:
        self._read = read
        self._cache: dict[tuple[Key, int], list[Raw]] = {}

    async def with_items(self, job: Job, tasks: Sequence[TaskInfo]) -> list[TaskInfo]:
        """Add the items to tasks, as far as they can be read in time."""
        pages = {group.name: group for group in job.spec.groups if group.has_pages}
        found: dict[int, Raw] = {}  #: by position in `tasks`
        page, group, items = None, "", list[Raw]()
        with suppress(TimeoutError, TiflowError, ValueError):
            async with asyncio.timeout(READ_S_MAX):
                for at, task in enumerate(tasks):
                    if task.group not in pages or task.item:
                        continue
                    if page is None or task.group != group or not page.start <= task.index < page.stop:
                        page, group = _page_of(pages[task.group].attachments, task.index), task.group
                        items = await self._items(job.spec.project, page) if page else []
                    if page and items:
                        found[at] = items[task.index - page.start]

        def described() -> list[TaskInfo]:
            shown = list(tasks)
            for at, item in found.items():
                shown[at] = replace(shown[at], item=shown_item(job.spec, pages[shown[at].group], item))
            return shown

        return await offload(described) if found else list(tasks)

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


def _page_of(attachments: Sequence[Attachment], index: int) -> Attachment | None:
    return next((one for one in attachments if one.start <= index < one.stop and one.role == "items"), None)
