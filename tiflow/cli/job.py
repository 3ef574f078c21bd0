"""`tiflow job`: submits, watches and manages jobs."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import IO, TYPE_CHECKING

import click

from tiflow.cli.common import (
    ago,
    byte_printer,
    client_options,
    connect,
    echo,
    errors_name,
    json_line,
    local_time,
    print_fields,
    print_json,
    print_table,
    size,
    span,
)
from tiflow.cli.tasks import Task, TaskType
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.terminal import escape
from tiflow.values import parse_duration_ms

if TYPE_CHECKING:
    from tiflow.client.client import Client
    from tiflow.client.results import Result
    from tiflow.spec.model import GroupSpec, JobSpec
    from tiflow.spec.views import JobInfo

SHOWN_RESULTS = 10
SHOWN_FAILURES = 5
SHOWN_MEMBERS = 100
CELL_CHARS = 80


@click.group()
def job() -> None:
    """Submit, watch and manage jobs.

    A job is described by a TOML file; see examples/ and docs/job-files.md.
    """


@job.command()
@click.argument("file", type=click.Path())
@click.option(
    "--id", "job_id", default="", metavar="ID", help="Id of the job. Default: the id in FILE, or a new one."
)
@click.option("--output", metavar="FILE", help="Write all results to FILE, as one JSON object per line; -: stdout.")
@client_options
def run(file: str, job_id: str, output: str | None, master_addrs: str | None, as_json: bool) -> int:
    """Submit a job, wait for it, and print its results.

    Ctrl-C does not stop the job. The exit code is 0 if all tasks succeeded, otherwise 1.

    \b
    Examples:
      tiflow job run examples/wordcount.toml
      tiflow job run examples/wordcount.toml --output counts.jsonl
    """
    from tiflow.cli.progress import follow

    spec = _load(file, job_id)
    with connect(master_addrs) as client, _results_file(output) as results_file:
        with errors_name(file):
            handle = client.submit(spec)
        echo(f"submitted job {handle.id}", err=True)
        try:
            reported: set[tuple[str, int]] = set()
            info = follow(client.watch(handle.id), lambda: _reasons(client.get(handle.id), reported))
        except KeyboardInterrupt:
            echo(
                f"job {handle.id} has not ended; `tiflow job wait {handle.id}` waits for it, "
                f"`tiflow job cancel {handle.id}` cancels it",
                err=True,
            )
            raise
        if results_file is not None:
            _write_results(results_file, handle.results(outcomes=True, pickles=False))
        if as_json:
            print_json(info)
        else:
            if results_file is None:
                _show_results(client, info, {group.name for group in spec.groups if _has_results(group)})
            _show_failures(client, info)
        echo(_verdict(info), err=True)
    return 0 if info.state == "Finished" else 1


@job.command()
@click.argument("file", type=click.Path(), required=False)
@click.option(
    "--id", "job_id", default="", metavar="ID", help="Id of the job. Default: the id in FILE, or a new one."
)
@click.option(
    "--from",
    "from_job",
    metavar="OLD",
    help="Start with the checkpoints of this ended long-running job; without FILE, also with its settings.",
)
@client_options
def submit(file: str | None, job_id: str, from_job: str | None, master_addrs: str | None, as_json: bool) -> None:
    """Submit a job and print its id.

    \b
    Examples:
      tiflow job submit examples/command.toml --id nightly
      tiflow job submit replicate.toml --id replicate-2 --from replicate
    """
    from msgspec.structs import replace

    from tiflow.spec.update import master_of

    if from_job == "":
        raise click.BadParameter("is empty; name the job to continue", param_hint="--from")
    if file is None and from_job is None:
        raise click.UsageError("Missing argument 'FILE'.")
    spec = None if file is None else _load(file, job_id)
    with connect(master_addrs) as client, errors_name(file or f"job {from_job}"):
        if spec is None:
            old = client.spec(from_job or "")
            master_of(old)
            spec = replace(old, id=job_id)
        handle = client.submit(spec, from_job=from_job or "")
    if as_json:
        print_json({"id": handle.id, "uid": handle.uid})
    else:
        echo(handle.id)


@job.command(name="list")
@click.option("--state", default="", help="Only jobs in this state, for example Running or Failed.")
@click.option("--limit", default=100, type=click.IntRange(1, 1000), help="Maximum number of jobs. Default: 100.")
@click.option("--before", default=0, metavar="UID", help="Only jobs older than this uid, for the next page.")
@client_options
def list_(state: str, limit: int, before: int, master_addrs: str | None, as_json: bool) -> None:
    """List jobs, newest first, including archived ones.

    \b
    Example: tiflow job list --state Running
    """
    with connect(master_addrs) as client:
        jobs = client.list(limit=limit, state=state, before_uid=before)
    if jobs.warning:
        echo(jobs.warning, err=True)
    if as_json:
        print_json(tuple(jobs))
        return
    print_table(
        ("ID", "STATE", "TYPE", "TASKS", "OK", "FAILED", "RUNNING", "SUBMITTED", "TOOK"),
        [
            (
                one.id,
                one.state,
                one.type,
                one.total,
                one.succeeded,
                one.failed,
                one.running,
                ago(one.submitted_at_ms or None),
                _took(one),
            )
            for one in jobs
        ],
    )
    if jobs.next:
        echo(f"for older jobs: --before {jobs.next}", err=True)


@job.command()
@click.argument("job_id", metavar="ID")
@client_options
def events(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Show the history of a job.

    \b
    Example: tiflow job events nightly
    """
    with connect(master_addrs) as client:
        found = tuple(client.events(job_id))
    if as_json:
        print_json(found)
        return
    rows = [(local_time(one.at_ms), one.revision, one.kind, one.by or "-", one.message) for one in found]
    print_table(("TIME", "REVISION", "EVENT", "BY", "MESSAGE"), rows)


