"""Commands that fetch what tasks have produced: files, checkpoints and answers."""

import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import click

from tiflow.base.terminal import size
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import given
from tiflow.cli.common.output import byte_printer, echo, print_data, print_error, print_table, when
from tiflow.cli.common.paths import OutputPath
from tiflow.cli.common.tasks import Task, TaskType
from tiflow.errors import FailedPrecondition


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--task", type=TaskType(), help="Only files of this task.")
@click.option("--group", default="", help="Only files of this group.")
@click.option(
    "--to",
    "directory",
    type=OutputPath(),
    metavar="DIR",
    help="Copy the files to DIR, or to DIR/GROUP/TASK if there are several tasks.",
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
    from tiflow.cli.common.progress import copying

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
    if print_data(chosen, (f"{one.group}/{one.index}/{one.name}" for one in chosen)):
        pass
    elif directory is not None:
        echo(f"copied {len(chosen)} files ({size(sum(one.size_bytes for one in chosen))}) to {directory}")
    else:
        rows = [(one.group, one.index, one.name, size(one.size_bytes), one.executor) for one in chosen]
        print_table(("GROUP", "TASK", "FILE", "SIZE", "EXECUTOR"), rows)
    return 1 if found.missing else 0


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--prefix", default="", help="Only keys that begin with this.")
def checkpoints(job_id: str, prefix: str) -> None:
    """List the checkpoints of a long-running job, without their values.

    \b
    Example: tiflow job checkpoints mirror
    """
    found = tuple(one.info for one in connect().checkpoints(job_id).list(prefix))
    if not print_data(found, (one.key for one in found)):
        rows = [(one.key, size(one.size_bytes), one.attempt, when(one.updated_at_ms)) for one in found]
        print_table(("KEY", "SIZE", "ATTEMPT", "UPDATED"), rows)


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("path")
def ask(job_id: str, path: str) -> int:
    """Send a GET request to a job master or a worker, and print the answer.

    PATH is a route of the job master, or workers/NAME/PATH. The exit code is 1 if the answer has an error status.
    Use the REST API for other methods.

    \b
    Example: tiflow job ask mirror progress
    """
    reply = connect().ask(job_id, path)
    if not (given().format in ("json", "jsonl", "yaml") and print_data(reply)):
        is_open = sys.stdout.isatty() and not reply.body.endswith(b"\n")
        byte_printer(sys.stdout)(reply.body + b"\n" * is_open)
    if reply.status >= 400:
        print_error(f"the answer to {path} has the status {reply.status}")
    return int(reply.status >= 400)


def _save(path: Path, parts: Iterable[bytes], advance: Callable[[int], None]) -> None:
    """Write a file completely, or not at all."""
    from tiflow.base.files import atomic_writer
    from tiflow.security.files import is_special

    try:
        if is_special(path):  # the task chose this name, so a link is not followed
            raise FailedPrecondition(f"{path}: is not a regular file; remove it, or use another directory")
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_writer(path, mode=0o666, durable=False) as file:
            for part in parts:
                file.write(part)
                advance(len(part))
    except OSError as error:
        raise FailedPrecondition(f"{path}: cannot be written: {error.strerror}") from None
