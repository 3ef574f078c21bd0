"""`tiflow schedule`: jobs on a cron schedule."""

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct

from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.job_file import errors_name, load, set_options
from tiflow.cli.common.names import PROJECT, SCHEDULE
from tiflow.cli.common.options import dry_run_option
from tiflow.cli.common.output import echo, note, print_data
from tiflow.cli.common.several import Deleted, for_each, for_each_titled
from tiflow.cli.schedules.schedule_output import (
    in_zone,
    next_run,
    print_runs,
    print_schedule,
    print_schedules,
    print_settings,
)
from tiflow.errors import TiflowError

if TYPE_CHECKING:
    from tiflow.views.records import ScheduleInfo

names_argument = click.argument("names", nargs=-1, required=True, type=SCHEDULE, metavar="NAME...")


class StartedRun(Struct, frozen=True):
    """The job that `trigger` has started."""

    id: str
    uid: int


@click.group(cls=Group)
def schedule() -> None:
    """Run jobs on a cron schedule.

    Each scheduled time starts one run, also when the leader changes.

    \b
    Example: tiflow schedule create nightly --cron "30 2 * * *" --file job.toml
    """


def _settings(*, is_new: bool) -> Callable[[Callable[..., Any]], Any]:
    """The options of `create` and `update`. Only those of a new schedule have defaults."""

    def option(name: str, help: str, default: object = None, **more: Any) -> Any:
        if is_new and default is not None:
            return click.option(name, default=default, help=f"{help} Default: {default}.", **more)
        return click.option(name, required=is_new, help=help, **more)

    options = [
        option("--cron", 'Cron expression, such as "*/5 * * * *". A sixth field in front: seconds.', metavar="LINE"),
        option("--timezone", "Time zone, for example Europe/Berlin.", "UTC", metavar="ZONE"),
        option("--file", "Job file. Its id is ignored.", type=click.Path()),
        option(
            "--overlap",
            "If the previous run has not ended: skip the new run, allow both, or replace the old run.",
            "skip",
            type=click.Choice(["skip", "allow", "replace"]),
        ),
        option(
            "--missed",
            "For times when there was no leader: skip them, or run once.",
            "skip",
            type=click.Choice(["skip", "run-once"]),
        ),
        dry_run_option,
    ]

    def add(command: Callable[..., Any]) -> Any:
        for one in reversed(options):
            command = one(command)
        return command

    return add


@schedule.command()
@click.argument("name")
@_settings(is_new=True)
@click.option("--paused", is_flag=True, help="Create the schedule paused.")
@click.option("--replace", is_flag=True, help="If the schedule exists, replace its job and all its options.")
@click.option(
    "--project", default="", type=PROJECT, metavar="NAME", help="Default: that of the job file, context or token."
)
@set_options
def create(name: str, file: str, sets: tuple[str, ...], **settings: Any) -> None:
    """Create a schedule. Its runs are jobs with the id NAME-TIME (UTC).

    \b
    Examples:
      tiflow schedule create nightly --cron "30 2 * * *" --timezone Europe/Berlin --file job.toml
      tiflow schedule create ping --cron "*/10 * * * * *" --file examples/command.toml --dry-run
    """
    spec, project = load(file, name, settings.pop("project"), sets)
    client = connect()
    with errors_name(file):
        info = client.schedules.create(name, spec, project=project, **settings)
    if not print_data(info):
        _print_saved(info, "saved" if settings["replace"] else "created", settings["dry_run"])


@schedule.command()
@names_argument
@_settings(is_new=False)
@set_options
def update(names: tuple[str, ...], file: str | None, sets: tuple[str, ...], dry_run: bool, **settings: Any) -> int:
    """Change schedules. Options that are not given keep their values.

    A schedule keeps its runs, and stays paused if it is. A new job file applies from the next run on.

    \b
    Examples:
      tiflow schedule update nightly --cron "0 4 * * *" --dry-run
      tiflow schedule update nightly --file job.toml
    """
    if sets and file is None:
        raise click.UsageError("--set, --on-failure and --on-success need --file")
    if file is None and all(value is None for value in settings.values()):
        raise click.UsageError("nothing to change; give an option such as --cron or --file")

    def update_one(name: str) -> "ScheduleInfo":
        if file is None:
            return connect().schedules.update(name, dry_run=dry_run, **settings)
        spec, _ = load(file, name, sets=sets)
        with errors_name(file):
            return connect().schedules.update(name, spec=spec, dry_run=dry_run, **settings)

    return for_each(names, update_one, lambda info: _print_saved(info, "updated", dry_run))


def _print_saved(info: "ScheduleInfo", done: str, dry_run: bool) -> None:
    if not dry_run:
        echo(f"{done} schedule {info.name}; {next_run(info)}")
        return
    echo(f"dry run: schedule {info.name} would be {done}")
    times = "\n".join(in_zone(at_ms, info) for at_ms in info.times_ms)
    print_settings(info, ("paused", "yes" if info.paused else ""), ("times", times))


