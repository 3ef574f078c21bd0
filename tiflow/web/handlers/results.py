"""The results of a job as JSON lines. Pickles are never loaded, and lost results do not cause tasks to rerun."""

import hashlib
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import partial
from itertools import chain, islice
from typing import Annotated, Any

from msgspec import Meta, Raw, Struct, json, msgpack

from tiflow.base.counting import DATA_VALUES_MAX, VALUES_MAX, has_more_values, has_unsafe_keys
from tiflow.errors import FailedPrecondition, NotFound, Unavailable
from tiflow.python.encoding import Pickled
from tiflow.python.json_copy import with_named_floats
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.attempts import ITEMS_MAX, ListItems
from tiflow.rpc.api.blobs import ReadResult
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.jobs import WatchJob
from tiflow.rpc.executor_calls import store_readers
from tiflow.spec.failures import COPIES_ARE_AWAY, executor_is_away, lost_for_good, with_rerun_remedy
from tiflow.spec.model import KeptResult, Result, decode_results
from tiflow.views.records import EndedTasks, JobInfo, JobUpdate
from tiflow.web.handlers.downloads import read_executor
from tiflow.web.route import Parameters, RouteRequest, StreamedResponse

LINES = "application/jsonl"
VALUE_BYTES_MAX = 1 << 20  #: converting a value holds the GIL
PART_BYTES = 16 << 10
_NULL = Raw(b"null")
_NO_JSON = {
    "large": f"the result has more than {VALUE_BYTES_MAX} bytes, or too many values",
    "bytes": "the result is bytes, which JSON cannot hold",
    "pickle-only": "the result is a Python object without a JSON form",
    "invalid": "the result cannot be decoded",
}
_may_have_nan = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]").search  #: how NaN and infinities begin in msgpack


class ResultQuery(Parameters, frozen=True):
    from_row: Annotated[int, Meta(ge=0, lt=1 << 53, description="`row` of the first line")] = 0
    follow: Annotated[bool, Meta(description="continue until the job has ended")] = False


class Line(Struct, frozen=True):
    row: int
    index: int
    attempt: int
    state: str
    error: str
    size_bytes: int
    type: str
    value: Raw
    item: Any


async def get_results(call: RouteRequest) -> StreamedResponse:
    return StreamedResponse(_parts(call), LINES, {"x-accel-buffering": "no"})


async def _parts(call: RouteRequest) -> AsyncGenerator[bytes, None]:
    uid, from_row = 0, call.query.from_row
    while True:
        # Start a new watch for each page. With a slow caller, an open watch would pile up rows in a follower.
        async with aclosing(call.master.stream(WatchJob(call.path["id"], uid, from_row), call.by)) as updates:
            async for update in updates:
                if update.rows or not call.query.follow:
                    break
                yield b""
        if not update.rows:
            return
        await call.master.next_slice()
        async for part in _page(call, update):
            yield part
            await call.master.next_slice()
        uid, from_row = update.job.uid, update.rows[-1].row + 1


async def _page(call: RouteRequest, update: JobUpdate) -> AsyncGenerator[bytes, None]:
    part, items = b"", dict[int, Any]()
    for at, row in enumerate(update.rows):
        values = decode_results(row.results) if row.results else ()
        for index in range(row.start, row.stop):
            if update.job.is_map and index not in items:
                later = (one for other in update.rows[at + 1 :] for one in range(other.start, other.stop))
                wanted = tuple(islice(chain(range(index, row.stop), later), ITEMS_MAX))
                items = dict.fromkeys(wanted)
                with suppress(NotFound, FailedPrecondition):  # the job was deleted, or the leader is older
                    items = await call.ask(ListItems(update.job.id, wanted, update.job.uid)) or items
            value = values[index - row.start] if values else b""
            if part and (len(part) >= PART_BYTES or not isinstance(value, bytes)):
                yield part
                part = b""
            if isinstance(value, bytes):
                size, shown = len(value), as_json(value)
            else:
                size, shown = value.size_bytes, await _kept(call, update.job, row, index, value)
            error = row.error or _why_unreadable(shown[0], value, row, update.job.id)
            line = Line(row.row, index, row.attempt, row.outcome, error, size, *shown, items.get(index))
            part += json.encode(line) + b"\n"
    yield part


async def single_result(call: RouteRequest, job: JobInfo) -> tuple[Raw | None, str]:
    """Return a job's result as JSON, or the reason why a successful job has no result. Raises TiflowError."""
    if job.state != "succeeded":
        return None, ""
    elsewhere = f"read GET /api/v1/jobs/{job.id}/results, or use the Python client"
    if job.is_map or job.type == "calls":
        return None, f"the job has a result for each task; {elsewhere}"
    try:
        row = await _last_row(call, job)
    except FailedPrecondition as error:  # the job has expired
        return None, str(error)
    if row is None or not row.results:
        return _NULL, ""
    value = decode_results(row.results)[0]
    kind, shown = as_json(value) if isinstance(value, bytes) else await _kept(call, job, row, row.start, value)
    if kind in ("json", "pickle"):
        return shown, ""
    return None, _why_unreadable(kind, value, row, job.id) or f"{_NO_JSON[kind]}; use the Python client"


