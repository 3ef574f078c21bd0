"""The commands that talk to the job master of a running `replicate` job."""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import TypeVar

import click
import msgspec

from tiflow import NotFound
from tiflow.cli.plugin import (
    JOB,
    command,
    connect,
    echo,
    is_wide,
    note,
    print_data,
    print_fields,
    print_table,
    show_progress,
    span,
    when,
)
from tiflow.errors import FailedPrecondition, OutcomeUnknown, Unavailable
from tiflow.types import JobInfo
from tiflow_replicate.cli.records import Check, LastError, Skipped, Status, Table, Tables

T = TypeVar("T")

POLL_S = 0.5
SHOWN_TABLES = 30


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
def status(job_id: str) -> None:
    """Show lag, sources, tables, and what the job waits for.

    \b
    Example: tiflow replicate status shop --watch
    """
    _running_job(job_id)
    found = _ask(job_id, "status", Status)
    try:
        found = msgspec.structs.replace(found, tables=_ask(job_id, "tables", Tables).tables)
    except (FailedPrecondition, Unavailable) as error:  # the list comes from the target, which may be down
        echo(f"warning: the tables are unknown: {error}", err=True)
    if not print_data(found, [job_id]):
        _show_status(found)


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--repair", is_flag=True, help="Also make the rows that differ equal to those of the source.")
@click.option("--no-wait", is_flag=True, help="Only start the check.")
def check(job_id: str, repair: bool, no_wait: bool) -> int:
    """Compare the target with the sources, by checksums.

    If a check is running, wait for that one. Replication continues meanwhile, and Ctrl-C does not stop the check.
    The exit code is 1 if rows differ and were not repaired.

    \b
    Examples:
      tiflow replicate check shop
      tiflow replicate check shop --repair
    """
    _running_job(job_id)
    found = _start_check(job_id, repair)
    if no_wait:
        print_data(found, [found.number])
        return 0

    def updates() -> Iterator[JobInfo]:
        nonlocal found
        while found.state != "done":
            yield _running_job(job_id)
            time.sleep(POLL_S)
            with suppress(FailedPrecondition):  # the job master restarts, and continues the check
                found = _last_check(job_id) or found

    if found.state != "done":
        show_progress(updates())
    if not print_data(found, (one.table for one in found.tables if one.different > one.repaired)):
        _show_check(found)
    is_different = found.different > found.repaired
    if is_different and found.repair:
        note("rows have displaced others from a unique index; check again. If that remains, two rows conflict")
    elif is_different:
        note(f"`tiflow replicate check {job_id} --repair` repairs them")
    return int(is_different)


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--source", metavar="SOURCE-ID", help="The source that has stopped. Needed only if several have.")
def skip(job_id: str, source: str | None) -> None:
    """Skip the transaction at which a source has stopped.

    The target never gets its changes, so apply them by hand first. `tiflow replicate status` shows the statement.

    \b
    Example: tiflow replicate skip shop --source a
    """
    _running_job(job_id)
    done = _ask(job_id, "skip", Skipped, {"source": source})
    if not print_data(done, [done.source]):
        echo(f"source {done.source} skips: {done.skipped}")


def _running_job(job_id: str) -> JobInfo:
    job = connect().job(job_id).info()
    if job.type != "replicate":
        raise FailedPrecondition(f"job {job_id} has the type {job.type}; name a job of the type replicate")
    if job.ended:
        raise FailedPrecondition(f"job {job_id} is {job.state}; see `tiflow job get {job_id}`")
    return job


def _ask(job_id: str, route: str, shape: type[T], post: object = None) -> T:
    """Raises NotFound for the status 404, and FailedPrecondition for other errors of the job master."""
    reply = connect().job(job_id).ask(route, post=post)
    if reply.status >= 400:
        message = reply.body.decode(errors="replace")
        with suppress(msgspec.DecodeError, KeyError):
            message = msgspec.json.decode(reply.body, type=dict[str, object])["message"]  # type: ignore[assignment]
        raise (NotFound if reply.status == 404 else FailedPrecondition)(f"job {job_id}: {message}")
    try:
        return msgspec.json.decode(reply.body, type=shape)
    except msgspec.DecodeError as error:
        raise FailedPrecondition(
            f"job {job_id}: cannot read its answer to /{route} ({error}); install the release that the job runs"
        ) from None


def _last_check(job_id: str) -> Check | None:
    with suppress(NotFound):
        return _ask(job_id, "check", Check)
    return None


def _start_check(job_id: str, repair: bool) -> Check:
    """Start a check, or return the one that runs."""
    last = _last_check(job_id)
    if last is None or last.state == "done":
        try:
            number = _ask(job_id, "check", Check, {"repair": repair}).number
        except (FailedPrecondition, OutcomeUnknown):  # another client was faster, or the answer was lost
            before, last = last, _last_check(job_id)
            if last is None or last == before:
                raise
        else:
            note(f"started check {number}")
            return Check(number, repair=repair)
    note(f"check {last.number} is already running")
    if repair and not last.repair:
        echo(f"warning: check {last.number} does not repair; run this command again when it is done", err=True)
    return last


def _lag(lag_s: float | None) -> str:
    return "unknown" if lag_s is None else span(lag_s)


def _copied(table: Table) -> str:
    if table.state == "copying":
        return f"{table.rows_copied:,} of about {table.rows_estimated:,}"
    return f"{table.rows_copied:,}"


def _error(error: LastError) -> str:
    places = {"source": error.source, "table": error.table, "key": error.key}
    where = "".join(f", {name} {value}" for name, value in places.items() if value)
    return f"{when(round(error.time * 1_000))}{where}\n{error.message}"


def _show_status(found: Status) -> None:
    copy_speed = ""
    if found.phase == "copying":
        copy_speed = f"{found.copy_rows_per_s:,.0f} rows/s"
    print_fields(
        [
            ("phase", found.phase),
            ("progress", found.progress),
            ("lag", _lag(found.lag_s)),
            ("changes", f"{found.rows_per_s:,.0f} rows/s"),
            ("copy", copy_speed),
            ("last check", found.check),
            *(("waiting", text) for text in found.waiting),
            *(("warning", text) for text in found.warnings),
            ("last error", found.last_error and _error(found.last_error)),
        ]
    )
    if found.sources:
        echo()
        sources = found.sources.items()
        rows = [(name, _lag(one.lag_s), round(one.rows_per_s), one.tables, one.position) for name, one in sources]
        print_table(("SOURCE", "LAG", "ROWS/S", "TABLES", "POSITION"), rows)
    if found.tables:
        echo()
        shown = sorted(found.tables, key=lambda one: one.state != "copying")[: None if is_wide() else SHOWN_TABLES]
        print_table(
            ("SOURCE", "TABLE", "TARGET", "STATE", "COPIED"),
            [(one.source, one.table, one.target, one.state, _copied(one)) for one in shown],
        )
        if len(shown) < len(found.tables):
            echo(f"… {len(found.tables)} in total; -o wide shows all")


def _show_check(found: Check) -> None:
    print_table(
        ("TABLE", "ROWS", "DIFFERENT", "REPAIRED"),
        [
            (one.table, *(("-",) * 3 if one.skipped else (one.rows, one.different, one.repaired)))
            for one in found.tables
        ],
    )
    for one in found.tables:
        if one.skipped:
            echo(f"{one.table} was not checked: {one.skipped}")
        if one.keys:
            lines = [f"{one.table}:", *one.keys]
            if one.different > len(one.keys):
                lines.append(f"… and {one.different - len(one.keys):,} more")
            echo("\n".join(lines))
    echo(str(found))
