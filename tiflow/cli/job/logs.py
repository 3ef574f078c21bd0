"""`tiflow job logs`: chooses the tasks whose output is printed."""

from collections.abc import Iterable
from itertools import islice
from typing import Any

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect, outlast_outages
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import Duration
from tiflow.cli.common.output import echo, end_with_reader, note, print_data
from tiflow.cli.common.tasks import Task, TaskType
from tiflow.cli.job.task_list import each_placed_task, each_task, groups_of, in_group
from tiflow.cli.job.text import task_name
from tiflow.client.job import Job
from tiflow.errors import NotFound
from tiflow.views.records import JobInfo, TaskInfo
from tiflow.views.steps import StepInfo

SHOWN_FAILED = 5
_NUMBER = click.IntRange(0, 1_000_000_000)


@command(follows=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--task", type=TaskType(), help="Only this task.")
@click.option(
    "--step", type=click.IntRange(1, 1 << 32), metavar="N", help="Print the output of this step of a workflow."
)
@click.option("--failed", is_flag=True, help="All tasks that failed.")
@click.option("--all", "every", is_flag=True, help="All tasks.")
@click.option("--group", default="", help="Only tasks of this group.")
@click.option("--attempt", default=0, type=_NUMBER, metavar="N", help="Attempt number. Default: the newest.")
@click.option("-p", "--previous", is_flag=True, help="Print the previous attempt.")
@click.option(
    "-f", "--follow", is_flag=True, help="Keep printing until the attempt ends, or with --all until the job ends."
)
@click.option("--tail", type=_NUMBER, metavar="N", help="Only the last N lines of each stream.")
@click.option(
    "--since", "since_s", type=Duration(1, 366 * 86_400_000), help="Only recent output, for example the last 10m."
)
@click.option("--timestamps", is_flag=True, help="Begin each line with the time when it was written.")
@click.option("--stdout", "only_stdout", is_flag=True, help="Only stdout.")
@click.option("--stderr", "only_stderr", is_flag=True, help="Only stderr.")
@click.option("--stack", is_flag=True, help="Print the stack trace of a running Python task instead.")
def logs(
    job_id: str,
    *,
    task: Task | None,
    failed: bool,
    every: bool,
    group: str,
    attempt: int,
    previous: bool,
    step: int | None,
    follow: bool,
    tail: int | None,
    since_s: float | None,
    timestamps: bool,
    only_stdout: bool,
    only_stderr: bool,
    stack: bool,
) -> int:
    """Print the output of tasks, or the stack trace of a running Python task.

    By default, this prints the output of the first failed tasks. If no task failed, it prints the output of all
    tasks. When several tasks are printed, each line begins with [GROUP/INDEX].

    For a workflow, it prints all attempts of the function and its steps, one after the other. --tail applies to each
    attempt, and --follow continues until the job has ended.

    A task's stdout goes to stdout, and its stderr to stderr. Control characters are escaped on a terminal, but not in
    a pipe or a file. Timestamps are accurate to one second, or to 0.1% of the attempt's running time.

    --stack makes --task, or the first task that is running, write the stacks of its threads to its stderr, and prints
    them. It works even if the task is stuck in C code, and requires the submitter role.

    \b
    Examples:
      tiflow job logs nightly --failed --tail 5
      tiflow job logs nightly --all -f --timestamps
      tiflow job logs nightly --task convert/3 --previous --stderr
      tiflow job logs order-42 --step 7
      tiflow job logs nightly --since 10m
      tiflow job logs nightly --task convert/3 --stack
    """
    from tiflow.cli.job.log_printer import LogPrinter

    if bool(task) + bool(step) + failed + every > 1:
        raise click.UsageError("--task, --step, --failed and --all are mutually exclusive")
    if attempt and previous:
        raise click.UsageError("--attempt and --previous are mutually exclusive")
    stream = ""
    if only_stdout != only_stderr:
        stream = "stdout" if only_stdout else "stderr"
    if task:
        task = task.of(group)
    if stack:
        chooses_output = attempt or previous or tail is not None or since_s or timestamps or stream or follow
        if step or failed or every or chooses_output:
            raise click.UsageError("--stack can only be combined with --task and --group")
        _print_stack(job_id, task, group)
        return 0
    job = connect().job(job_id)
    info = job.info()
    if follow:
        outlast_outages()
        end_with_reader()
    printer = LogPrinter(job, stream=stream, since=since_s or 0, tail_lines=tail, timestamps=timestamps)
    if step:
        found = _call_step(job, step)
        task = Task(found.group, found.index)
        printer.print_task(task, _previous(job, task) if previous else attempt or found.attempt, follow)
        return 0
    several = None
    if info.durable and not (task or failed or group or attempt or previous):
        return printer.print_attempts(info, follow)
    if not (task or failed or every):
        several = _first_failed(job, info, group)
        if not several:
            task = _main_task(info, group)
        elif len(several) == 1:
            task = Task(several[0].group, several[0].index)
    if task is not None:
        task = in_group(info, task)
        printer.print_task(task, _previous(job, task) if previous else attempt, follow)
        return 0
    states = ("failed",) if failed else ()
    if follow and not (several or info.ended or attempt or previous):
        return printer.follow_tasks(info, group, states)
    if failed and next(each_task(job, info, group, states, page=1), None) is None:
        note(f"job {job_id} has no failed tasks")
        return 0
    chosen: Iterable[TaskInfo] = several or each_placed_task(job, info, group, states)
    return printer.print_tasks(chosen, attempt, previous)


def _print_stack(job_id: str, task: Task | None, group: str) -> None:
    job = connect().job(job_id)
    found = job.stack(group=group) if task is None else job.stack(task.index, group=task.group)
    if not print_data(found, [task_name(found)]):
        echo(f"task {task_name(found)}, attempt {found.attempt}, on executor {found.executor}", bold=True)
        echo()
        echo(found.text.rstrip(), indent=0)


def _call_step(job: Job[Any], number: int) -> StepInfo:
    """Return the step with this number. Raises NotFound unless it is a call."""
    page = job.info(details=True, steps_from=number, steps_limit=1).steps
    if not (page and page.steps and page.steps[0].number == number):
        raise NotFound(f"job {job.id} has no step {number}; `tiflow job get {job.id}` lists the steps of a workflow")
    step = page.steps[0]
    if step.child:
        raise NotFound(f"step {number} is a separate job; use `tiflow job logs {step.child}`")
    if not step.group:
        raise NotFound(f"step {number} of job {job.id} has no output, because it is a {step.kind} and not a call")
    return step


def _first_failed(job: Job[Any], info: JobInfo, group: str) -> list[TaskInfo]:
    groups, found = groups_of(info, group), []
    total, failed = sum(one.total for one in groups), sum(one.failed for one in groups)
    if total > 1 and failed:
        found = list(islice(each_task(job, info, group, ("failed",), page=SHOWN_FAILED), SHOWN_FAILED))
    if len(found) == 1:
        note(f"output of failed task {task_name(found[0])}, one of {total} tasks; choose another with --task")
    elif found and failed > len(found):
        note(f"output of {len(found)} of the {failed} failed tasks; --failed shows all of them")
    elif found:
        note(f"output of the {failed} failed tasks; choose others with --task or --all")
    return found


def _main_task(info: JobInfo, group: str) -> Task | None:
    """Return the only task; None for other jobs."""
    groups = [one for one in groups_of(info, group) if one.total]
    if sum(one.total for one in groups) != 1:
        return None
    return Task(groups[0].name, 0)


def _previous(job: Job[Any], task: Task) -> int:
    (found,) = job.tasks(group=task.group, start=task.index, limit=1)
    if found.attempt <= 1:
        raise NotFound(f"task {task_name(task)} of job {job.id} has no previous attempt; remove --previous")
    return found.attempt - 1
