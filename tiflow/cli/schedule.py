"""`tiflow schedule`: jobs on a cron schedule."""

from contextlib import suppress
from typing import TYPE_CHECKING

import click

from tiflow.cli.command import Group
from tiflow.cli.connection import connect
from tiflow.cli.job_file import errors_name
from tiflow.cli.output import echo, print_data, print_fields, print_table, span, when
from tiflow.errors import InvalidArgument, TiflowError

if TYPE_CHECKING:
    from tiflow.spec.views import ScheduleInfo


@click.group(cls=Group)
def schedule() -> None:
    """Run jobs on a cron schedule.

    Each scheduled time starts one run, also when the leader changes.

    \b
    Example: tiflow schedule create nightly --cron "30 2 * * *" --file job.toml
    """


@schedule.command()
@click.argument("name")
@click.option(
    "--cron",
    required=True,
    metavar="LINE",
    help='Cron expression, for example "*/5 * * * *". A sixth field in front: seconds.',
)
@click.option("--timezone", default="UTC", metavar="ZONE", help="Time zone, for example Europe/Berlin. Default: UTC.")
@click.option("--file", required=True, type=click.Path(), help="Job file. Its id is ignored.")
@click.option(
    "--overlap",
    default="skip",
    type=click.Choice(["skip", "allow", "replace"]),
    help="If the previous run has not ended: skip the new run, allow both, or replace the old run. Default: skip.",
)
@click.option(
    "--missed",
    default="skip",
    type=click.Choice(["skip", "run-once"]),
    help="For times when there was no leader: skip them, or run once. Default: skip.",
)
@click.option("--keep", default=10, type=click.IntRange(1, 100), help="Number of ended runs to keep. Default: 10.")
@click.option("--paused", is_flag=True, help="Create the schedule paused.")
@click.option("--replace", is_flag=True, help="If the schedule exists, replace its job and all its options.")
@click.option("--project", default="", metavar="NAME", help="Default: that in the job file, or that of your token.")
def create(
    name: str,
    cron: str,
    timezone: str,
    file: str,
    overlap: str,
    missed: str,
    keep: int,
    paused: bool,
    replace: bool,
    project: str,
) -> None:
    """Create a schedule. Its runs are jobs with the id NAME-TIME (UTC).

    \b
    Examples:
      tiflow schedule create nightly --cron "30 2 * * *" --timezone Europe/Berlin --file job.toml
      tiflow schedule create ping --cron "*/10 * * * * *" --file examples/command.toml --overlap replace
    """
    from msgspec import structs

    from tiflow.spec.job_file import load_job

    spec = load_job(file, id=name)
    spec = structs.replace(spec, project=project or spec.project)
    client = connect()
    with errors_name(file):
        info = client.schedules.create(
            name,
            spec,
            cron,
            timezone=timezone,
            overlap=overlap,
            missed=missed,
            keep=keep,
            paused=paused,
            replace=replace,
        )
    if not print_data(info):
        echo(f"{'saved' if replace else 'created'} schedule {info.name}; {_next(info)}")


@schedule.command(name="list", reads=True)
def list_() -> None:
    """List schedules.

    \b
    Example: tiflow schedule list
    """
    schedules = connect().schedules.list()
    if print_data(schedules):
        return
    print_table(
        ("NAME", "CRON", "TIMEZONE", "NEXT", "LAST", "RUNNING", "LAST RUN", "NOTE"),
        [
            (
                one.name,
                one.cron,
                one.timezone,
                "paused" if one.paused else _in(one.next_at_ms),
                when(one.last_at_ms),
                sum(run.ended_at_ms is None for run in one.runs),
                one.runs[0].state if one.runs else "-",
                one.note or "-",
            )
            for one in schedules
        ],
    )


@schedule.command(reads=True)
@click.argument("name")
def get(name: str) -> None:
    """Show a schedule and its latest runs.

    \b
    Example: tiflow schedule get nightly
    """
    info = connect().schedules.get(name)
    if print_data(info):
        return
    print_fields(
        [
            ("name", info.name),
            ("cron", f"{info.cron} ({info.timezone})"),
            ("overlap", info.overlap),
            ("missed", info.missed),
            ("keep", info.keep),
            ("next", _next(info).removeprefix("next at ")),
            ("last", f"{_local(info.last_at_ms, info.timezone)}: {info.note}" if info.last_at_ms else ""),
        ]
    )
    echo()
    print_table(
        ("RUN", "STATE", "STARTED", "TOOK"),
        [
            (
                run.id,
                run.state,
                when(run.submitted_at_ms),
                span((run.ended_at_ms - run.submitted_at_ms) / 1_000) if run.ended_at_ms else "-",
            )
            for run in info.runs
        ],
    )


@schedule.command(name="next", reads=True)
@click.argument("name")
@click.option("--count", default=5, type=click.IntRange(1, 100), help="Number of times to show. Default: 5.")
def next_(name: str, count: int) -> None:
    """Show the next times of a schedule in its time zone.

    \b
    Example: tiflow schedule next nightly --count 10
    """
    info = connect().schedules.get(name, times=count)
    if print_data(info.times_ms):
        return
    if not info.times_ms:
        echo(_next(info))
    for at_ms in info.times_ms:
        echo(_local(at_ms, info.timezone))


@schedule.command()
@click.argument("name")
def pause(name: str) -> None:
    """Pause a schedule: start no new runs. Running jobs continue.

    \b
    Example: tiflow schedule pause nightly
    """
    info = connect().schedules.pause(name)
    if not print_data(info):
        echo(f"schedule {info.name} is paused")


@schedule.command()
@click.argument("name")
def resume(name: str) -> None:
    """Resume a paused schedule. Times that passed while it was paused are skipped.

    \b
    Example: tiflow schedule resume nightly
    """
    info = connect().schedules.resume(name)
    if not print_data(info):
        echo(f"schedule {info.name} is resumed; {_next(info)}")


@schedule.command()
@click.argument("name")
def delete(name: str) -> None:
    """Delete a schedule. Its jobs are kept and continue.

    \b
    Example: tiflow schedule delete nightly
    """
    connect().schedules.delete(name)
    if not print_data({"name": name, "deleted": True}):
        echo(f"deleted schedule {name}")


@schedule.command()
@click.argument("name")
def trigger(name: str) -> None:
    """Start a run now and print its id.

    This works even if other runs are active or the schedule is paused.

    \b
    Example: tiflow job wait $(tiflow schedule trigger nightly)
    """
    client = connect()
    handle = client.schedules.trigger(name)
    with suppress(TiflowError):  # the run has started, so its id must be printed
        for event in client.events(handle.id):
            if event.kind == "warning":
                echo(f"warning: {event.message}", err=True)
    if not print_data({"id": handle.id, "uid": handle.uid}):
        echo(handle.id)


def _next(info: "ScheduleInfo") -> str:
    if info.paused:
        return "paused"
    if info.next_at_ms is None:
        return "no further times"
    return f"next at {_local(info.next_at_ms, info.timezone)}, {_in(info.next_at_ms)}"


def _in(at_ms: int | None) -> str:
    import time

    return "-" if at_ms is None else f"in {span(at_ms / 1_000 - time.time())}"


def _local(at_ms: int, timezone: str) -> str:
    from tiflow.spec.cron import show_local

    try:
        return show_local(at_ms, timezone)
    except InvalidArgument:  # this machine does not have the time zone
        return show_local(at_ms, "UTC")
