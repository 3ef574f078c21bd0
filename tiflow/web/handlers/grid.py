"""The route for the grid of tasks."""

import gzip
from collections.abc import AsyncGenerator
from io import BufferedIOBase, BytesIO

from tiflow.rpc.api.jobs import GetGrid
from tiflow.web.route import RouteRequest, StreamedResponse, accepts_gzip

GRID = "application/octet-stream"
PART_BYTES = 64 << 10


async def get_grid(call: RouteRequest) -> StreamedResponse:
    total, packed = await call.ask(GetGrid(call.path["id"]))
    headers = {"tiflow-tasks": str(total), "vary": "accept-encoding"}
    if accepts_gzip(call.headers):
        return StreamedResponse(_parts(BytesIO(packed)), GRID, headers | {"content-encoding": "gzip"})
    return StreamedResponse(_parts(gzip.GzipFile(fileobj=BytesIO(packed))), GRID, headers)


async def _parts(file: BufferedIOBase) -> AsyncGenerator[bytes, None]:
    while part := file.read(PART_BYTES):
        yield part
