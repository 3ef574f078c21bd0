"""`tiflow app`: inspects, pauses, rolls back and deletes apps."""

from functools import partial

import click

from tiflow.base import terminal
from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import APP
from tiflow.cli.common.options import DurationType, dry_run_option
from tiflow.cli.common.output import echo, note, print_data, print_fields, print_table, when
from tiflow.cli.common.several import delete_each, for_each
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.names import bare
from tiflow.views.apps import AppInfo, Deployment, FunctionDetails, FunctionInfo, ParameterInfo

NUMBERS = ("CALLS/S", "SUCCEEDED", "FAILED", "QUEUED", "WAIT P50/P95", "RUN P50/P95")

names_argument = click.argument("names", nargs=-1, required=True, type=APP, metavar="NAME...")


@click.group(cls=Group)
def app() -> None:
    """Inspect, pause, roll back and delete apps.

    `tiflow deploy` creates and changes apps.

    \b
    Examples:
      tiflow app get shop
      tiflow app rollback shop
    """


@app.command(name="list", reads=True, stale=True)
def list_() -> None:
    """List apps.

    \b
    Example: tiflow app list
    """
    apps = connect().apps.list()
    if print_data(apps):
        return
    if not apps:
        note("no apps; `tiflow deploy` deploys the app in the current directory")
        return
    rows = [
        (one.name, _state(one), one.version, when(one.versions[0].deployed_at_ms), len(one.functions), one.jobs)
        for one in apps
    ]
    print_table(("NAME", "STATE", "VERSION", "DEPLOYED", "FUNCTIONS", "ACTIVE"), rows)


@app.command(reads=True, stale=True)
@names_argument
def get(names: tuple[str, ...]) -> int:
    """Show apps, or single functions of an app.

    NAME is APP, to show its functions and versions, or APP/FUNCTION, to show that function's failures. The
    statistics cover the last 15 minutes, or less if the leader changed more recently.

    \b
    Examples:
      tiflow app get shop
      tiflow app get shop/send_invoice
    """
    apps = connect().apps

    def read(name: str) -> AppInfo | FunctionDetails:
        if "/" in name:
            return apps.function(name)
        return apps.get(name)

    return for_each(names, read, _print_details, spaced=True)


@app.command()
@click.argument("name", type=APP)
@click.option("--wait", is_flag=True, help="Wait until no call of the app is running.")
@click.option("--timeout", "timeout_s", type=DurationType(), help="With --wait, fail after this time.")
def pause(name: str, wait: bool, timeout_s: float | None) -> None:
    """Pause an app, for example to migrate its database.

    Running calls finish, and workflows stop before their next step. New calls and scheduled runs are accepted, and
    wait until you resume the app. The app stays paused after a deploy, a rollback or a timeout of this command.

    \b
    Example: tiflow app pause shop --wait --timeout 10m
    """
    if timeout_s is not None and not wait:
        raise click.UsageError("--timeout needs --wait")
    info = connect().apps.pause(name, wait=wait, timeout=timeout_s)
    if not print_data(info):
        echo(f"app {info.name}: paused (running calls: {info.running})")


@app.command()
@click.argument("name", type=APP)
def resume(name: str) -> None:
    """Resume a paused app.

    \b
    Example: tiflow app resume shop
    """
    info = connect().apps.resume(name)
    if not print_data(info):
        echo(f"app {info.name}: resumed")


@app.command()
@click.argument("name", type=APP)
@click.argument("version", default="")
@dry_run_option
def rollback(name: str, version: str, dry_run: bool) -> None:
    """Roll an app back to an earlier version.

    That version's schedules and limits are restored too. VERSION defaults to the previously current version, so a
    second rollback undoes the first.

    \b
    Example: tiflow app rollback shop
    """
    deployment = connect().apps.rollback(name, version, dry_run=dry_run)
    if not print_data(deployment):
        print_deployment(deployment, dry_run=dry_run)


@app.command()
@names_argument
@click.option("--force", is_flag=True, help="Delete the app even if it has active jobs. Its waiting calls then fail.")
def delete(names: tuple[str, ...], force: bool) -> int:
    """Delete apps with their versions and schedules.

    \b
    Example: tiflow app delete shop
    """
    return delete_each(names, partial(connect().apps.delete, force=force), "app")


