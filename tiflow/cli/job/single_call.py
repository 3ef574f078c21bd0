"""The attempts and the end of the log of a single call, for `tiflow job get`."""

from tiflow.base.terminal import size
from tiflow.cli.common.connection import connect
from tiflow.cli.common.options import given
from tiflow.cli.common.output import echo, is_wide, note, print_table, span, when
from tiflow.cli.job.text import long_cell
from tiflow.errors import TiflowError
from tiflow.views.attempts import Attempt
from tiflow.views.records import JobInfo

SHOWN_ATTEMPTS, LOG_LINES = 5, 10
LOG_BYTES_MAX = 4_096


def show_attempts(info: JobInfo) -> None:
    """Executors have most of this data, and their absence must not make the command fail."""
    job, log = connect().job(info.id, uid=info.uid), ""
    try:
        history = job.history(0, attempts=True)
        attempts = history.attempts
        if not is_wide():
            attempts = attempts[-SHOWN_ATTEMPTS:]
        echo()
        columns = ("ATTEMPT", "OUTCOME", "EXECUTOR", "STARTED", "TOOK", "CPU", "MEMORY", "REASON")
        print_table(columns, map(_row, attempts))
        if not (history.missing or given().is_stale):  # otherwise, reading the log could take long
            chunks = job.logs(tail_lines=LOG_LINES)
            log = b"".join(chunk.data for chunk in chunks)[-LOG_BYTES_MAX:].decode(errors="replace").rstrip()
    except TiflowError as error:
        note(f"some details cannot be read: {error}")
    if info.traceback.strip() not in log:
        echo()
        echo(info.traceback.rstrip())
    if log:
        echo()
        echo(f"end of the log:\n{log}")
    if log or info.failed or info.retrying:
        note(f"to see the output: tiflow job logs {info.id}")


def _row(attempt: Attempt) -> tuple[object, ...]:
    took = "-" if attempt.duration_ms is None else span(attempt.duration_ms / 1_000)
    cpu = span(attempt.cpu_s) if attempt.cpu_s else "-"
    memory = size(attempt.memory_bytes) if attempt.memory_bytes else "-"
    started = when(attempt.started_at_ms)
    return attempt.attempt, attempt.outcome, attempt.executor, started, took, cpu, memory, long_cell(attempt.reason)
