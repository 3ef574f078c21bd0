"""`tiflow job files`."""

from collections.abc import Callable, Iterable
from dataclasses import asdict
from pathlib import Path

import click

from tiflow.base.terminal import size
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import given
from tiflow.cli.common.output import echo, plural, print_data, print_table
from tiflow.cli.common.paths import OutputPath
from tiflow.cli.common.tasks import TASK
from tiflow.cli.job.task_list import items_of
from tiflow.cli.job.text import item_cell
from tiflow.errors import FailedPrecondition


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--task", type=TASK, metavar="INDEX", help="Only files of this task.")
@click.option(
    "--to",
    "directory",
    type=OutputPath(),
    metavar="DIR",
    help="Copy the files to DIR, or to DIR/INDEX if there are several tasks.",
)
def files(job_id: str, task: int | None, directory: str | None) -> int:
    """List or download the output files of a job.

    A job keeps the files that match its `outputs`, for example outputs = ["*.csv"], until it is deleted. The exit
    code is 1 if an executor that stores some of these files does not respond.

    The list names the item of each file's task. With --to, -o jsonl prints this list too.

    \b
    Examples:
      tiflow job files nightly
      tiflow job files nightly --task 3 --to reports
    """
    from tiflow.client.display.progress_bar import ProgressBar

    job = connect().job(job_id)
    found, info = job.files(), job.info()
    chosen = tuple(one for one in found if task in (None, one.index))
    total_bytes = sum(one.size_bytes for one in chosen)
    if directory is not None:
        alone, done_bytes = info.total == 1, 0

        def advance(size_bytes: int) -> None:
            nonlocal done_bytes
            done_bytes += size_bytes
            bar.show(done_bytes, total_bytes, f"{size(done_bytes)} of {size(total_bytes)}")

        with ProgressBar(quiet=given().quiet) as bar:
            for one in chosen:
                _save(one.path_below(Path(directory), alone=alone), one.read(), advance)
    for line in found.missing:
        echo(line, err=True)
    items = items_of(job, info, sorted({one.index for one in chosen}))
    records = [asdict(one) | {"item": items.get(one.index)} for one in chosen]
    if print_data(records, (f"{one.index}/{one.name}" for one in chosen)):
        pass
    elif directory is not None:
        echo(f"copied {plural(len(chosen), 'file')} ({size(total_bytes)}) to {directory}")
    else:
        rows = [
            (one.index, one.name, size(one.size_bytes), one.executor, item_cell(items.get(one.index)))
            for one in chosen
        ]
        print_table(("TASK", "FILE", "SIZE", "EXECUTOR", "ITEM"), rows, wide=() if items else ["ITEM"])
    return 1 if found.missing else 0


def _save(path: Path, parts: Iterable[bytes], advance: Callable[[int], None]) -> None:
    """Write a file completely, or not at all."""
    from tiflow.base.files import atomic_writer
    from tiflow.security.files import is_special

    try:
        if is_special(path):  # the task chose this name, so never follow a link
            raise FailedPrecondition(f"{path}: is not a regular file; remove it, or use another directory")
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_writer(path, mode=0o666, durable=False) as file:
            for part in parts:
                file.write(part)
                advance(len(part))
    except OSError as error:
        raise FailedPrecondition(f"{path}: cannot be written: {error.strerror}") from None