def print_deployment(deployment: Deployment, *, dry_run: bool = False, err: bool = False) -> None:
    """Print the new version of an app, a line for each change, and the warnings."""
    if not deployment.previous:
        outcome = "new"
    elif deployment.previous == deployment.version:
        outcome = "unchanged"
    else:
        outcome = f"replaces {deployment.previous}"
    prefix = "dry run: " if dry_run else ""
    echo(f"{prefix}app {deployment.name}: version {deployment.version} ({outcome})", err=err)
    for change in deployment.changes:
        line = f"  {change.action} {change.kind} {change.name}"
        if change.detail:
            line += f": {change.detail}"
        echo(line, err=err)
    if deployment.variables:
        echo(f"tasks get only these environment variables: {', '.join(deployment.variables)}", err=err)
        echo("  add others with `env` or `secrets` in [tool.tiflow], or with `pass-env` on the executors", err=err)
    if deployment.older_workflows:
        count = deployment.older_workflows
        echo(f"workflows that remain on older versions: {count:,}; `tiflow job upgrade` moves them", err=err)
    for warning in deployment.warnings:
        echo(f"warning: {warning}", err=True)


def _state(info: AppInfo) -> str:
    if not info.paused:
        return "active"
    return "pausing" if info.running else "paused"


def _print_details(info: AppInfo | FunctionDetails) -> None:
    if isinstance(info, AppInfo):
        _print_app(info)
    else:
        _print_function(info)


def _numbers(function: FunctionInfo) -> tuple[object, ...]:
    """Return the cells of the columns `NUMBERS`."""
    stats = function.stats
    if stats is None:
        return ("unknown", "unknown", "unknown", function.queued, "unknown", "unknown")
    waits = _times(stats.wait_p50_ms, stats.wait_p95_ms)
    runs = _times(stats.run_p50_ms, stats.run_p95_ms)
    return (f"{stats.per_s:.2f}", stats.succeeded, stats.failed, function.queued, waits, runs)


def _times(*times_ms: int | None) -> str:
    return " / ".join(terminal.span(ms / 1_000) for ms in times_ms if ms is not None) or "-"


def _type(parameter: ParameterInfo) -> str:
    if parameter.takes_none:
        return f"{parameter.type} | None"
    return parameter.type


def _print_function(info: FunctionDetails) -> None:
    jobs = f"tiflow job list --function {bare(info.app)}/{info.name}"
    if info.project != DEFAULT_PROJECT or connect().project:
        jobs += f" --project {info.project}"
    print_fields(
        [
            (info.kind, f"{info.app}/{info.name}{info.signature}"),
            ("summary", info.summary),
            ("code", f"{info.target}, version {info.version}"),
            ("cron", info.cron),
            ("limits", ", ".join(info.limits)),
            ("counted since", when(info.stats.from_ms) if info.stats else "unknown"),
            ("jobs", jobs),
        ]
    )
    echo()
    print_table(NUMBERS, [_numbers(info)])
    if info.parameters:
        echo()
        rows = [(one.name, _type(one), one.default or "-") for one in info.parameters]
        print_table(("PARAMETER", "TYPE", "DEFAULT"), rows)
    if info.errors:
        echo()
        errors = [(one.count, len(one.ids), one.ids[0], one.message) for one in info.errors]
        print_table(("CALLS", "JOBS", "EXAMPLE", "ERROR"), errors)
        for text in dict.fromkeys(one.retry_note for one in info.errors if one.retry_note):
            note(text)
    if info.warning:
        note(info.warning)


def _print_app(info: AppInfo) -> None:
    print_fields(
        [
            ("app", info.name),
            ("state", _state(info)),
            ("project", info.project),
            ("version", info.version),
            ("active jobs", info.jobs),
            ("running calls", info.running),
        ]
    )
    echo()
    functions = [
        (one.name + one.signature, one.kind, one.cron or "-", ", ".join(one.limits) or "-", one.target)
        for one in info.functions
    ]
    print_table(("FUNCTION", "KIND", "CRON", "LIMITS", "CODE"), functions, wide=("CODE",))
    echo()
    print_table(("FUNCTION", *NUMBERS), [(one.name, *_numbers(one)) for one in info.functions])
    echo()
    versions = [
        (one.id, when(one.deployed_at_ms), one.by or "-", terminal.size(one.size_bytes), one.jobs)
        for one in info.versions
    ]
    print_table(("VERSION", "DEPLOYED", "BY", "SIZE", "ACTIVE"), versions)
