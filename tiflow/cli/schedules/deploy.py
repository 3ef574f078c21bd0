"""`tiflow deploy`: puts the durable jobs of a Python file into the cluster."""

import sys
import traceback
from contextlib import redirect_stdout
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import PROJECT
from tiflow.cli.common.options import dry_run_option
from tiflow.cli.common.output import echo, note, print_data
from tiflow.cli.schedules.schedule_output import next_run
from tiflow.errors import InvalidArgument

if TYPE_CHECKING:
    from tiflow.views.records import Deployment


@command()
@click.argument("file", type=click.Path())
@click.option(
    "--project", default="", type=PROJECT, metavar="NAME", help="Default: that of the function, context or token."
)
@dry_run_option
def deploy(file: str, project: str, dry_run: bool) -> None:
    """Deploy the functions of a Python file that have @tiflow.workflow.

    This imports FILE. Each function becomes a schedule with its name and a copy of the code. With cron=... it starts
    by itself; `tiflow job start` starts it with arguments. Jobs that have started keep their version of the code.

    \b
    Examples:
      tiflow deploy orders.py
      tiflow deploy orders.py --dry-run
    """
    client, jobs = connect(), _jobs_in(file)
    done = [client.deploy(job, project=project, dry_run=True) for job in jobs]  # one mistake stops all of them
    if not dry_run:
        done = [client.deploy(job, project=project) for job in jobs]
    if print_data(done):
        return
    for one in done:
        echo("dry run: " * dry_run + _outcome(one))
    for one in [one for one in done if one.older][:1]:
        note(f"to see their versions: tiflow job list --label function={one.name} -o wide")


def _outcome(one: "Deployment") -> str:
    change = "new" if not one.previous else "unchanged" if one.previous == one.version else f"replaces {one.previous}"
    parts = [f"{one.name}: version {one.version} ({change})", next_run(one.schedule)]
    if count := sum(one.older.values()):
        parts.append(f"{count} jobs still run older versions" if count > 1 else "1 job still runs an older version")
    return "; ".join(parts)


def _jobs_in(file: str) -> list[Any]:
    """Return the jobs that a file defines. Those that it only imports are left out."""
    from tiflow.python.workflows import is_workflow, name_of

    module, found = _import(file), dict[str, Any]()
    for value in list(vars(module).values()):
        is_own = is_workflow(value) and value.__module__ == module.__name__
        if is_own and found.setdefault(name := name_of(value), value) is not value:
            raise InvalidArgument(f"{file}: two jobs would be deployed as {name}; rename one of the functions")
    if not found:
        raise InvalidArgument(f"{file}: has no jobs; put @tiflow.workflow above a function at its top level")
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
