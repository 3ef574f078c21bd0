"""`tiflow job stack`: the stack trace of a running Python task."""

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.output import echo, print_data
from tiflow.cli.common.tasks import Task, TaskType
from tiflow.cli.job.text import task_name


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("task", metavar="[TASK]", type=TaskType(), required=False)
def stack(job_id: str, task: Task | None) -> None:
    """Print the stack trace of a running Python task.

    The output covers all threads and waiting coroutines. The task keeps running undisturbed.

    TASK is INDEX, GROUP/INDEX or the name of a member. Default: the first task that is running.

    \b
    Examples:
      tiflow job stack nightly
      tiflow job stack nightly convert/3 --watch
      tiflow job stack mirror worker-0 --json
    """
    job = connect().job(job_id)
    found = job.stack() if task is None else job.stack(task.index, group=task.group)
    if not print_data(found, [task_name(found)]):
        echo(f"task {task_name(found)}, attempt {found.attempt}, on executor {found.executor}", bold=True)
        echo()
        echo(str(found), indent=0)
