"""`tiflow project`: quotas and shares of the slots."""

import sys

import click

from tiflow.base.terminal import known_size
from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import PROJECT
from tiflow.cli.common.output import print_data, print_table
from tiflow.cli.common.several import delete_each
from tiflow.views.records import ProjectInfo

QUOTA = click.IntRange(0, 1_000_000_000)


@click.group(cls=Group)
def project() -> None:
    """Manage projects and their quotas.

    A job file chooses its project with `project = "NAME"`. Other jobs belong to the project of your context or token,
    or to `default`.

    \b
    Example: tiflow project set research --slots 40 --weight 3
    """


@project.command(name="set")
@click.argument("name", type=PROJECT)
@click.option(
    "--slots", type=QUOTA, metavar="N", help="Maximum number of slots in use; other tasks wait. 0 means unlimited."
)
@click.option("--tasks", type=QUOTA, metavar="N", help="Maximum number of waiting tasks. 0 means unlimited.")
@click.option("--jobs", type=QUOTA, metavar="N", help="Maximum number of unfinished jobs. 0 means unlimited.")
@click.option("--weight", type=click.IntRange(1, 1_000), metavar="W", help="Relative share of the slots. Default: 1.")
@click.option(
    "--data-max",
    metavar="SIZE",
    help="Maximum size of its large values, items and files, such as 100GiB. 0 means the masters' data.quota.",
)
@click.option(
    "--memory-max",
    metavar="SIZE",
    help="Maximum master memory for its jobs, results and steps, such as 1GiB. 0 means the default.",
)
@click.option(
    "--own-user",
    is_flag=True,
    help="Give a project that shares the user of `default` its own Unix user. Its tasks lose their "
    "access to the files of the shared user. This cannot be undone.",
)
def set_(
    name: str,
    slots: int | None,
    tasks: int | None,
    jobs: int | None,
    weight: int | None,
    data_max: str | None,
    memory_max: str | None,
    own_user: bool,
) -> None:
    """Create or change a project. Options that you omit keep their values.

    New jobs that would exceed a quota are refused, and running jobs wait until they are within the quota again. When
    projects compete for slots at the same priority, the slots are shared in proportion to their weights.

    \b
    Example: tiflow project set research --slots 40 --tasks 1000000 --jobs 100 --weight 3
    """
    from tiflow.base.sizes import parse_bytes

    data_bytes = None if data_max is None else parse_bytes(data_max, "--data-max", minimum=0)
    memory_bytes = None if memory_max is None else parse_bytes(memory_max, "--memory-max", minimum=0)
    info = connect().projects.set(
        name,
        slots=slots,
        tasks=tasks,
        jobs=jobs,
        weight=weight,
        data_max=data_bytes,
        memory_max=memory_bytes,
        own_user=own_user,
    )
    _show([info], info)


@project.command(name="list", reads=True, stale=True)
@click.argument("names", nargs=-1, type=PROJECT, metavar="[NAME]...")
def list_(names: tuple[str, ...]) -> None:
    """List some or all projects with their usage and quotas.

    \b
    Example: tiflow project list
    """
    projects = connect().projects
    found = [projects.get(name) for name in names] or list(projects.list())
    _show(found, found)


@project.command()
@click.argument("names", nargs=-1, required=True, type=PROJECT, metavar="NAME...")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
def delete(names: tuple[str, ...], yes: bool) -> int:
    """Delete projects and everything in them.

    This includes their tokens, secrets, apps, schedules and jobs.

    All jobs of the project must have ended. A token for several projects stays valid for the remaining ones. The
    project `default` is reset instead of deleted.

    \b
    Example: tiflow project delete research
    """
    if not yes and sys.stdin.isatty():
        question = f"Permanently delete {', '.join(names)}, with all tokens, secrets, schedules, jobs and results?"
        if not click.confirm(question, err=True):
            raise click.ClickException("not confirmed; nothing has changed")
    return delete_each(names, connect().projects.delete, "project")


def _show(projects: list[ProjectInfo], value: object) -> None:
    if print_data(value):
        return
    print_table(
        (
            "NAME",
            "WEIGHT",
            "RUNNING",
            "MAX RUNNING",
            "WAITING",
            "MAX WAITING",
            "JOBS",
            "MAX JOBS",
            "MEMORY",
            "MAX MEMORY",
            "DATA",
            "MAX DATA",
            "UID",
        ),
        [
            (
                one.name,
                one.weight,
                one.running,
                one.slots_max or "-",
                one.waiting,
                one.tasks_max or "-",
                one.jobs,
                one.jobs_max or "-",
                known_size(one.memory_bytes),
                known_size(one.memory_quota_bytes),
                known_size(one.data_bytes),
                known_size(one.data_quota_bytes),
                one.uid or "-",
            )
            for one in projects
        ],
    )