@schedule.command(name="list", reads=True, stale=True)
def list_() -> None:
    """List schedules.

    \b
    Example: tiflow schedule list
    """
    schedules = connect().schedules.list()
    if not print_data(schedules):
        print_schedules(schedules)


@schedule.command(reads=True, stale=True)
@names_argument
def get(names: tuple[str, ...]) -> int:
    """Show schedules and their latest runs.

    \b
    Example: tiflow schedule get nightly
    """

    def show(info: "ScheduleInfo") -> None:
        if info.name != names[0]:
            echo()
        print_schedule(info)

    return for_each(names, connect().schedules.get, show)


@schedule.command(reads=True, stale=True)
@click.argument("names", nargs=-1, required=True, type=SCHEDULE, metavar="NAME...")
def runs(names: tuple[str, ...]) -> int:
    """List the runs that a schedule keeps, newest first, and how they have ended.

    \b
    Example: tiflow schedule runs nightly
    """
    get = cache(connect().schedules.get)
    return for_each_titled(
        "schedule",
        names,
        lambda name: get(name).runs,
        lambda name, _: _show_runs(get(name)),
        lambda found: (run.id for run in found),
    )


def _show_runs(info: "ScheduleInfo") -> None:
    print_runs(info.runs)
    if info.last_at_ms and info.outcome != "started":
        note(f"no run at {in_zone(info.last_at_ms, info)}: {info.note}")
    if failed := next((run for run in info.runs if run.state == "failed"), None):
        note(f"to see why a run has failed: tiflow job get {failed.id}")


@schedule.command(name="next", reads=True)
@click.argument("name", type=SCHEDULE)
@click.option("--count", default=5, type=click.IntRange(1, 100), help="Number of times to show. Default: 5.")
def next_(name: str, count: int) -> None:
    """Show the next times of a schedule in its time zone.

    \b
    Example: tiflow schedule next nightly --count 10
    """
    info = connect().schedules.get(name, times=count)
    if not print_data(info.times_ms):
        echo("\n".join(in_zone(at_ms, info) for at_ms in info.times_ms) or next_run(info), indent=0)


@schedule.command()
@names_argument
@dry_run_option
def pause(names: tuple[str, ...], dry_run: bool) -> int:
    """Pause schedules: start no new runs. Running jobs continue.

    \b
    Example: tiflow schedule pause nightly
    """
    if dry_run:
        return _dry_run(names, "paused")
    return for_each(names, connect().schedules.pause, lambda info: echo(f"schedule {info.name} is paused"))


@schedule.command()
@names_argument
@dry_run_option
def resume(names: tuple[str, ...], dry_run: bool) -> int:
    """Resume paused schedules. Times that passed during the pause are skipped.

    \b
    Example: tiflow schedule resume nightly
    """
    if dry_run:
        return _dry_run(names, "resumed")
    return for_each(
        names, connect().schedules.resume, lambda info: echo(f"schedule {info.name} is resumed; {next_run(info)}")
    )


@schedule.command()
@names_argument
@dry_run_option
def delete(names: tuple[str, ...], dry_run: bool) -> int:
    """Delete schedules. Their jobs are kept and continue.

    \b
    Example: tiflow schedule delete nightly
    """
    if dry_run:
        return _dry_run(names, "deleted")

    def delete_one(name: str) -> Deleted:
        connect().schedules.delete(name)
        return Deleted(name)

    return for_each(names, delete_one, lambda one: echo(f"deleted schedule {one.name}"))


@schedule.command()
@names_argument
@dry_run_option
def trigger(names: tuple[str, ...], dry_run: bool) -> int:
    """Start a run of each schedule now, and print its id.

    This works even if other runs are active or the schedule is paused.

    \b
    Example: tiflow job wait $(tiflow schedule trigger nightly)
    """
    if dry_run:
        return _dry_run(names, "triggered")
    client = connect()

    def start(name: str) -> StartedRun:
        handle = client.schedules.trigger(name)
        with suppress(TiflowError):  # the run has started, so its id must be printed
            for event in client.events(handle.id):
                if event.kind == "warning":
                    echo(f"warning: {event.message}", err=True)
        return StartedRun(handle.id, handle.uid)

    return for_each(names, start, lambda run: echo(run.id))


def _dry_run(names: tuple[str, ...], done: str) -> int:
    """Show the schedules as they are now."""

    def show(info: "ScheduleInfo") -> None:
        active = sum(run.ended_at_ms is None for run in info.runs)
        echo(f"dry run: schedule {info.name} would be {done} (now: {next_run(info)}; active runs: {active})")

    return for_each(names, connect().schedules.get, show)
