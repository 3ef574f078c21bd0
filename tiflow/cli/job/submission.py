"""Commands that send a job file to the cluster."""

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect, outlast_outages
from tiflow.cli.common.job_file import errors_name, load, set_options
from tiflow.cli.common.names import JOB, PROJECT
from tiflow.cli.common.options import dry_run_option, given
from tiflow.cli.common.output import echo, note, print_data
from tiflow.cli.job.failures import summary
from tiflow.cli.job.results import open_results, output_option, show_results, write_results
from tiflow.cli.job.text import verdict
from tiflow.spec.names import qualified

if TYPE_CHECKING:
    from tiflow.client.handle import JobHandle
    from tiflow.spec.model import GroupSpec, JobSpec
    from tiflow.views.records import JobInfo

SHOWN_RESULTS = 10

project_option = click.option(
    "--project", default="", type=PROJECT, metavar="NAME", help="Default: that of the job file, context or token."
)
id_option = click.option(
    "--id", "job_id", default="", metavar="ID", help="Id of the job. Default: the id in FILE, or a new one."
)


@command()
@click.argument("file", type=click.Path())
@id_option
@project_option
@set_options
@output_option
@click.option("-d", "--detach", is_flag=True, help="Print the id and do not wait, like `tiflow job run`.")
@dry_run_option
def run(
    file: str, job_id: str, project: str, sets: tuple[str, ...], output: str | None, detach: bool, dry_run: bool
) -> int:
    """Submit a job, wait for it, and print its results.

    Ctrl-C does not stop the job. The exit code is 0 if all tasks succeeded and --output has their results,
    otherwise 1.

    \b
    Examples:
      tiflow job run examples/wordcount.toml
      tiflow job run examples/wordcount.toml --output counts.jsonl
      tiflow job run examples/command.toml --set count=2 --set resources.cpu=0.5 --dry-run
    """
    if detach and output is not None:
        raise click.UsageError("--detach does not wait for results; use --output with `tiflow job results`")
    if output == "-" and given().format not in ("table", "wide"):
        raise click.UsageError("--output - prints the results as JSON lines; remove -o and --json, or name a file")
    spec, project = _load(file, job_id, project, sets)
    client = connect()
    with open_results(None if dry_run else output) as results_file:
        with errors_name(file):
            if dry_run:
                _show_check(client.check(spec, project=project))
                return 0
            handle = client.submit(spec, project=project)
        if detach:
            print_id(handle)
            return 0
        outlast_outages()
        info, states = follow_job(handle, long_running=spec.framework), set()
        if results_file is not None:
            states = write_results(results_file, handle.results(outcomes=True, pickles=False))
    if not (output == "-" and given().quiet) and not print_data(info):
        with_results = {group.name for group in spec.groups if _has_results(group)}
        if results_file is None:
            _show_results(handle, info, with_results)
        if info.long_running and info.state == "failed":  # the verdict has the error, which may be cut
            note(f"output: `tiflow job logs {info.id}`")
        else:
            for line in summary(client, info) if info.failed else ():
                echo(line, err=True)
        if info.succeeded and not (with_results or info.failed):
            note(f"output: `tiflow job logs {info.id}{' --all' * (info.total > 1)}`")
    if not given().quiet or info.state != "succeeded":
        echo(verdict(info), err=True)
    return 0 if info.state == "succeeded" and "failed" not in states else 1


