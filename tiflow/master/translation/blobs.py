"""Which blobs the rows of the state refer to, and why. Every field with blobs is listed here."""

from collections.abc import Iterator
from typing import Any

from tiflow.sched.actions.recovery.code import Rows, code_of
from tiflow.sched.state.calls import Call, CallRequest, Kind, Phase
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob

CODE_TABLES = ("templates", "releases")
#: The tables whose rows belong to a call. Each row has either the field `blobs`, or an outcome.
PART_TABLES = ("pages", "inputs", "steps", "chores")


def of_request(request: CallRequest) -> tuple[Blob, ...]:
    if request.overrides is None:
        return request.blobs
    return request.blobs + request.overrides.blobs


def of_part(table: str, row: Any) -> tuple[Blob, ...]:
    """Return the blobs of a row of one of PART_TABLES."""
    blobs: tuple[Blob, ...] = ()
    if table == "pages":
        blobs = row.blobs + tuple(copy.pack for copy in row.copies)
    elif row.outcome is not None:
        blobs = row.outcome.blobs
    return blobs


def of_code(rows: Rows) -> tuple[Blob, ...]:
    """Return the blobs of the templates and releases among these rows."""
    return tuple({blob: None for table in CODE_TABLES for row in rows.get(table, ()) for blob in row.blobs})


def use_of(job: Call) -> Use:
    """Return the reason to keep the blobs of a job's code, arguments and steps, which depends on the job's
    outcome."""
    if job.outcome is None:
        return Use.ACTIVE
    if job.phase is Phase.SUCCEEDED or job.kind is Kind.SUBMISSIONS:
        return Use.SPARE
    return Use.RETRY


def uses_of_call(call: Call, use: Use) -> Iterator[tuple[Blob, Use]]:
    """Yield the blobs in the row of a call, each with the reason to keep it. `use` is the reason of its job."""
    # A submitted call that has ended runs again only if its result is lost.
    request_use = Use.SPARE if call.outcome is not None and not call.request.id else use
    for blob in of_request(call.request):
        yield blob, request_use
    for outcome in (call.outcome, call.stop, call.gang_outcome):
        if outcome is not None:
            for blob in outcome.blobs:
                yield blob, max(use, Use.RESULT)


def uses_of_part(table: str, row: Any, use: Use) -> Iterator[tuple[Blob, Use]]:
    """Yield the blobs in a row of one of PART_TABLES, each with the reason to keep it. `use` is the job's reason."""
    if table == "pages":
        yield from ((blob, max(use, Use.RESULT)) for blob in row.blobs)
        yield from ((copy.pack, Use.SPARE) for copy in row.copies)  # so they never cause a refusal
    else:
        yield from ((blob, use) for blob in of_part(table, row))


def uses_of_rows(rows: Rows, use: Use) -> dict[Blob, Use]:
    """Return the blobs in the rows of a job, except for its code, each with the strongest reason to keep it."""
    pairs = list(uses_of_call(rows["calls"][0], use))
    for table in rows.keys() & PART_TABLES:
        for row in rows[table]:
            pairs += uses_of_part(table, row, use)
    return dict(sorted(pairs))  # the highest use of a blob comes last


def needed_by_code(state: State, call: Call) -> list[Key]:
    """Return the blobs of the templates of a call and of its follow-ups, unless they belong to an app."""
    templates = [template for template in code_of(state, call).get("templates", ()) if not template.version]
    return [Key(call.request.project, blob) for blob in of_code({"templates": templates})]