async def _last_row(call: RouteRequest, job: JobInfo) -> EndedTasks | None:
    """Return the newest success of a job with one call."""
    for from_row in (max(0, job.result_rows - 1), 0):
        found = None
        async with aclosing(call.master.stream(WatchJob(job.id, job.uid, from_row), call.by)) as updates:
            async for update in updates:
                if update.job.revision != job.revision and not update.job.ended:
                    raise Unavailable(f"job {job.id} is running again; repeat the request")
                for row in update.rows:
                    if row.outcome == "succeeded":
                        found = row
        if found is not None:
            return found
    return None


def _why_unreadable(type: str, result: Result, row: EndedTasks, job_id: str) -> str:
    if type == "away" and isinstance(result, KeptResult) and result.is_blob:
        return COPIES_ARE_AWAY
    if type == "away":
        return with_rerun_remedy(executor_is_away(row.executor), job_id)
    if type == "lost":
        return with_rerun_remedy(lost_for_good("its executor or the shared store"), job_id)
    return ""


def as_json(data: bytes, values_max: int = VALUES_MAX) -> tuple[str, Raw]:
    """Return the type and the value for a result line. `data` may be any bytes, because tasks control it."""
    if has_more_values(data, values_max):
        return "large", _NULL
    if has_unsafe_keys(data):  # a plain value has only strings as keys
        return "invalid", _NULL
    with suppress(ValueError, TypeError, OverflowError, RecursionError):
        value = msgpack.decode(data) if data else None
        if isinstance(value, msgpack.Ext):
            copy = Pickled.of(value).json
            if not copy:
                return "pickle-only", _NULL
            return "pickle", Raw(json.format(copy.decode(), indent=-1))
        if isinstance(value, bytes):
            return "bytes", _NULL
        if _may_have_nan(data):
            value = with_named_floats(value)
        return "json", Raw(json.encode(value))
    return "invalid", _NULL


async def _kept(call: RouteRequest, job: JobInfo, row: EndedTasks, index: int, kept: KeptResult) -> tuple[str, Raw]:
    if kept.size_bytes > VALUE_BYTES_MAX:
        return "large", _NULL
    task = pb.FetchRequest(job_uid=job.uid, index=index, attempt=row.attempt)
    try:
        if kept.url:
            data = await _stored(call, row, task, kept)
        elif kept.is_blob:
            data = await _copy(call, job, row, kept)
            if not data:
                return "away", _NULL
        elif not (data := await _original_or_copy(call, job, row, task, kept)):
            return "away", _NULL
    except NotFound:
        return "lost", _NULL
    return await call.master.compute(partial(as_json, data, DATA_VALUES_MAX), call.by)


async def _original_or_copy(
    call: RouteRequest, job: JobInfo, row: EndedTasks, task: pb.FetchRequest, kept: KeptResult
) -> bytes:
    try:
        if row.address:
            return await _fetch(call, row.executor, "FetchResult", task, kept)
    except (NotFound, Unavailable):
        if row.has_copy and (data := await _copy(call, job, row, kept, task.index)):
            return data
        raise
    return await _copy(call, job, row, kept, task.index) if row.has_copy else b""


async def _copy(
    call: RouteRequest, job: JobInfo, row: EndedTasks, kept: KeptResult, index: int | None = None
) -> bytes:
    """Return a durable result, or b"" if no running machine has a copy."""
    data = b""
    while len(data) < kept.size_bytes:
        part = await call.ask(ReadResult(job.id, job.uid, row.row, len(data), index))
        if not part:
            return b""
        data += part
    return data[: kept.size_bytes]


async def _stored(call: RouteRequest, row: EndedTasks, task: pb.FetchRequest, kept: KeptResult) -> bytes:
    request = pb.StoredRequest(task=task, url=kept.url, size_bytes=kept.size_bytes, sha256=kept.sha256)
    with suppress(Unavailable, FailedPrecondition):
        return await _fetch(call, row.executor, "FetchStored", request, kept)
    reason = "no executor is alive"
    for executor in store_readers(await call.ask(ListExecutors())):
        try:
            return await _fetch(call, executor.uid, "FetchStored", request, kept)
        except (Unavailable, FailedPrecondition) as error:
            reason = str(error)
    raise Unavailable(f"the result of task {task.index} cannot be read from the shared store: {reason}")


async def _fetch(call: RouteRequest, uid: str, method: str, request: Any, kept: KeptResult) -> bytes:
    data = b""
    async with aclosing(read_executor(call, uid, method, request)) as chunks:
        async for chunk in chunks:
            data += chunk.data
            if len(data) > kept.size_bytes:
                break
    if hashlib.sha256(data).hexdigest() != kept.sha256:
        raise NotFound("the result was changed")
    return data
