"""`tiflow job run`."""

import os
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from shlex import quote
from typing import Any

import click

from tiflow.cli.common import job_file
from tiflow.cli.common.command import CliCommand
from tiflow.cli.common.connection import connect, outlast_outages
from tiflow.cli.common.names import JOB, SCHEDULE
from tiflow.cli.common.options import dry_run_option, given
from tiflow.cli.common.output import echo, json_line, note, plural, print_data, print_outcome, shows_data
from tiflow.cli.job.details import print_errors
from tiflow.cli.job.records import JobIdentity
from tiflow.cli.job.results import explaining, open_results, output_option, show_results, write_results
from tiflow.cli.job.task_list import PAGE
from tiflow.cli.job.text import verdict
from tiflow.client.jobs.job import Job
from tiflow.errors import InvalidArgument, NotFound, TiflowError
from tiflow.spec.model import JobSpec
from tiflow.spec.names import in_project, qualified
from tiflow.views.attempts import JobDetails
from tiflow.views.records import JobInfo

SHOWN_RESULTS = 10


class _RunCommand(CliCommand):
    """Passes the words after `--` separately, because click would mix them with the other arguments."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        ctx.params["after_dashes"] = args[end + 1 :]
        return rest


@click.command(cls=_RunCommand)
@click.argument("words", metavar="[FILE | FUNCTION [ARGUMENT]... | -- COMMAND]", nargs=-1, type=click.Path())
@click.option(
    "--id", "job_id", default="", metavar="ID", help="Id of the job. Default: the id in FILE, or a new one."
)
@job_file.project_option
@job_file.set_options
@click.option("--from", "from_job", type=JOB, metavar="ID", help="Run a copy of this job.")
@click.option("--schedule", type=SCHEDULE, metavar="NAME", help="Start a run of this schedule now.")
@click.option("-d", "--detach", is_flag=True, help="Print the id of the job, and do not wait for it.")
@output_option
@dry_run_option
def run(
    words: tuple[str, ...],
    after_dashes: list[str],
    *,
    job_id: str,
    project: str,
    sets: tuple[str, ...],
    from_job: str | None,
    schedule: str | None,
    detach: bool,
    output: str | None,
    dry_run: bool,
) -> int:
    """Run a job file, a deployed function or a command, wait for the job, and print its results.

    Each ARGUMENT of a function is VALUE or KEY=VALUE, and is converted according to the function's type hints. A
    VALUE is parsed as JSON if the result fits the type, and is otherwise taken as a string. Put -- before a negative
    number.

    A COMMAND runs without a shell, and its output is printed while it runs.

    A FILE with `cron` runs once, as if it were scheduled for now. Only `tiflow deploy` creates its schedule.

    --from ID runs all tasks of an earlier job again.

    --schedule waits for the schedule's earlier runs, and works even if it is paused. A FUNCTION that has a cron
    schedule also waits for these runs.

    Ctrl-C does not stop the job. The exit code is 0 if the job succeeded and its results could be read, otherwise 1.

    \b
    Examples:
      tiflow job run wordcount.toml --output counts.jsonl
      tiflow job run shop/order book 2 express=true --id order-42 --detach
      tiflow job run --set gpu=1 --set retries=2 -- python train.py
      tiflow job run --from nightly --id nightly-2
    """
    if output is not None and (detach or dry_run):
        raise click.UsageError("--output needs the results, so it cannot be used with --detach or --dry-run")
    if output == "-" and given().format not in ("table", "wide"):
        raise click.UsageError("--output - prints the results as JSON lines; remove -o and --json, or specify a file")
    if from_job == "":
        raise click.BadParameter("is empty", param_hint="--from")
    if from_job and dry_run:
        raise click.UsageError("--from cannot be used with --dry-run")
    if schedule and any((words, after_dashes, from_job, job_id, sets, dry_run)):
        raise click.UsageError("--schedule runs the schedule's job unchanged; remove the other arguments")
    if not (words or after_dashes or from_job or schedule):
        raise click.UsageError("specify a job file, a deployed function, -- COMMAND, or --from ID")
    is_command = bool(after_dashes) and not words
    is_file = bool(words) and _is_file(words[0])
    if from_job and (words or after_dashes):
        raise click.UsageError("--from runs a copy of a job unchanged; remove the other arguments")
    if is_file and (words[1:] or after_dashes):
        raise click.UsageError(
            f"the job file {words[0]} takes no arguments; to run it as a command, put -- before it"
        )

    with open_results(output) as results_file:
        if is_command or is_file:
            source = "command" if is_command else words[0]
            if is_command:
                spec, project = job_file.parse(_command_tree(after_dashes, sets), source, job_id, project)
            else:
                spec, project = job_file.load_for_now(source, job_id, project, sets)
            spec = _with_items(spec)
            with job_file.errors_name(source):
                if dry_run:
                    _show_check(connect().start(spec, project=project or None, dry_run=True))
                    return 0
                job = connect().start(spec, project=project or None)
        elif schedule:
            job = _trigger(qualified(schedule, project))
        elif from_job:
            job = _start_from(qualified(from_job, project), job_id, sets)
        elif dry_run:
            raise click.UsageError("--dry-run needs a job file or a command")
        else:
            job = _start_function(qualified(words[0], project), [*words[1:], *after_dashes], job_id, sets)
        if not job.is_new:
            note(f"joined the existing job {job.id} instead of starting a new one")
        if detach:
            print_outcome(JobIdentity(job.id, job.uid, job.is_new), job.id)
            return 0
        prints_logs = is_command and output != "-" and not shows_data()
        info = _wait(job, prints_logs)
        is_complete = True
        if results_file is not None:
            is_complete = "failed" not in write_results(results_file, job.results(details=True, pickles=False))

    if not (output == "-" and given().quiet) and not print_data(info):
        details = job.info(details=True, steps_limit=1)
        if results_file is None and not is_command:
            is_complete = _show_results(job, details)
        is_explained = prints_logs and info.total == 1  # the task's output and the verdict already explain a failure
        if info.state != "succeeded" and not is_explained:
            print_errors(details, err=True)
    if not given().quiet or info.state != "succeeded":
        echo(verdict(info), err=True)
    return 0 if info.state == "succeeded" and is_complete else 1


def _is_file(word: str) -> bool:
    """Whether the word names a job file, not a deployed function. The file may be a pipe, such as /dev/stdin."""
    if word.endswith(".py"):
        raise InvalidArgument(
            f"{word}: is not a job file; run `tiflow job run -- python {quote(word)}`, or deploy its workflows with "
            f"`tiflow deploy {quote(word)}`"
        )
    return word.endswith(".toml") or (not word.isidentifier() and os.path.exists(word))


def _command_tree(argv: list[str], sets: Sequence[str]) -> dict[str, Any]:
    tree = job_file.with_sets({}, sets)
    if "argv" in tree:
        raise InvalidArgument("--set argv: conflicts with the command after --; remove one of them")
    return tree | {"argv": argv}


def _with_items(described: JobSpec) -> JobSpec:
    """Read the items of a job. Warn about a job without tasks, because a misspelled pattern matches nothing."""
    from tiflow.spec.data.sources import with_items

    spec = with_items(described)
    task = described.task
    if not spec.task.count:
        reason = f"no file matches {task.items_glob}" if task.items_glob else "the list of items is empty"
        echo(f"warning: the job has no tasks: {reason}", err=True)
    return spec


def _start_from(old_id: str, job_id: str, sets: Sequence[str]) -> Job[Any]:
    if sets:
        raise click.UsageError("--set, --on-failure and --on-success need a job file or a command")
    return connect().start(from_job=old_id, id=job_id or None)


def _trigger(schedule: str) -> Job[Any]:
    job = connect().schedules.trigger(schedule)
    with suppress(TiflowError):  # the run has started, so its id must be printed
        for event in job.history().events:
            if event.kind == "warning":
                echo(f"warning: {event.message}", err=True)
    return job


def _start_function(name: str, words: Sequence[str], job_id: str, sets: Sequence[str]) -> Job[Any]:
    if "/" in name and not (words or job_id or sets):
        with suppress(NotFound):
            schedule = connect().schedules.get(name.replace("/", ".", 1))
            if schedule.app:
                return _trigger(schedule.name)
    args, kwargs = [], {}
    for word in words:
        key, equals, text = word.partition("=")
        if not (equals and key.isidentifier()):
            args.append(word)
        elif key in kwargs:
            raise InvalidArgument(f"{key}: must be given only once")
        else:
            kwargs[key] = text
    options = {key.replace("-", "_"): value for key, value in job_file.with_sets({}, sets).items()}
    if job_id:
        options["id"] = job_id
    try:
        function = connect().function(name).options(**options)
    except TypeError as error:
        raise InvalidArgument(f"--set: {error}") from None
    return function._start_words(args, kwargs)


def _show_check(info: JobInfo) -> None:
    if print_data(info):
        return
    echo(f"would start job {info.id} with {plural(info.total, 'task')}{in_project(info.project)}")
    for one in info.explanations:
        if one.cause == "placement":
            room = f"{one.candidates} of {one.executors} executors have room"
            echo(f"{room}, so the first task would start at once")
        else:
            echo(one.summary)


def _wait(job: Job[Any], prints_logs: bool) -> JobInfo:
    if job.is_new:
        note(f"started job {job.id}")
    outlast_outages()
    try:
        if prints_logs:
            info = job.info()
            if info.total <= PAGE:
                from tiflow.cli.job.log_printer import LogPrinter

                with explaining(job):
                    LogPrinter(job, names_tasks=info.total > 1).follow_tasks(info, (), from_first=True)
        return job.wait(progress=not given().quiet)
    except KeyboardInterrupt:
        echo(
            f"job {job.id} has not ended; `tiflow job wait {job.id}` waits for it, "
            f"`tiflow job cancel {job.id}` cancels it",
            err=True,
        )
        raise


def _show_results(job: Job[Any], info: JobDetails) -> bool:
    """Print the first results. Return False if a workflow has no result that can be printed."""
    from tiflow.spec.model import Command

    if info.spec is None:
        return True
    if info.is_workflow or (info.version and not info.is_map):
        (result,) = job.results(details=True, pickles=False)
        if result.ok:
            echo(json_line(result.value).decode().rstrip("\n"))
            if isinstance(result.value, bytes):
                echo("the result is bytes, and is printed in base64", err=True)
        elif info.state == "succeeded":
            echo(result.error, err=True)
        return result.ok
    if isinstance(info.spec.task.work, Command) and not info.spec.task.work.result:
        if info.succeeded and not info.failed:
            note(f"to see the output: tiflow job logs {info.id} --all")
        return True
    results = job.results(details=True, pickles=False)
    first = islice(results, SHOWN_RESULTS)
    # Failed tasks are listed with the errors. If the job succeeded, an error says why a result cannot be shown.
    shown = [result for result in first if result.ok or info.state == "succeeded"]
    results.close()
    if shown:
        show_results(shown)
    if info.total > SHOWN_RESULTS and (shown or info.succeeded):
        echo(f"… {info.total} in total; see `tiflow job results {info.id}`, or use --output FILE")
    return True