@command()
@click.argument("file", type=click.Path(), required=False)
@id_option
@project_option
@set_options
@click.option(
    "--from",
    "from_job",
    metavar="OLD",
    help="Start with the checkpoints of this ended long-running job; without FILE, also with its settings.",
)
@dry_run_option
def submit(
    file: str | None, job_id: str, project: str, sets: tuple[str, ...], from_job: str | None, dry_run: bool
) -> None:
    """Submit a job and print its id.

    \b
    Examples:
      tiflow job run -d examples/command.toml --id nightly --set priority=80
      tiflow job run -d mirror.toml --id mirror-2 --from mirror
    """
    from msgspec.structs import replace

    from tiflow.spec.update import master_of

    if from_job == "":
        raise click.BadParameter("is empty; name the job to continue", param_hint="--from")
    if file is None and (from_job is None or sets):
        raise click.UsageError("Missing argument 'FILE'.")
    if from_job and dry_run:
        raise click.UsageError("--dry-run cannot check the checkpoints of --from; remove one of them")
    spec, project = (None, project) if file is None else _load(file, job_id, project, sets)
    client = connect()
    with errors_name(file or f"job {from_job}"):
        if spec is None:
            old = client.spec(qualified(from_job or "", project))
            from_job = qualified(old.id, old.project)
            master_of(old)
            spec, project = replace(old, id=job_id), project or old.project
        if dry_run:
            _show_check(client.check(spec, project=project))
        else:
            print_id(client.submit(spec, from_job=from_job or "", project=project))


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--id", "new_id", default="", metavar="NEW", help="Id of the new job. Default: a new one.")
def clone(job_id: str, new_id: str) -> None:
    """Submit a job again, with the same description and items, and print the new id.

    All tasks run again. `tiflow job retry` runs only those that failed. A durable job starts from its top, with
    the same arguments and version of the code.

    \b
    Example: tiflow job run --from nightly --id nightly-2
    """
    print_id(connect().clone(job_id, new_id=new_id))


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("file", type=click.Path())
@project_option
@set_options
def update(job_id: str, file: str, project: str, sets: tuple[str, ...]) -> None:
    """Change a long-running job to what FILE says.

    The job master checks the new [config] first; if it refuses, nothing changes. Then it restarts, and starts, stops
    and replaces workers as needed. The keys path, retries, backoff, timeout, grace and [ulimits] may change, too.

    \b
    Example: tiflow job update mirror mirror.toml
    """
    spec, project = _load(file, job_id, project, sets)
    client = connect()
    with errors_name(file):
        change = client.update(qualified(job_id, project), spec)
    if print_data(change):
        return
    job_id = change.id
    echo(f"updated job {job_id}: {', '.join(change.changed)}" if change.changed else f"job {job_id} is up to date")
    if change.unchecked:
        echo("warning: the job master checks [config] when it starts; if it refuses, the job fails", err=True)
    if remedy := {"paused": "resume", "failed": "restart", "canceled": "restart"}.get(change.state):
        echo(f"the job is {change.state}; `tiflow job {remedy} {job_id}` continues it", err=True)


def _load(file: str, job_id: str, project: str, sets: tuple[str, ...]) -> "tuple[JobSpec, str]":
    """Load a job file. Warn about groups without tasks, because a misspelled pattern matches nothing."""
    from tiflow.spec.sources import with_items

    described, project = load(file, job_id, project, sets)
    spec = with_items(described)
    for group, ready in zip(described.groups, spec.groups, strict=True):
        if not ready.count:
            reason = f"no file matches {group.items_glob}" if group.items_glob else "the list of items is empty"
            echo(f"warning: group {group.name} has no tasks: {reason}", err=True)
    return spec, project


def print_id(handle: "JobHandle") -> None:
    from tiflow.cli.job.records import SubmittedJob

    if not print_data(SubmittedJob(handle.id, handle.uid)):
        echo(handle.id)


def _show_check(info: "JobInfo") -> None:
    if not print_data(info):
        tasks = "" if info.long_running else f" with {info.total} task{'s' * (info.total != 1)}"
        echo(f"would submit job {info.id}{tasks} to project {info.project}")
        for one in info.explanations:
            if one.cause == "placement":
                room = f"{one.candidates} of {one.executors} executors have room"
                echo(f"{one.group}: {room}, so the first task would start at once")
            else:
                echo(one.summary)


def follow_job(handle: "JobHandle", *, long_running: bool = False) -> "JobInfo":
    from tiflow.client.display.progress import follow

    note(f"submitted job {handle.id}")
    try:
        if long_running:
            return handle.client.wait(handle.id, progress=not given().quiet)
        updates = handle.client.watch(handle.id)
        if given().quiet:
            return deque(updates, maxlen=1)[0]
        return follow(updates, lambda: handle.info().waiting)
    except KeyboardInterrupt:
        echo(
            f"job {handle.id} has not ended; `tiflow job wait {handle.id}` waits for it, "
            f"`tiflow job cancel {handle.id}` cancels it",
            err=True,
        )
        raise


def _has_results(group: "GroupSpec") -> bool:
    from tiflow.spec.model import Command

    return not isinstance(group.work, Command) or bool(group.work.result)


def _show_results(handle: "JobHandle", info: "JobInfo", groups: set[str]) -> None:
    if not groups:
        return
    results = handle.results(outcomes=True, pickles=False)
    of_groups = (result for result in results if result.group in groups)
    # failed tasks are in the summary; in a finished job, an error says why a result cannot be shown
    shown = [result for result in islice(of_groups, SHOWN_RESULTS) if result.ok or info.state == "succeeded"]
    results.close()
    if shown:
        show_results(handle.client, info.id, shown)
    total = sum(group.total for group in info.groups if group.name in groups)
    if total > SHOWN_RESULTS and (shown or info.succeeded):
        echo(f"… {total} in total; see `tiflow job results {info.id}`, or use --output FILE")
