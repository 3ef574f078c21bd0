"""The commands that talk to the job master of a running `replicate` job."""

import time
from collections.abc import Iterator, Sequence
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
from tiflow_replicate.cli.records import Check, CheckedTable, LastError, Skipped, Status, Table, Tables

T = TypeVar("T")

POLL_S = 0.25
RESTART_WAIT_S = 60.0  #: how long to wait for a job master to restart
SHOWN_TABLES = 30


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
def status(job_id: str) -> None:
    """Show the lag, sources and tables, and what the job is waiting for.

    \b
    Example: tiflow replicate status shop --watch
    """
    _running_job(job_id)
    found = _ask(job_id, "status", Status)
    try:
        found = msgspec.structs.replace(found, tables=_ask(job_id, "tables", Tables).tables)
    except (FailedPrecondition, Unavailable) as error:  # the list comes from the target, which may be down
        echo(f"warning: cannot list the tables: {error}", err=True)
    if not print_data(found, [job_id]):
        _show_status(found)


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--repair", is_flag=True, help="Also repair differing rows to match the source.")
@click.option("--no-wait", is_flag=True, help="Start the check without waiting for it.")
def check(job_id: str, repair: bool, no_wait: bool) -> int:
    """Compare the tables, definitions and rows of the target with the sources.

    The exit code is 0 only if every selected table was checked and is equal. It is 1 if a source is stopped, or if
    a table differs, cannot be read or cannot be checked. Replication continues meanwhile, and Ctrl-C does not stop
    the check. If a check is already running, this command waits for it.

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
    return _show_outcome(job_id, _wait(job_id, found))


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--dry-run", is_flag=True, help="Rehearse while writes continue. The job keeps running.")
@click.option(
    "--accept", multiple=True, metavar="SCHEMA.NAME", help="Continue even if this table or object may differ."
)
@click.option("--without-objects", is_flag=True, help="Do not copy views, routines and triggers.")
def cutover(job_id: str, dry_run: bool, accept: tuple[str, ...], without_objects: bool) -> int:
    """Finish a migration, so that the application can use the target.

    Make the sources read-only first. This waits for their last changes, checks the tables that are not yet
    verified, raises AUTO_INCREMENT, copies views, routines and triggers, and ends the job. If anything differs,
    the exit code is nonzero and replication continues. Ctrl-C does not interrupt this operation.

    \b
    Examples:
      tiflow replicate cutover shop --dry-run
      tiflow replicate cutover shop
    """
    _running_job(job_id)
    options = {"dry_run": dry_run, "accept": accept, "without_objects": without_objects}
    found = _wait(job_id, _start_cutover(job_id, options))
    if found.passed and not dry_run:
        connect().job(job_id).wait()
    if not print_data(found, _failed_tables(found)):
        _show_cutover(found, dry_run)
    return int(not found.passed)


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--source", metavar="SOURCE-ID", help="The stopped source. Required if several have stopped.")
@click.option("--resync", is_flag=True, help="Skip to the end of the binary log, and repair all tables.")
def skip(job_id: str, source: str | None, resync: bool) -> int:
    """Skip the transaction at which a source has stopped, or the rest of its binary log.

    The changes of the transaction never reach the target, so apply them by hand first. Its tables are checked
    afterwards. `tiflow replicate status` shows the statement.

    --resync recovers from a purged binary log, or from a failover that has lost transactions. The source resumes at
    the end of its log, and a check makes the target match the source. This deletes rows that exist only in the
    target, so save them first if the source has lost them. The exit code is the same as for `check`.

    \b
    Examples:
      tiflow replicate skip shop --source a
      tiflow replicate skip shop --resync
    """
    _running_job(job_id)
    if resync:
        found = _ask(job_id, "resync", Check, {"source": source})
        note(f"the source continues at the end of its binary log; check {found.number} repairs the tables")
        return _show_outcome(job_id, _wait(job_id, found))
    done = _ask(job_id, "skip", Skipped, {"source": source})
    if not print_data(done, [done.source]):
        echo(f"source {done.source} skips: {done.skipped}")
    return 0


def _running_job(job_id: str, job: JobInfo | None = None, *, may_be_paused: bool = False) -> JobInfo:
    job = job or connect().job(job_id).info()
    if job.type != "replicate":
        raise FailedPrecondition(f"job {job_id} has the type {job.type}; expected a replicate job")
    if job.state == "paused" and not may_be_paused:
        raise FailedPrecondition(f"job {job_id} is paused; resume it with `tiflow job resume {job_id}`")
    if job.state == "succeeded":
        raise FailedPrecondition(f"job {job_id} has completed its copy or its cut-over, and no longer replicates")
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
            f"job {job_id}: cannot parse its response to /{route} ({error}); install the release that the job runs"
        ) from None


def _last_check(job_id: str) -> Check | None:
    with suppress(NotFound):
        return _ask(job_id, "check", Check)
    return None


def _start_check(job_id: str, repair: bool) -> Check:
    """Start a check, or return the check that is already running."""
    last = _last_check(job_id)
    if last is None or last.state == "done" or last.cutover:
        try:
            number = _ask(job_id, "check", Check, {"repair": repair}).number
        except (FailedPrecondition, OutcomeUnknown):  # another client was faster, or the answer was lost
            before, last = last, _last_check(job_id)
            if last is None or last == before or last.cutover:
                raise
        else:
            note(f"started check {number}")
            return Check(number, repair=repair)
    note(f"check {last.number} is already running")
    if repair and not last.repair:
        echo(f"warning: check {last.number} does not repair; run this command again when it is done", err=True)
    return last


def _start_cutover(job_id: str, options: dict[str, object]) -> Check:
    """Start a cut-over. If the answer is lost, find out whether it has begun: it may end the replication."""
    number = (_last_check(job_id) or Check(0)).number + 1
    try:
        return _ask(job_id, "cutover", Check, options)
    except (FailedPrecondition, OutcomeUnknown, Unavailable):
        give_up_s = time.monotonic() + RESTART_WAIT_S
        while connect().job(job_id).info().state != "succeeded":
            try:
                last = _last_check(job_id) or Check(0)
            except (FailedPrecondition, Unavailable):
                if time.monotonic() > give_up_s:
                    text = (
                        f"the cut-over may have begun; keep the source read-only, and see `tiflow job get {job_id}`"
                    )
                    raise OutcomeUnknown(text) from None
                time.sleep(POLL_S)
                continue
            if last.number == number and last.cutover and last.switches != options["dry_run"]:
                break
            raise
        return Check(number)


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
            (
                "verified",
                f"{found.verified_tables:,} of {sum(one.tables for one in found.sources.values()):,} tables",
            ),
            ("repaired", f"{found.repaired_rows:,} rows" if found.repaired_rows else ""),
            ("last check", found.check and "\n".join([str(found.check), *found.check.problems])),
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
        shown = sorted(found.tables, key=lambda one: one.state in ("verified", "following"))[
            : None if is_wide() else SHOWN_TABLES
        ]
        print_table(
            ("SOURCE", "TABLE", "TARGET", "STATE", "COPIED"),
            [(one.source, one.table, one.target, one.state, _copied(one)) for one in shown],
        )
        if len(shown) < len(found.tables):
            echo(f"… {len(found.tables)} in total; -o wide shows all")


def _wait(job_id: str, started: Check) -> Check:
    """Show the progress of a check or a cut-over, and return it when it is done."""
    job, found = connect().job(job_id), started

    def updates() -> Iterator[JobInfo]:
        nonlocal found
        while found.state != "done":
            info = job.info()
            if info.state == "succeeded":
                result = next(job.results(pickles=False))
                if "cutover" in result:
                    found = msgspec.convert(result["cutover"], Check)
                    return
            yield _running_job(job_id, info, may_be_paused=True)
            time.sleep(POLL_S)
            with suppress(FailedPrecondition):  # the job master restarts, and continues the check
                found = _last_check(job_id) or found

    if found.state != "done":
        show_progress(updates())
    if found.number != started.number:  # a later check, which may have used other options
        raise FailedPrecondition(f"check {found.number} has replaced check {started.number}; run this command again")
    return found


def _failed_tables(found: Check) -> list[str]:
    return [one.table for one in found.tables if one.has_failed]


def _show_outcome(job_id: str, found: Check) -> int:
    """Print a check, and return the exit code."""
    if not print_data(found, _failed_tables(found)):
        _show_details(found, found.tables)
        echo(str(found))
    if found.different > found.repaired and found.repair:
        note(f"some rows could not be repaired; `tiflow replicate status {job_id}` shows what to look for")
    elif found.different > found.repaired:
        note(f"`tiflow replicate check {job_id} --repair` repairs the rows")
    return int(not found.passed)


def _show_cutover(found: Check, is_dry_run: bool) -> None:
    _show_details(found, [one for one in found.tables if not one.trusted])
    if found.objects:
        label = "to be copied" if is_dry_run else "copied"
        echo(f"{label}: {', '.join(found.objects)}")
    accepted = [one.table for one in found.tables if one.accepted]
    equal = f"all tables are equal, except perhaps {', '.join(accepted)}" if accepted else "all tables are equal"
    if not found.passed:
        outcome = "would fail" if is_dry_run else "has failed"
        echo(f"the cut-over {outcome}; the replication continues")
        if any(one.skipped and not one.accepted for one in found.tables):
            note("--accept SCHEMA.TABLE proceeds without a table that cannot be checked")
    elif is_dry_run:
        echo(f"ready for the cut-over: {equal}")
    else:
        echo(f"the cut-over is complete: {equal}. The job has ended; point the application to the target.")


def _show_details(found: Check, listed: Sequence[CheckedTable]) -> None:
    if listed:
        rows = [
            (one.table, *(("-",) * 3 if one.skipped else (one.rows, one.different, one.repaired))) for one in listed
        ]
        print_table(("TABLE", "ROWS", "DIFFERENT", "REPAIRED"), rows)
    for one in found.tables:
        if one.skipped:
            echo(f"{one.table} was not checked: {one.skipped}")
        if one.kept:
            echo(f"{one.table}: rows that the rules keep only in the target: {one.kept:,}")
        if one.next_id:
            echo(f"{one.table}: AUTO_INCREMENT was raised to {one.next_id}, as in the source")
        if one.keys:
            lines = [f"{one.table}:", *one.keys]
            if one.different > len(one.keys):
                lines.append(f"… and {one.different - len(one.keys):,} more")
            echo("\n".join(lines))
    for text in (*found.notes, *found.problems):
        echo(text)
