"""The published values and the checkpoints of a job as JSON. Pickles are never loaded.

The name of a value is a query parameter. In a path, the router would split it at an encoded slash, and clients would
resolve "..".
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from operator import attrgetter
from typing import Annotated, Any

from msgspec import Meta, Struct, json
from msgspec.structs import asdict, replace

from tiflow.base.durations import parse_duration_ms
from tiflow.base.parts import in_parts
from tiflow.base.secret_patterns import masked_text
from tiflow.errors import MASK, FailedPrecondition, Throttled, Unavailable
from tiflow.rpc.api.published import WatchValues
from tiflow.rpc.api.workflows import WatchReply
from tiflow.spec.model import Millis
from tiflow.spec.published import CHECKPOINTS, NEWEST, StoredValue, ValueName, ValuePage, never_published
from tiflow.spec.steps import check_name
from tiflow.views.published_text import Passage, passages_of
from tiflow.web.handlers.jobs import ELECTION_POLL_S, WAIT_MS_MAX
from tiflow.web.handlers.results import LINES, PART_BYTES, as_json
from tiflow.web.route import Parameters, RouteRequest, StreamedResponse

FOLLOW_WAIT_MS = 15_000  #: of each request for the next page
#: How long a stream tries to read its next page before it breaks. This must be less than `server.REQUEST_S`.
STREAM_PATIENCE_MS = 40_000
PART_VALUES = 100
TEXT_VALUES_MAX, TEXT_BYTES_MAX = 2_000, 64 << 10  #: of the newest values that are shown as running text
READ_BYTES_MAX = 1 << 20  #: values that take more than this together are no pieces of a text

Position = Annotated[int, Meta(ge=0, lt=1 << 53)]


class ValueQuery(Parameters, frozen=True):
    name: ValueName
    wait: Annotated[str, Meta(description="wait up to this long (at most `30s`) for the first value")] = "0s"


class ValuesQuery(Parameters, frozen=True):
    name: ValueName
    from_position: Annotated[
        Position | None, Meta(description="`position` of the first line; by default, the oldest value that is kept")
    ] = None
    follow: Annotated[bool, Meta(description="continue until the job has ended")] = False


class TextQuery(Parameters, frozen=True):
    name: ValueName


class RunningText(Struct, frozen=True):
    """The newest strings of a name, joined and with secrets masked. `first_position` is the position of the first
    value that is included. There are no passages if the values do not look like the pieces of a text, because they
    are large, or because none begins or ends with white space."""

    passages: list[Passage] = []
    first_position: int = 0


class CheckpointQuery(Parameters, frozen=True):
    from_task: Annotated[Position, Meta(description="the lowest `task`")] = 0


class ValueLine(Struct, frozen=True):
    """See `tiflow.types.PublishedValue`, and `as_json` for `type`."""

    position: int = 0
    task: int = 0
    attempt: int = 0
    restarts: bool = False
    at_ms: Millis = 0
    type: str = ""
    value: Any = None


class NewestValue(ValueLine, frozen=True, kw_only=True):
    """The newest value of a name. If `published` is false, there is no value yet, and the other fields are empty.
    `value` is valid only if `type` is json or pickle. Otherwise only Python can read the value."""

    published: bool


class CheckpointLine(Struct, frozen=True):
    task: int
    attempt: int
    at_ms: Millis
    type: str
    value: Any


def _value_line(one: StoredValue) -> ValueLine:
    return ValueLine(one.position, one.task, one.attempt, one.restarts, one.at_ms, *as_json(one.data))


def _checkpoint_line(one: StoredValue) -> CheckpointLine:
    return CheckpointLine(one.task, one.attempt, one.at_ms, *as_json(one.data))


async def get_value(call: RouteRequest) -> NewestValue:
    id, name = call.path["id"], call.query.name
    check_name(name)
    wait_ms = parse_duration_ms(call.query.wait, "wait", 0, WAIT_MS_MAX)
    page = await _next_page(call, WatchValues(id, name, NEWEST, wait_ms), wait_ms)
    if page.values:
        return NewestValue(**asdict(_value_line(page.values[-1])), published=True)
    if page.end:
        raise never_published(id, name, page.end)
    return NewestValue(published=False)


async def get_values(call: RouteRequest) -> StreamedResponse:
    check_name(call.query.name)
    request = WatchValues(call.path["id"], call.query.name, call.query.from_position)
    parts = _parts(call, request, _value_line, follow=call.query.follow)
    return StreamedResponse(parts, LINES, {"x-accel-buffering": "no"})


async def get_text(call: RouteRequest) -> RunningText:
    check_name(call.query.name)
    request = WatchValues(call.path["id"], call.query.name, NEWEST, with_calls=True)
    page = await _next_page(call, request, 0)
    if not page.values:
        return RunningText()
    last = page.values[-1].position
    request = replace(request, uid=page.uid, start=max(0, last + 1 - TEXT_VALUES_MAX))
    try:
        page = await _next_page(call, request, 0)
    except FailedPrecondition:  # the workflow has continued as new, and keeps fewer values
        page = await _next_page(call, replace(request, start=None), 0)
    values = list(page.values)
    while page.values and values[-1].position < last:
        if sum(map(_size_of, values)) > READ_BYTES_MAX:
            return RunningText()
        page = await _next_page(call, replace(request, start=values[-1].position + 1), 0)
        values += page.values
    return await call.master.compute(lambda: _running_text(values), call.by)


def _size_of(value: StoredValue) -> int:
    return len(value.data)


def _running_text(values: list[StoredValue]) -> RunningText:
    newest_first = next(in_parts(reversed(values), _size_of, TEXT_BYTES_MAX, TEXT_VALUES_MAX), [])
    values = newest_first[::-1]
    pieces = []
    for one in values:
        kind, encoded = as_json(one.data)
        if bytes(encoded).startswith(b'"'):  # a worker pickles a string only to hide one of its task's secrets
            pieces.append((one, MASK if kind == "pickle" else json.decode(encoded)))
    if not any(text != text.strip() for _, text in pieces):  # whole values, such as "packed" and "shipped"
        return RunningText()
    passages = [replace(passage, text=masked_text(passage.text)) for passage in passages_of(pieces)]
    return RunningText(passages, values[0].position)


async def get_checkpoints(call: RouteRequest) -> StreamedResponse:
    request = WatchValues(call.path["id"], CHECKPOINTS, call.query.from_task)
    return StreamedResponse(_parts(call, request, _checkpoint_line, follow=False), LINES)


async def _parts(
    call: RouteRequest, request: WatchValues, line_of: Callable[[StoredValue], Struct], *, follow: bool
) -> AsyncGenerator[bytes, None]:
    page = await _next_page(call, request, 0)  # without any wait, so that the caller gets the status at once
    request = replace(request, uid=page.uid, wait_ms=FOLLOW_WAIT_MS if follow else 0)
    while page.values or (follow and not page.end):
        if page.values:
            request = replace(request, start=page.values[-1].position + 1)
        else:
            yield b""
        for values in in_parts(page.values, _size_of, PART_BYTES, PART_VALUES):
            await call.master.next_slice()
            yield b"".join(json.encode(line_of(one)) + b"\n" for one in values)
        page = await _next_page(call, request, STREAM_PATIENCE_MS)


async def _next_page(call: RouteRequest, request: WatchValues, patience_ms: Millis) -> ValuePage:
    """Each page needs a new watch. With a slow caller, an open watch would pile up values in a follower."""
    page: ValuePage = await first_of(call, request, attrgetter("values"), patience_ms)
    return page


async def first_of(
    call: RouteRequest,
    request: WatchValues | WatchReply,
    is_wanted: Callable[[Any], Any],
    patience_ms: Millis,
) -> Any:
    """Return the first wanted message of a watch, or else its last. Outlast elections for `patience_ms`."""
    loop = asyncio.get_running_loop()
    until_s = loop.time() + patience_ms / 1_000
    while True:
        try:
            async with aclosing(call.master.stream(request, call.by)) as pages:
                async for page in pages:
                    if is_wanted(page):
                        break
            return page
        except Throttled:
            raise
        except Unavailable:
            left_ms = int(1_000 * (until_s - loop.time()))
            if left_ms <= 0:
                raise
        request = replace(request, wait_ms=min(request.wait_ms, left_ms))
        await asyncio.sleep(ELECTION_POLL_S)
