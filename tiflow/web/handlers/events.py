"""The routes for live views: the stream of changes, and the grid of tasks."""

import gzip
import re
from collections.abc import AsyncGenerator
from io import BufferedIOBase, BytesIO
from typing import Annotated

from msgspec import Meta

from tiflow.errors import InvalidArgument
from tiflow.rpc import api
from tiflow.spec import names
from tiflow.web.route import Call, Parameters, Stream, accepts_gzip

EVENTS, GRID = "text/event-stream", "application/octet-stream"
TOPICS_MAX = 32
PART_BYTES = 64 << 10
_TOPICS = "revision, jobs, executors, job:ID or grid:ID/GROUP"


class Subscription(Parameters, frozen=True):
    topic: Annotated[tuple[str, ...], Meta(description=f"{_TOPICS}; at least one")] = ()
    after: Annotated[str, Meta(description="a revision or `latest`; Last-Event-ID overrides it")] = "latest"


class GridQuery(Parameters, frozen=True):
    group: Annotated[str, Meta(description="needed if the job has several groups")] = ""


async def subscribe(call: Call) -> Stream:
    topics = frozenset(call.query.topic)
    if not 0 < len(topics) <= TOPICS_MAX:
        raise InvalidArgument(f"topic: must be given 1 to {TOPICS_MAX} times, got {len(topics)}; use {_TOPICS}")
    for topic in topics:
        if not re.fullmatch(r"revision|jobs|executors|job:[^/,]+|grid:[^/]+/[^/,]+", topic):
            raise InvalidArgument(f"topic = {topic[:100]!r}: must be {_TOPICS}; repeat `topic` for several")
        names.resolve(topic.partition(":")[2], call.by.current_project)  # a stream cannot report this error later
    resumed = call.headers.get("last-event-id")  # a reconnecting browser repeats its original URL
    name, after = ("Last-Event-ID", resumed) if resumed else ("after", call.query.after)
    if not re.fullmatch(r"latest|[0-9]{1,16}", after):
        raise InvalidArgument(f"{name} = {after[:100]!r}: must be the id of a message, a Tiflow-Revision or latest")
    call.master.allow_stale(True)
    parts = call.master.subscribe(topics, None if after == "latest" else int(after), call.by.principal)
    return Stream(parts, EVENTS, {"cache-control": "no-store", "x-accel-buffering": "no"})  # for proxies


async def get_grid(call: Call) -> Stream:
    total, packed = await call.ask(api.GetGrid(call.path["id"], call.query.group))
    headers = {"tiflow-tasks": str(total), "vary": "accept-encoding"}
    if accepts_gzip(call.headers):
        return Stream(_parts(BytesIO(packed)), GRID, headers | {"content-encoding": "gzip"})
    return Stream(_parts(gzip.GzipFile(fileobj=BytesIO(packed))), GRID, headers)


async def _parts(file: BufferedIOBase) -> AsyncGenerator[bytes, None]:
    while part := file.read(PART_BYTES):
        yield part
