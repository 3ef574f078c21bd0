"""The API with which plug-ins write commands that behave like the built-in ones.

A plug-in registers a command, or a group of commands, with an entry point in the group `tiflow.commands`::

    @command(reads=True)
    @click.argument("job_id", type=JOB)
    def primes(job_id):
        '''Show how many primes a job has found.'''
        status = connect().job(job_id).info().members[0].status
        if not print_data(status, [job_id]):
            print_fields([("found", status["found"])])

A command returns its exit code, or None for 0. If it raises a `TiflowError`, tiflow prints the message as one line
and exits with the code of the error.

A command cannot load pickles. Read the values of a job with `Job.results(pickles=False)`.
"""

from collections.abc import Iterable
from typing import Any

from msgspec import msgpack

from tiflow.cli.common.command import Group, command, only_on_linux
from tiflow.cli.common.connection import connect, outlast_outages
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import given
from tiflow.cli.common.output import echo, is_wide, note, print_data, print_fields, print_table, span, when
from tiflow.errors import InvalidArgument
from tiflow.spec.model import Framework
from tiflow.views.records import JobInfo, Progress

__all__ = [
    "JOB",
    "Group",
    "Progress",
    "command",
    "connect",
    "echo",
    "is_wide",
    "load_config",
    "note",
    "only_on_linux",
    "print_data",
    "print_fields",
    "print_table",
    "show_progress",
    "span",
    "when",
]


def load_config(file: str, job_type: str) -> dict[str, Any]:
    """Return the table `[config]` of a job file.

    Raises:
        InvalidArgument: The file is not a valid job file, or its type is not `job_type`.
    """
    from tiflow.spec.job_file import load_job  # slow to import

    work = load_job(file).groups[0].work
    if not isinstance(work, Framework) or work.type != job_type:
        raise InvalidArgument(f'{file}: type: must be "{job_type}"; `tiflow job run --dry-run` checks other jobs')
    if not work.config:
        return {}
    return msgpack.decode(work.config, type=dict[str, Any])


def show_progress(updates: Iterable[JobInfo]) -> None:
    """Show the progress that a job master reports, until `updates` ends. With --quiet, only wait.

    After this call, the client that `connect` returns retries its reads during an outage of the masters.

    Args:
        updates: One or more results of `Job.info`, usually from a generator that polls.
    """
    from tiflow.client.display.progress import follow  # slow to import

    outlast_outages()
    if given().quiet:
        for _ in updates:
            pass
    else:
        follow(updates, retries=False)