@job.command()
@click.argument("job_id", metavar="ID")
@click.option("--task", type=TaskType(), help="Only this task. INDEX means main/INDEX.")
@client_options
def story(job_id: str, task: Task | None, master_addrs: str | None, as_json: bool) -> None:
    """Show every attempt of the tasks of a job.

    The table shows when and where each attempt was placed, started and ended, and why it ended.
    Adjacent tasks with the same step within a second share a line. Only the newest steps of a large job are kept.

    \b
    Example: tiflow job story nightly --task main/3
    """
    with connect(master_addrs) as client:
        if task is None:
            found = client.story(job_id)
        else:
            found = client.story(job_id, group=task.group or "main", index=task.index)
    if as_json:
        print_json(found)
        return
    rows = [
        (
            local_time(one.at_ms),
            one.revision,
            f"{one.group}/{one.start}" + (f"-{one.stop - 1}" if one.stop - one.start > 1 else ""),
            one.attempt,
            one.kind + (", retried" if one.again else ""),
            one.executor or "-",
            one.reason or "-",
        )
        for one in found.steps
    ]
    print_table(("TIME", "REVISION", "TASK", "ATTEMPT", "STEP", "EXECUTOR", "REASON"), rows)
    if found.omitted:
        echo(f"{found.omitted} older steps were dropped", err=True)


