"""The routes for workflows."""

from typing import Annotated, Any

from msgspec import Meta, Struct

from tiflow.errors import InvalidArgument
from tiflow.python.encoding import encode_plain
from tiflow.rpc import api
from tiflow.spec.model import INLINE_BYTES_MAX
from tiflow.spec.steps import NAME_CHARS_MAX, StepFilter, StepState, signal_token
from tiflow.views.steps import StepInfo, job_steps
from tiflow.web.route import Empty, Paging, Parameters, RouteRequest


class NewSignal(Parameters, frozen=True):
    name: Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
    value: Any = None


class StepQuery(Paging, frozen=True):
    start: Annotated[api.Count, Meta(description="the first step")] = 1
    state: StepState = ""
    q: Annotated[str, Meta(max_length=NAME_CHARS_MAX, description="a part of the name, arguments or error")] = ""
    row: Annotated[str, Meta(max_length=2 * NAME_CHARS_MAX, description="a row of the grid of a schedule")] = ""
    series: Annotated[
        int, Meta(ge=0, le=1 << 32, description="only steps with the same name and line as the step with this number")
    ] = 0
    fold: Annotated[
        int, Meta(ge=0, le=1 << 32, description="list only the first step of each series that is longer than this")
    ] = 0


class StepList(Struct, frozen=True):
    """A page of steps. `signals` counts, by name, the signals that the job has not received yet. `counts` counts all
    steps by state, regardless of the `state` filter. With `fold`, `links` maps each entry to the numbers of the
    entries whose futures it receives as arguments."""

    steps: tuple[StepInfo, ...]
    next_page_token: str
    total: int
    signals: dict[str, int]
    counts: dict[str, int]
    links: dict[int, tuple[int, ...]]


async def send_signal(call: RouteRequest) -> Empty:
    token = signal_token(call.body.name, call.key) if call.key else call.token()
    await call.ask(api.SendSignal(call.path["id"], call.body.name, _encode("value", call.body.value), token))
    return Empty()


def _encode(key: str, value: Any) -> bytes:
    data = encode_plain(value)
    if data is None:
        raise InvalidArgument(f"{key}: a number is too large, or the nesting too deep; send it as a string")
    if len(data) > INLINE_BYTES_MAX:
        raise InvalidArgument(f"{key}: must have at most {INLINE_BYTES_MAX} bytes, got {len(data)}; send a URL")
    return data


async def list_steps(call: RouteRequest) -> StepList:
    first = call.position(api.Count, call.query.start)
    wanted = StepFilter(call.query.state, call.query.series, call.query.q, call.query.fold, call.query.row)
    page = await call.ask(api.ListSteps(call.path["id"], start=first, limit=call.query.size, filter=wanted))
    shown = await call.master.compute(lambda: job_steps(page), call.by)
    next_token = call.page_token(page.next) if page.next else ""
    return StepList(shown.steps, next_token, page.total, page.signals, page.counts, page.links)
