"""Handlers for tasks and their attempts."""

from msgspec import Struct

from tiflow.errors import NotFound
from tiflow.rpc.api.attempts import GetAttempts, ListExecutorTasks
from tiflow.rpc.api.request import Count
from tiflow.views.attempts import PlacedTask, TaskAttempts
from tiflow.web.route import RouteRequest


class PlacedTasks(Struct, frozen=True):
    tasks: tuple[PlacedTask, ...]
    next_page_token: str


async def get_task(call: RouteRequest) -> TaskAttempts:
    index = call.path["index"]
    if not (index.isascii() and index.isdigit() and len(index) <= 15):
        raise NotFound(f"task {index[:40]} not found; tasks are numbered from 0")
    return await call.ask(GetAttempts(call.path["id"], int(index)))


async def list_placed(call: RouteRequest) -> PlacedTasks:
    start = call.position(tuple[Count, Count], (0, 0))
    tasks = await call.ask(ListExecutorTasks(call.path["name"], start, call.query.size))
    is_full = len(tasks) == call.query.size
    return PlacedTasks(tasks, call.page_token((tasks[-1].placement, tasks[-1].index + 1)) if is_full else "")