@job.command()
@click.argument("job_id", metavar="ID")
@client_options
def get(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Show the state of a job.

    \b
    Example: tiflow job get nightly
    """
    with connect(master_addrs) as client:
        info = client.get(job_id)
    if as_json:
        print_json(info)
    else:
        _show_job(info)


@job.command()
@click.argument("job_id", metavar="ID")
@client_options
def explain(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Explain why tasks of a job are waiting.

    For each group the table shows how many executors each condition excludes.

    \b
    EXCLUDED   executors that do not meet the condition
    REMAINING  executors that meet this condition and all above it

    \b
    Example: tiflow job explain nightly
    """
    with connect(master_addrs) as client:
        reasons = client.explain(job_id)
    if as_json:
        print_json(reasons)
        return
    if not reasons:
        echo(f"job {job_id} has no waiting tasks")
    for reason in reasons:
        echo(reason.summary)
        if not reason.executors:
            continue
        print_table(
            ("CONDITION", "REQUIRED", "EXCLUDED", "REMAINING"),
            [
                ("alive", "", "-", reason.executors),
                *((one.name, one.wants, one.removes, one.leaves) for one in reason.filters),
            ],
        )


@job.command()
@click.argument("job_id", metavar="ID")
@click.option(
    "--timeout", "timeout_s", type=float, metavar="SECONDS", help="Maximum time to wait. Default: unlimited."
)
@client_options
def wait(job_id: str, timeout_s: float | None, master_addrs: str | None, as_json: bool) -> int:
    """Wait until a job has ended. The exit code is 0 if all tasks succeeded, 8 after a timeout, otherwise 1.

    \b
    Example: tiflow job wait nightly --timeout 60
    """
    with connect(master_addrs) as client:
        info = client.wait(job_id, timeout_s=timeout_s)
    if as_json:
        print_json(info)
    else:
        echo(_verdict(info))
    return 0 if info.state == "Finished" else 1


@job.command()
@click.argument("job_id", metavar="ID")
@client_options
def cancel(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Cancel a job. Running tasks get SIGTERM, and SIGKILL after their grace period.

    \b
    Example: tiflow job cancel nightly
    """
    with connect(master_addrs) as client:
        info = client.cancel(job_id)
    if as_json:
        print_json(info)
    else:
        echo(f"job {info.id} is {info.state}")


@job.command()
@click.argument("job_id", metavar="ID")
@client_options
def pause(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Pause a job: start no new tasks. Running tasks finish.

    The job is Pausing while tasks run, then Paused. Its timeouts keep running. The job master and the workers of a
    long-running job are stopped, and continue from their checkpoints when the job is resumed.

    \b
    Example: tiflow job pause nightly
    """
    with connect(master_addrs) as client:
        info = client.pause(job_id)
    if as_json:
        print_json(info)
    else:
        echo(f"job {info.id} is {info.state}")


@job.command()
@click.argument("job_id", metavar="ID")
@client_options
def resume(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Resume a paused job.

    \b
    Example: tiflow job resume nightly
    """
    with connect(master_addrs) as client:
        info = client.resume(job_id)
    if info.state in ("Failed", "Canceled"):
        remedy = "restart" if info.long_running else "retry"
        raise FailedPrecondition(
            f"job {info.id} is {info.state}, not paused; `tiflow job {remedy} {info.id}` continues it"
        )
    if as_json:
        print_json(info)
    else:
        echo(f"job {info.id} is {info.state}")


@job.command()
@click.argument("job_id", metavar="ID")
@click.option("--group", default="", help="Only tasks of this group.")
@click.option(
    "--task", "tasks", multiple=True, type=TaskType(), help="Only this task; may be repeated for one group."
)
@click.option("--wait", "waits", is_flag=True, help="Wait until the job has ended, like `tiflow job wait`.")
@client_options
def retry(
    job_id: str, group: str, tasks: tuple[Task, ...], waits: bool, master_addrs: str | None, as_json: bool
) -> int:
    """Retry the failed tasks of a job that has ended.

    Tasks that failed or were canceled run again as new attempts, and so do groups that were skipped because of them.
    Tasks that succeeded keep their results.

    \b
    Examples:
      tiflow job retry nightly
      tiflow job retry nightly --task convert/3 --task convert/7 --wait
    """
    for task in tasks:
        group = task.of(group).group
    with connect(master_addrs) as client:
        info = client.retry(job_id, group=group, tasks=[task.index for task in tasks])
        if waits:
            info = client.wait(job_id)
    if as_json:
        print_json(info)
    elif waits:
        echo(_verdict(info))
    else:
        echo(f"job {info.id} is {info.state}")
    return 1 if waits and info.state != "Finished" else 0


@job.command()
@click.argument("job_id", metavar="ID")
@click.argument("member", default="")
@client_options
def restart(job_id: str, member: str, master_addrs: str | None, as_json: bool) -> None:
    """Restart a long-running job, or one MEMBER of it, from its checkpoints.

    Running members are stopped and start again. A job that has failed or was canceled continues where it was.
    MEMBER is `master` or a worker; `tiflow job get ID` shows their names.

    \b
    Examples:
      tiflow job restart replicate
      tiflow job restart replicate worker-3
    """
    with connect(master_addrs) as client:
        info = client.restart(job_id, member)
    if as_json:
        print_json(info)
    else:
        echo(f"job {info.id} is {info.state}; {member or 'all members'} restarted")


@job.command()
@click.argument("job_id", metavar="ID")
@click.argument("file", type=click.Path())
@client_options
def update(job_id: str, file: str, master_addrs: str | None, as_json: bool) -> None:
    """Change a long-running job to what FILE says.

    The job master checks the new [config] first; if it refuses, nothing changes. Then it restarts, and starts, stops
    and replaces workers as needed. The keys path, attempts, backoff, timeout, grace and [limits] may change, too.

    \b
    Example: tiflow job update replicate replicate.toml
    """
    spec = _load(file, job_id)
    with connect(master_addrs) as client, errors_name(file):
        change = client.update(job_id, spec)
    if as_json:
        print_json(change)
        return
    echo(f"updated job {job_id}: {', '.join(change.changed)}" if change.changed else f"job {job_id} is up to date")
    if change.unchecked:
        echo("warning: the job master checks [config] when it starts; if it refuses, the job fails", err=True)
    if remedy := {"Paused": "resume", "Failed": "restart", "Canceled": "restart"}.get(change.state):
        echo(f"the job is {change.state}; `tiflow job {remedy} {job_id}` continues it", err=True)


@job.command()
@click.argument("job_id", metavar="ID")
@client_options
def delete(job_id: str, master_addrs: str | None, as_json: bool) -> None:
    """Delete a finished job. Its id can be used again.

    \b
    Example: tiflow job delete nightly
    """
    with connect(master_addrs) as client:
        client.delete(job_id)
    if as_json:
        print_json({"id": job_id, "deleted": True})
    else:
        echo(f"deleted job {job_id}")


@job.command()
@click.argument("job_id", metavar="ID")
@click.option("--output", default="-", metavar="FILE", help="File to write to. Default: - (stdout).")
@click.option("--unordered", is_flag=True, help="Print results in the order in which tasks end.")
@client_options
def results(job_id: str, output: str, unordered: bool, master_addrs: str | None, as_json: bool) -> int:
    """Print the results of a job.

    Each task is a line with a JSON object, printed as soon as the result is available. The exit code is 0 if all
    tasks succeeded, otherwise 1. Python values without a JSON equivalent are converted: tuples to arrays, dataclasses
    to objects, dates to strings, and others to their repr.

    \b
    Examples:
      tiflow job results nightly | jq .value
      tiflow job results nightly --output results.jsonl
    """
    del as_json  # the output is always JSON
    with connect(master_addrs) as client, _results_file(output) as file:
        assert file is not None, "output has a default"
        found = client.results(job_id, ordered=not unordered, outcomes=True, pickles=False)
        ok = _write_results(file, found)
    return 0 if ok else 1


@job.command()
@click.argument("job_id", metavar="ID")
@click.option("--group", default="", help="Only tasks of this group.")
@click.option("--start", default=0, type=click.IntRange(0), help="First index to show. Default: 0.")
@click.option("--limit", default=100, type=click.IntRange(1, 1000), help="Maximum number of tasks. Default: 100.")
@client_options
def tasks(job_id: str, group: str, start: int, limit: int, master_addrs: str | None, as_json: bool) -> None:
    """List the tasks of a job.

    Short Python tasks are measured in batches and show an equal share. For commands that succeeded, `tiflow job get`
    shows the totals per group.

    \b
    Example: tiflow job tasks nightly --start 500 --limit 20
    """
    with connect(master_addrs) as client:
        rows = client.tasks(job_id, group=group, start=start, limit=limit)
    if as_json:
        print_json(rows)
        return
    print_table(
        ("GROUP", "TASK", "ITEM", "STATE", "ATTEMPT", "EXECUTOR", "CPU", "MEMORY", "REASON"),
        [
            (
                one.group,
                one.index,
                _cell(one.item) or "-",
                one.state,
                one.attempt or "-",
                one.executor or "-",
                "-" if one.cpu_s is None else span(one.cpu_s),
                "-" if one.memory_bytes is None else size(one.memory_bytes),
                one.reason or "-",
            )
            for one in rows
        ],
    )


@job.command()
@click.argument("job_id", metavar="ID")
@click.option(
    "--task", type=TaskType(), default="0", help="Task, or member of a long-running job. Default: the first one."
)
@click.option("--group", default="", help="Group of the task. Default: the first one.")
@click.option(
    "--attempt", default=0, type=click.IntRange(0), metavar="N", help="Attempt number. Default: the newest."
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing until the attempt has ended.")
@click.option("--since", metavar="DURATION", help="Only output of this last period, for example 10m.")
@click.option("--stdout", "only_stdout", is_flag=True, help="Only stdout.")
@click.option("--stderr", "only_stderr", is_flag=True, help="Only stderr.")
@client_options
def logs(
    job_id: str,
    task: Task,
    group: str,
    attempt: int,
    follow: bool,
    since: str | None,
    only_stdout: bool,
    only_stderr: bool,
    master_addrs: str | None,
    as_json: bool,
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
    chosen = task.of(group)
    with connect(master_addrs) as client:
        chunks = client.logs(
            job_id, chosen.index, group=chosen.group, attempt=attempt, follow=follow, stream=stream, since_s=since_s
        )
        print_out, print_err = byte_printer(sys.stdout), byte_printer(sys.stderr)
        for chunk in chunks:
            if as_json:
                text = chunk.data.decode(errors="replace")
                print_json({"stream": chunk.stream, "attempt": chunk.attempt, "data": text})
                continue
            (print_err if chunk.stream == "stderr" else print_out)(chunk.data)


def _load(file: str, job_id: str) -> "JobSpec":
    """Load a job file. Warn about groups without tasks, because a misspelled pattern matches nothing."""
    from tiflow.spec.job_file import load_job
    from tiflow.spec.sources import with_items

    described = load_job(file, id=job_id)
    spec = with_items(described)
    for group, ready in zip(described.groups, spec.groups, strict=True):
        if not ready.count:
            reason = f"no file matches {group.items_glob}" if group.items_glob else "the list of items is empty"
            echo(f"warning: group {group.name} has no tasks: {reason}", err=True)
    return spec


@job.command()
@click.argument("job_id", metavar="ID")
@click.option("--task", type=TaskType(), help="Only files of this task.")
@click.option("--group", default="", help="Only files of this group.")
@click.option(
    "--to", "directory", metavar="DIR", help="Copy the files to DIR, or to DIR/GROUP/TASK if there are several tasks."
)
@client_options
def files(
    job_id: str, task: Task | None, group: str, directory: str | None, master_addrs: str | None, as_json: bool
) -> int:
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
    with connect(master_addrs) as client:
        found = client.files(job_id)
        chosen = tuple(one for one in found if group in ("", one.group) and index in (None, one.index))
        if directory is not None:
            alone = client.get(job_id).total == 1
            with copying(sum(one.size_bytes for one in chosen)) as advance:
                for one in chosen:
                    _save(one.path_below(Path(directory), alone=alone), client.read_file(one), advance)
    for line in found.missing:
        echo(line, err=True)
    if as_json:
        print_json(chosen)
    elif directory is not None:
        echo(f"copied {len(chosen)} files ({size(sum(one.size_bytes for one in chosen))}) to {directory}")
    else:
        rows = [(one.group, one.index, one.name, size(one.size_bytes), one.executor) for one in chosen]
        print_table(("GROUP", "TASK", "FILE", "SIZE", "EXECUTOR"), rows)
    return 1 if found.missing else 0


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


# ---- output


def _show_job(info: "JobInfo") -> None:
    print_fields(
        [
            ("id", info.id),
            ("state", info.state),
            ("type", info.type),
            ("project", info.project if info.project != "default" else ""),
            ("submitted", ago(info.submitted_at_ms or None)),
            ("started", ago(info.started_at_ms)),
            ("ended", ago(info.ended_at_ms)),
            ("took", _took(info)),
            ("error", info.error),
            *(("skipped" if info.ended else "waiting", reason) for reason in info.waiting),
        ]
    )
    echo()
    if info.members:
        _show_members(info)
        return
    print_table(
        ("GROUP", "TASKS", "OK", "FAILED", "CANCELED", "SKIPPED", "RUNNING", "WAITING", "CPU", "MEMORY"),
        [
            (
                one.name,
                one.total,
                one.succeeded,
                one.failed,
                one.canceled,
                one.skipped,
                one.running,
                one.waiting,
                span(one.cpu_s),
                size(one.memory_bytes) if one.memory_bytes else "-",
            )
            for one in info.groups
        ],
    )


def _show_members(info: "JobInfo") -> None:
    print_table(
        ("MEMBER", "STATE", "ATTEMPT", "EXECUTOR", "REPORTED", "STATUS", "LAST ERROR"),
        [
            (
                one.name,
                one.state,
                one.attempt or "-",
                one.executor or "-",
                "-" if one.status_age_s is None else f"{span(one.status_age_s)} ago",
                " ".join(f"{key}={_cell(value)}" for key, value in one.status.items()) or "-",
                _cell_text(one.error) or "-",
            )
            for one in info.members[:SHOWN_MEMBERS]
        ],
    )
    if len(info.members) > SHOWN_MEMBERS:
        echo(f"… {len(info.members)} in total; --json shows all")


def _has_results(group: "GroupSpec") -> bool:
    from tiflow.spec.model import Command

    return not isinstance(group.work, Command) or bool(group.work.result)


def _show_results(client: "Client", info: "JobInfo", groups: set[str]) -> None:
    if not groups:
        return
    results = client.results(info.id, outcomes=True, pickles=False)
    of_groups = (result for result in results if result.group in groups)
    shown = [result for result in islice(of_groups, SHOWN_RESULTS) if result.ok]
    results.close()
    if not shown:
        return
    print_table(("GROUP", "TASK", "RESULT"), [(one.group, one.index, _cell(one.value)) for one in shown])
    total = sum(group.total for group in info.groups if group.name in groups)
    if total > SHOWN_RESULTS:
        echo(f"… {total} in total; see `tiflow job results {info.id}`, or use --output FILE")


def _show_failures(client: "Client", info: "JobInfo") -> None:
    if not info.failed:
        return
    failures = client.failures(info.id, limit=SHOWN_FAILURES)
    for one in failures:
        (task,) = client.tasks(info.id, group=one.group, start=one.index, limit=1)
        item = f" ({_cell(task.item)})" if task.item else ""
        echo(f"{one.group}/{one.index}{item} failed in attempt {one.attempt}: {one.error.strip()}", err=True)
    if info.failed > SHOWN_FAILURES:
        echo(f"… {info.failed} tasks failed; `tiflow job results {info.id}` shows their errors", err=True)
    for one in failures[:1]:
        echo(f"output: `tiflow job logs {info.id} --task {one.group}/{one.index}`", err=True)


def _reasons(info: "JobInfo", reported: set[tuple[str, int]]) -> list[str]:
    """Return why tasks wait, beginning with the errors of members that are retried. `reported`: names and attempts of
    those that were returned before."""
    failed = [one for one in info.members if one.error and one.attempt and one.state != "stuck"]
    failed = [one for one in failed if (one.name, one.attempt) not in reported]
    reported.update((one.name, one.attempt) for one in failed)
    return [f"{one.name} is retried (attempt {one.attempt}): {one.error.strip()}" for one in failed] + [*info.waiting]


def _verdict(info: "JobInfo") -> str:
    if info.long_running:  # its workers come and go, so their number says nothing
        return f"job {info.id} is {info.state} after {_took(info)}"
    if not info.total:
        return f"job {info.id} is {info.state}: it had no tasks"
    parts = [f"{info.succeeded} of {info.total} tasks succeeded"]
    parts += [f"{info.failed} failed"] if info.failed else []
    parts += [f"{info.canceled} canceled"] if info.canceled else []
    parts += [f"{info.skipped} skipped"] if info.skipped else []
    return f"job {info.id} is {info.state}: {', '.join(parts)} in {_took(info)}"


def _took(info: "JobInfo") -> str:
    if info.ended_at_ms is None or not info.submitted_at_ms:
        return "-"
    return span((info.ended_at_ms - info.submitted_at_ms) / 1_000)


def _cell(value: object) -> str:
    return _cell_text(value if isinstance(value, str) else repr(value))


def _cell_text(text: str) -> str:
    """Shorten text to one line of at most CELL_CHARS characters."""
    text = escape(" ".join(text.split()))
    return text if len(text) <= CELL_CHARS else f"{text[: CELL_CHARS - 1]}…"


@contextmanager
def _results_file(output: str | None) -> Iterator[IO[bytes] | None]:
    """Open the file for results before the job is submitted, so that a wrong name is found first."""
    if output is None:
        yield None
    elif output == "-":
        yield sys.stdout.buffer
    else:
        try:
            file = open(output, "wb")  # noqa: SIM115  closed below
        except OSError as error:
            raise InvalidArgument(
                f"--output = {output}: cannot be written ({error.strerror}); use another file, or - for stdout"
            ) from None
        with file:
            yield file


def _write_results(file: IO[bytes], results: "Iterable[Result]") -> bool:
    """Write results as JSON lines. Return whether all tasks succeeded."""
    ok = True
    for result in results:
        file.write(json_line(result))
        if file is sys.stdout.buffer:
            file.flush()  # a program that reads from a pipe gets each result immediately
        ok = ok and result.ok
    return ok
