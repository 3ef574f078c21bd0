"""`tiflow job values`: the published values and the checkpoints of a job."""

import math
from collections.abc import Iterator

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect, outlast_outages
from tiflow.cli.common.names import JOB
from tiflow.cli.common.output import echo, json_line, note, print_record, print_table, shows_data, when
from tiflow.cli.job.records import ValueRecord
from tiflow.client.jobs.published import ValueReader
from tiflow.python.encoding import NoJson, decode_plain
from tiflow.python.json_copy import with_named_floats
from tiflow.rpc.pending import each, finish
from tiflow.spec.published import CHECKPOINTS, StoredValue, ValuePage
from tiflow.spec.steps import check_name
from tiflow.views.published_text import passages_of


@command(follows=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("name", required=False)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new values until the job has ended.")
@click.option(
    "--from",
    "start",
    type=click.IntRange(0, 1 << 53),
    metavar="POSITION",
    help="Begin at this position, counted from 0. Default: the oldest value that is kept.",
)
@click.option("--newest", is_flag=True, help="Print only the newest value, and wait if there is none yet.")
@click.option("--checkpoints", is_flag=True, help="Print the checkpoints of the calls that have not succeeded.")
@click.option("--text", is_flag=True, help="Print the strings as running text, with a line break after each call.")
def values(
    job_id: str, name: str | None, follow: bool, start: int | None, newest: bool, checkpoints: bool, text: bool
) -> int:
    """Print the values that a job has published under NAME, or its checkpoints.

    Each value is printed as one line of JSON, and is converted as in `tiflow job results`. --json adds its position
    and the attempt that has published it. The exit code is 1 if a value can only be read from Python.

    --text leaves out the text of an interrupted attempt. With --follow, a note marks where the call begins again.

    \b
    Examples:
      tiflow job values order-42 link --newest
      tiflow job values chat-7 tokens --follow --json
      tiflow job values chat-7 tokens --text
      tiflow job values copy --checkpoints
    """
    if checkpoints == (name is not None):
        raise click.UsageError("specify either NAME or --checkpoints; `tiflow job get` lists the names")
    if checkpoints + newest + (follow or start is not None) > 1:
        raise click.UsageError("--checkpoints and --newest cannot be used together, or with --follow or --from")
    if text and (checkpoints or newest or shows_data()):
        raise click.UsageError("--text cannot be used with --checkpoints, --newest or another output format")
    if name is None:
        name = CHECKPOINTS
    else:
        check_name(name)
    client = connect()
    job = client.job(job_id)
    if follow or newest:
        outlast_outages()
    reader = ValueReader(client, job.id, job.uid, name)
    if newest:
        return _print_lines(iter([_record(finish(reader.newest()))]))
    pages = each(reader.pages(start, math.inf if follow else 0, with_calls=text))
    if text:
        print_text = _follow_text if follow else _print_passages
        print_text(_strings(pages))
        return 0
    records = (_record(stored) for page in pages for stored in page.values)
    if checkpoints and not shows_data():
        return _print_checkpoints(list(records))
    return _print_lines(records)


def _record(stored: StoredValue) -> ValueRecord:
    value, error = None, ""
    try:
        value = with_named_floats(decode_plain(stored.data))
    except NoJson as reason:
        error = f"the value has no JSON copy: {reason}; read it from Python"
    return ValueRecord(stored.position, stored.task, stored.attempt, stored.restarts, stored.at_ms, value, error)


def _print_lines(records: Iterator[ValueRecord]) -> int:
    """Print each value as soon as it arrives. Return the exit code."""
    record, code = None, 0
    for record in records:
        if record.error and not code:
            echo(f"warning: values are missing; first: position {record.position}: {record.error}", err=True)
            code = 1
        if print_record(record, record.position):
            continue
        if record.restarts:
            note(f"task {record.task} has begun again with attempt {record.attempt}")
        echo(_text(record))
    if record is None:
        note("no values found; `tiflow job get` shows what the job has published")
    return code


def _strings(pages: Iterator[ValuePage]) -> Iterator[tuple[StoredValue, str]]:
    for page in pages:
        for stored in page.values:
            value = _record(stored).value
            if isinstance(value, str):
                yield stored, value


def _print_passages(pieces: Iterator[tuple[StoredValue, str]]) -> None:
    passages = passages_of(pieces)
    for passage in passages:
        if passage.is_interrupted:
            note(f"left out the text of attempt {passage.attempt} of task {passage.task}, which was interrupted")
        else:
            echo(passage.text, indent=0)
    if not passages:
        note("no text found; `tiflow job get` shows what the job has published")


def _follow_text(pieces: Iterator[tuple[StoredValue, str]]) -> None:
    call = None
    for stored, text in pieces:
        if call is not None and (stored.call != call or stored.restarts):
            echo()
        if stored.restarts:
            note(f"task {stored.task} has begun again with attempt {stored.attempt}")
        echo(text, indent=0, newline=False)
        call = stored.call
    echo()


def _print_checkpoints(records: list[ValueRecord]) -> int:
    """Print a table of checkpoints. Return the exit code."""
    rows = [(one.task, one.attempt, when(one.at_ms), one.error or _text(one)) for one in records]
    print_table(("TASK", "ATTEMPT", "SAVED", "CHECKPOINT"), rows)
    return int(any(one.error for one in records))


def _text(record: ValueRecord) -> str:
    return json_line(record.value).decode().rstrip("\n")
