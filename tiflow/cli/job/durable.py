"""Commands for durable jobs."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click
from msgspec import DecodeError, json

from tiflow.base.terminal import size
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect, outlast_outages
from tiflow.cli.common.names import JOB, SCHEDULE
from tiflow.cli.common.options import given
from tiflow.cli.common.output import echo, is_wide, json_line, note, print_data, print_table, span, when
from tiflow.cli.job.records import SentSignal
from tiflow.cli.job.submission import follow_job, print_id
from tiflow.cli.job.text import cell_text, verdict
from tiflow.errors import InvalidArgument

if TYPE_CHECKING:
    from tiflow.views.steps import JobSteps, StepInfo


@command()
@click.argument("name", type=SCHEDULE)
@click.argument("words", metavar="[VALUE]... [KEY=VALUE]...", nargs=-1)
@click.option("--id", "job_id", default="", metavar="ID", help="Id of the job. Default: a new one.")
@click.option("--wait", "waits", is_flag=True, help="Wait for the job, and print its result instead of its id.")
def start(name: str, words: tuple[str, ...], job_id: str, waits: bool) -> int:
    """Start a deployed job with arguments, and print its id.

    A VALUE is JSON, or else a string. Put -- before a negative number. With --wait, the exit code is 1 unless the
    job has finished; Ctrl-C does not stop the job.

    \b
    Examples:
      tiflow job start order book 2 express=true --id order-42
      tiflow job start report '{"year": 2026}' --wait
    """
    args, kwargs = _arguments(words)
    handle = connect().function(name).options(id=job_id).start(*args, **kwargs)
    if not waits:
        print_id(handle)
        return 0
    outlast_outages()
    info = follow_job(handle)
    (result,) = handle.results(outcomes=True, pickles=False)
    value = json_line(result.value).decode().rstrip("\n")
    if not print_data(result, [value] * result.ok) and result.ok:
        echo(value)
    if not (given().quiet and result.ok):
        echo(verdict(info), err=True)
    if not result.ok:
        note(f"see `tiflow job logs {info.id}`" if info.state != "succeeded" else result.error)
    return int(not result.ok)


def _arguments(words: Sequence[str]) -> tuple[list[Any], dict[str, Any]]:
    args, kwargs = [], {}
    for word in words:
        key, equals, text = word.partition("=")
        if not (equals and key.isidentifier()):
            args.append(_value(word))
        elif key in kwargs:
            raise InvalidArgument(f"{key}: must be given only once")
        else:
            kwargs[key] = _value(text)
    return args, kwargs


def _value(text: str) -> Any:
    try:
        return json.decode(text)
    except (DecodeError, RecursionError) as error:
        if text.startswith(("{", "[", '"')):  # most likely a mistake, such as quotes that the shell has removed
            raise InvalidArgument(
                f"{text:.80}: is not valid JSON ({error}); quote it for the shell, as in '{{\"a\": 1}}'"
            ) from None
        return text


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("name")
@click.argument("value", default="null", metavar="[VALUE]")
def signal(job_id: str, name: str, value: str) -> None:
    """Send a signal to a durable job.

    The job gets VALUE from tiflow.signal(NAME).result(), now or later. VALUE is JSON, or else a string.
    Default: null.

    \b
    Example: tiflow job signal order-42 approved '{"by": "ada"}'
    """
    connect().signal(job_id, name, _value(value))
    if not print_data(SentSignal(job_id, name)):
        echo(f"sent signal {name} to job {job_id}")


@command(reads=True, stale=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--start", default=1, type=click.IntRange(1, 1 << 32), metavar="N", help="First step. Default: 1.")
@click.option("--limit", default=100, type=click.IntRange(1, 1_000), metavar="N", help="Steps to show. Default: 100.")
def steps(job_id: str, start: int, limit: int) -> None:
    """List the steps of a durable job, and the signals that it has not taken yet.

    RESULT shows None, numbers and strings; of other results only the size. A call that runs in the process of the job
    appears when it has ended.

    \b
    Example: tiflow job steps order-42
    """
    page = connect().steps(job_id, start=start, limit=limit)
    if not print_data(page, (step.number for step in page.steps)):
        print_steps(page)
        if page.next:
            note(f"{page.total} steps in total; for more: --start {page.next}")


def print_steps(page: "JobSteps") -> None:
    print_table(
        ("STEP", "KIND", "NAME", "STATE", "ATTEMPT", "TASK", "LINE", "BEGAN", "TOOK", "RESULT"),
        [
            (
                step.number,
                step.kind,
                step.child or step.name or "-",
                step.state,
                step.attempt or "-",
                f"{step.group}/{step.index}" if step.group else "-",
                step.line or "-",
                when(step.began_at_ms),
                _took(step),
                _result(step) if is_wide() else cell_text(_result(step)),
            )
            for step in page.steps
        ],
        wide=("TASK",),
    )
    if page.signals:
        echo("signals not taken yet: " + ", ".join(f"{name} ({count})" for name, count in page.signals.items()))


def _took(step: "StepInfo") -> str:
    """A step that was recorded together with its outcome has no duration."""
    took_ms = (step.ended_at_ms or step.began_at_ms) - step.began_at_ms
    return span(took_ms / 1_000) if took_ms else "-"


def _result(step: "StepInfo") -> str:
    if step.due_at_ms:
        return f"{'times out' if step.name == 'timeout' else 'ends'} {when(step.due_at_ms)}"
    return step.error or step.preview or (f"({size(step.size_bytes)})" if step.size_bytes else "-")
