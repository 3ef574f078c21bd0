"""`tiflow deploy`: stores the workflows of a Python file, or a job file with a schedule, in the cluster."""

import sys
import traceback
from contextlib import redirect_stdout, suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

import click

from tiflow.cli.common import job_file
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.options import dry_run_option
from tiflow.cli.common.output import echo, note, print_data
from tiflow.cli.schedules.schedule_output import next_run, print_schedule
from tiflow.errors import AlreadyExists, InvalidArgument, NotFound
from tiflow.views.records import Deployment


@command()
@click.argument("file", type=click.Path())
@click.option(
    "--id", "name", default="", metavar="NAME", help="Name of the schedule. Default: the id in FILE, or its name."
)
@click.option(
    "--cron", metavar="LINE", help='Cron expression, such as "*/5 * * * *". A sixth field in front: seconds.'
)
@click.option("--timezone", metavar="ZONE", help="Time zone, such as Europe/Berlin. Default: UTC.")
@click.option(
    "--overlap", metavar="RULE", help="If the previous run has not ended: skip (default), allow both, or replace it."
)
@click.option("--missed", metavar="RULE", help="For times without a leader: skip (default), or run-once.")
@click.option("--paused", is_flag=True, help="Pause the schedule.")
@job_file.project_option
@job_file.set_options
@dry_run_option
def deploy(file: str, project: str, dry_run: bool, **of_job_file: Any) -> None:
    """Deploy the workflows of a Python file, or a job file with a schedule.

    A Python file is imported, and each function with @tiflow.workflow is stored with a copy of its code. With
    cron=... it runs on a schedule; `tiflow job run NAME` starts it with arguments.

    A job file needs the key cron, and may have timezone, overlap and missed. The options override these keys.

    Deploying again replaces the job and all of its settings. The schedule keeps its runs, and stays paused if it is.
    Jobs that have already started do not change.

    \b
    Examples:
      tiflow deploy orders.py
      tiflow deploy nightly.toml --cron "30 2 * * *" --timezone Europe/Berlin --dry-run
    """
    if not file.endswith(".py"):
        done = [_deploy_job_file(file, project, dry_run, **of_job_file)]
    elif any(of_job_file.values()):
        raise click.UsageError(
            "a Python file takes only --project and --dry-run; put options in @tiflow.workflow(...)"
        )
    else:
        client, workflows = connect(), _workflows_in(file)
        done = [client.deploy(one, project=project, dry_run=True) for one in workflows]  # one mistake stops all
        if not dry_run:
            done = [client.deploy(one, project=project) for one in workflows]
    if print_data(done):
        return
    for one in done:
        echo(f"dry run: {_outcome(one)}" if dry_run else _outcome(one))
        if dry_run and not one.version:
            print_schedule(one.schedule)
    for one in [one for one in done if one.older][:1]:
        note(f"to see their versions: tiflow job list --label function={one.name} -o wide")


def _deploy_job_file(
    file: str, project: str, dry_run: bool, *, name: str, paused: bool, sets: tuple[str, ...], **timing: str | None
) -> Deployment:
    from tiflow.spec.names import qualified
    from tiflow.spec.options import DEPLOY, check_options
    from tiflow.views.records import Deployment

    tree = job_file.read(file, sets)
    for key, value in timing.items():
        in_file = tree.pop(key, None)
        timing[key] = in_file if value is None else value
    settings = check_options(timing, DEPLOY)
    if not settings.get("cron"):
        raise InvalidArgument(f'{file}: cron: is missing; add cron = "30 2 * * *" or --cron, or use `tiflow job run`')
    spec, project = job_file.parse(tree, file, name, project)
    name, schedules = spec.id or Path(file).stem, connect().schedules
    with suppress(NotFound):
        known = schedules.get(qualified(name, project), times=0)
        if known.function:
            raise AlreadyExists(f"{name} is deployed from {known.function}; choose another name with --id")
    with job_file.errors_name(file):
        info = schedules.create(
            name, spec, paused=paused or None, replace=True, project=project, dry_run=dry_run, **settings
        )
    return Deployment(info.name, "", "", {}, info)


def _outcome(one: Deployment) -> str:
    if not one.version:
        return f"{one.name}: {next_run(one.schedule)}"
    change = "new" if not one.previous else "unchanged" if one.previous == one.version else f"replaces {one.previous}"
    parts = [f"{one.name}: version {one.version} ({change})", next_run(one.schedule)]
    if count := sum(one.older.values()):
        parts.append(f"{count} jobs still run older versions" if count > 1 else "1 job still runs an older version")
    return "; ".join(parts)


def _workflows_in(file: str) -> list[Any]:
    """Return the workflows that a file defines. Those that it only imports are left out."""
    from tiflow.python.workflows import is_workflow, name_of

    module, found = _import(file), dict[str, Any]()
    for value in list(vars(module).values()):
        is_own = is_workflow(value) and value.__module__ == module.__name__
        if is_own and found.setdefault(name := name_of(value), value) is not value:
            raise InvalidArgument(f"{file}: two workflows would be deployed as {name}; rename one of the functions")
    if not found:
        raise InvalidArgument(f"{file}: has no workflows; put @tiflow.workflow above a function at its top level")
    return list(found.values())


def _import(file: str) -> ModuleType:
    """Import a file under the name by which workers will import it."""
    from tiflow.python import running
    from tiflow.spec.failures import describe

    path = Path(file).resolve()
    if not path.is_file() or path.suffix != ".py":
        raise InvalidArgument(f"{file}: {'is not a Python file (*.py)' if path.exists() else 'does not exist'}")
    root, parts = path.parent, [] if path.stem == "__init__" else [path.stem]
    while (root / "__init__.py").is_file() and root.name:
        root, parts = root.parent, [root.name, *parts]
    for part in parts:
        if not part.isidentifier() or part == "__main__":
            raise InvalidArgument(
                f"{file}: workers must import it, and {part!r} is not a module name; rename it, as in my_jobs.py"
            )
    sys.path.insert(0, str(root))
    sys.dont_write_bytecode = True  # it would hide an edit in the same second from the next deployment
    other = find_spec(parts[0])
    if parts[0] in sys.stdlib_module_names or not (other and Path(other.origin or "").is_relative_to(root)):
        raise InvalidArgument(f"{file}: Python has another module named {parts[0]}; rename this one")
    try:
        with redirect_stdout(sys.stderr), running.importing():  # workers would repeat a submission at the top level
            return import_module(".".join(parts))
    except (Exception, SystemExit) as error:  # noqa: BLE001  the user's code may raise anything
        lines = [one.lineno for one in traceback.extract_tb(error.__traceback__) if Path(one.filename) == path]
        place = f"{file}:{lines[-1]}" if lines else file
        raise InvalidArgument(f"{place}: cannot be imported: {describe(error)}") from None
