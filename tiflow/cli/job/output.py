"""Commands that fetch what tasks have produced: results, logs and files."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import IO, TYPE_CHECKING

import click

from tiflow.cli.command import command
from tiflow.cli.connection import connect
from tiflow.cli.names import JOB
from tiflow.cli.options import given
from tiflow.cli.output import byte_printer, echo, json_line, print_data, print_record, print_table
from tiflow.cli.tasks import Task, TaskType
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.terminal import size
from tiflow.values import parse_duration_ms

if TYPE_CHECKING:
    from tiflow.client.client import Client
    from tiflow.client.results import Result


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--output", default="-", metavar="FILE", help="File to write to. Default: - (stdout).")
@click.option("--unordered", is_flag=True, help="Print results in the order in which tasks end.")
@click.option("--rerun-lost", is_flag=True, help="Run tasks of an ended job again if their results are lost.")
def results(job_id: str, output: str, unordered: bool, rerun_lost: bool) -> int:
    """Print the results of a job.

    Each task is a line with a JSON object, printed as soon as the result is available. The exit code is 0 if all
    tasks succeeded and their results could be printed, otherwise 1.

    Python values are converted: tuples and sets to arrays, dataclasses to objects, and dates, NaN and infinities to
    strings. Other objects, and values that need a pickle of more than 1 MiB, can only be read in Python: their lines
    have an error and no value.

    \b
    Examples:
      tiflow job results nightly | jq .value
      tiflow job results nightly --output results.jsonl
    """
    client = connect()
    with open_results(output) as file:
        assert file is not None, "output has a default"
        found = client.results(job_id, ordered=not unordered, outcomes=True, pickles=False, rerun_lost=rerun_lost)
        states = write_results(file, found)
    return 0 if states <= {"succeeded"} else 1


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option(
    "--task", type=TaskType(), help="Task, or member of a long-running job. Default: a failed one, or the first."
)
@click.option("--group", default="", help="Group of the task. Default: the first one.")
@click.option(
    "--attempt", default=0, type=click.IntRange(0), metavar="N", help="Attempt number. Default: the newest."
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing until the attempt has ended.")
@click.option("--since", metavar="DURATION", help="Only output of this last period, for example 10m.")
@click.option("--stdout", "only_stdout", is_flag=True, help="Only stdout.")
@click.option("--stderr", "only_stderr", is_flag=True, help="Only stderr.")
def logs(
    job_id: str,
    task: Task | None,
    group: str,
    attempt: int,
    follow: bool,
    since: str | None,
    only_stdout: bool,
    only_stderr: bool,
) -> None:
    """Print the output of a task.

    Its stdout goes to stdout, its stderr to stderr. Control characters are escaped on a terminal, but not in a pipe
    or a file.

    \b
    Examples:
      tiflow job logs nightly --task 3
      tiflow job logs nightly --task convert/3 -f --stderr
      tiflow job logs nightly --task 3 --attempt 1 --since 10m
      tiflow job logs replicate --task worker-0
    """
    since_s = parse_duration_ms(since, "--since", 1, 366 * 86_400_000) / 1_000 if since else 0.0
    stream = "" if only_stdout == only_stderr else "stdout" if only_stdout else "stderr"
    client = connect()
    chosen = task.of(group) if task else _default_task(client, job_id, group)
    chunks = client.logs(
        job_id, chosen.index, group=chosen.group, attempt=attempt, follow=follow, stream=stream, since_s=since_s
    )
    print_out, print_err = byte_printer(sys.stdout), byte_printer(sys.stderr)
    for chunk in chunks:
        if given().format in ("json", "jsonl", "yaml"):
            text = chunk.data.decode(errors="replace")
            print_record({"stream": chunk.stream, "attempt": chunk.attempt, "data": text})
            continue
        (print_err if chunk.stream == "stderr" else print_out)(chunk.data)


def _default_task(client: "Client", job_id: str, group: str) -> Task:
    """Return a task with the most frequent error, or else the first task. Name it if there are others."""
    groups = [one for one in client.get(job_id).groups if group in ("", one.name)]
    total = sum(one.total for one in groups)
    if total <= 1:
        return Task(group, 0)
    failed = []
    with suppress(FailedPrecondition):  # masters of the previous release
        failed = [Task(one.group, one.index) for one in client.errors(job_id).errors if group in ("", one.group)]
    task = failed[0] if failed else Task(groups[0].name, 0)
    name = f"{'failed task' if failed else 'task'} {task.group}/{task.index}"
    echo(f"output of {name}, one of {total} tasks; choose another with --task", err=True)
    return task


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--task", type=TaskType(), help="Only files of this task.")
@click.option("--group", default="", help="Only files of this group.")
@click.option(
    "--to", "directory", metavar="DIR", help="Copy the files to DIR, or to DIR/GROUP/TASK if there are several tasks."
)
def files(job_id: str, task: Task | None, group: str, directory: str | None) -> int:
    """List the output files of a job, or copy them here.

    A job keeps the files that match its `outputs`, for example outputs = ["*.csv"], until it is deleted. The exit
    code is 1 if an executor with such files does not respond.

    \b
    Examples:
      tiflow job files nightly
      tiflow job files nightly --task 3 --to reports
    """
    from tiflow.cli.progress import copying

    index = None
    if task is not None:
        task = task.of(group)
        group, index = task.group, task.index
    client = connect()
    found = client.files(job_id)
    chosen = tuple(one for one in found if group in ("", one.group) and index in (None, one.index))
    if directory is not None:
        alone = client.get(job_id).total == 1
        with copying(sum(one.size_bytes for one in chosen)) as advance:
            for one in chosen:
                _save(one.path_below(Path(directory), alone=alone), client.read_file(one), advance)
    for line in found.missing:
        echo(line, err=True)
    if print_data(chosen):
        pass
    elif directory is not None:
        echo(f"copied {len(chosen)} files ({size(sum(one.size_bytes for one in chosen))}) to {directory}")
    else:
        rows = [(one.group, one.index, one.name, size(one.size_bytes), one.executor) for one in chosen]
        print_table(("GROUP", "TASK", "FILE", "SIZE", "EXECUTOR"), rows)
    return 1 if found.missing else 0


@contextmanager
def open_results(output: str | None) -> Iterator[IO[bytes] | None]:
    """Open the file for results before the job is submitted, so that a wrong name is found first. It keeps its
    content until `write_results` has results."""
    if output is None:
        yield None
    elif output == "-":
        yield sys.stdout.buffer
    else:
        try:
            file = open(output, "ab")  # noqa: SIM115  closed below
        except OSError as error:
            raise InvalidArgument(
                f"--output = {output}: cannot be written ({error.strerror}); use another file, or - for stdout"
            ) from None
        with file:
            yield file


def write_results(file: IO[bytes], results: "Iterable[Result]") -> set[str]:
    """Write results as JSON lines, with a warning about the first one that is missing. Return their states."""
    from tiflow.spec.python.json_copy import with_named_floats

    states: set[str] = set()
    first = list(islice(results := iter(results), 1))
    if file is not sys.stdout.buffer:
        with suppress(OSError):  # a pipe or a device
            file.truncate(0)
    for result in chain(first, results):
        line = json_line(result)
        if b"null" in line and result.value is not None:
            line = json_line({**vars(result), "value": with_named_floats(result.value)})
        file.write(line)
        if file is sys.stdout.buffer:
            file.flush()  # a program that reads from a pipe gets each result immediately
        if result.state == "failed" and "failed" not in states:
            echo(f"warning: results are missing; first: {result.group}/{result.index}: {result.error}", err=True)
        states.add(result.state)
    return states


def _save(path: Path, parts: Iterable[bytes], advance: Callable[[int], None]) -> None:
    """Write a file completely, or not at all."""
    draft = path.with_name(f".{path.name}.part")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(draft, "wb") as file:
            for part in parts:
                file.write(part)
                advance(len(part))
        draft.replace(path)
    except OSError as error:
        raise FailedPrecondition(f"{path}: cannot be written: {error.strerror}") from None
