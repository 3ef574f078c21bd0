"""Creates, changes and deletes projects.

The leader deletes a project in three steps, because most of its jobs are not in the state:

1. `delete_project` revokes all rights to the project, and keeps new work out.
2. The leader deletes the ended jobs from the state, the archive and the metadata database.
3. The leader repeats `purge_project` until that action has freed the name.
"""

import zlib
from collections.abc import Callable, Iterator
from itertools import chain, count, islice
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted, Unavailable
from tiflow.sched.actions.admin import tokens
from tiflow.sched.actions.lookup import project_uid
from tiflow.sched.state.access import DeletedProject
from tiflow.sched.state.cluster import Project
from tiflow.sched.state.state import State
from tiflow.sched.state.table import Table
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.names import project_in

#: The uids of projects. They are above those that useradd hands out first, and fit into the 65,536 ids of a rootless
#: container. Once they are used up, uids come from a range that systemd's "UIDS-GIDS" lists as unused.
UIDS, SPARE_UID_MIN = range(51_000, 60_000), 1_900_000_000

_project_field = attrgetter("project")
#: The tables whose rows are deleted with their project, and how to find the project of a row. A row comes before the
#: rows that it refers to, so that the state is consistent after each slice.
_PROJECT_OF: dict[str, Callable[[Any], str]] = {
    "apps": _project_field,
    "deploys": _project_field,
    "destinations": _project_field,
    "secrets": _project_field,
    "backfills": _project_field,
    "schedules": _project_field,
    "deleted_schedules": _project_field,
    "releases": _project_field,
    "templates": _project_field,
    "run_times": lambda row: project_in(row.function),
    "stats": lambda row: project_in(row.function),
    "starts": _project_field,
    "limit_keys": _project_field,
    "limits": _project_field,
    "taken_ids": _project_field,
    "receipts": lambda row: project_in(row.job_id),
    "acknowledgements": _project_field,
}


def set_project(state: State, project: Project, own_user: bool = False) -> Project:
    """Create or change a project, and return it. Lower quotas stop no work that the project already has.

    `project.uid` is ignored. A project without a uid gets one if it is new, or if `own_user` is set.

    Raises:
        FailedPrecondition: The deletion of an earlier project with this name is not finished.
        ResourceExhausted: Too many projects exist.
    """
    name, most = project.name, state.bounds.projects_max
    if project.weight < 1:
        raise InvalidArgument(f"weight = {project.weight}: must be at least 1")
    if is_being_deleted(state, name):
        raise FailedPrecondition(
            f"project {name} was deleted, but some of its jobs are left; finish the deletion with "
            f"`tiflow project delete {name}`"
        )
    if name not in state.projects and len(state.projects) >= most:
        raise ResourceExhausted(f"at most {most} projects can exist; delete some")
    if own_user and name == DEFAULT_PROJECT:
        raise InvalidArgument(
            f"project {name} keeps the executors' sandbox.user; separate the other projects instead"
        )
    uid = project_uid(state, name)
    if not uid and (own_user or name not in state.projects):
        uid = unused_uid(state, name)
    return state.projects.put(replace(project, uid=uid))


def unused_uid(state: State, name: str) -> int:
    """Return a uid that no project has ever had, or 0 if the project with this name cannot have a uid.

    The search begins at a hash of the name. So a cluster that has lost its state most likely gives a project its old
    uid, whereas a counter would give it the uid and the files of another project."""
    if name == DEFAULT_PROJECT:
        return 0
    used = {project.uid for project in state.projects.values()}
    for deleted in state.deleted_projects.values():
        used.update(deleted.uids)
    first = zlib.crc32(name.encode()) % len(UIDS)
    candidates = chain(UIDS[first:], UIDS[:first], count(SPARE_UID_MIN))
    return next(uid for uid in candidates if uid not in used)


def is_being_deleted(state: State, name: str) -> bool:
    return name in state.deleted_projects and not state.deleted_projects[name].is_purged


def delete_project(state: State, name: str) -> None:
    """Begin to delete a project. A repeat does nothing. The default project only loses its settings.

    Raises:
        NotFound: There is no such project.
        FailedPrecondition: The project has unfinished jobs.
    """
    if name == DEFAULT_PROJECT:
        if name in state.projects:
            state.projects.delete(name)
        return
    if is_being_deleted(state, name):
        return
    if name not in state.projects:
        raise NotFound(f"project {name[:140]} not found; `tiflow project list` lists the projects")
    usage, most = state.index.usage[name], state.bounds.revoked_names_max
    if usage.jobs or usage.follow_ups:
        raise FailedPrecondition(
            f"project {name} has {usage.jobs + usage.follow_ups} unfinished jobs; cancel them first with "
            f"`tiflow job cancel --all --project {name}` (add `--type notification` for notifications)"
        )
    if name not in state.deleted_projects and len(state.deleted_projects) >= most:
        raise ResourceExhausted(f"at most {most} project names can be deleted")
    uids = state.deleted_projects[name].uids if name in state.deleted_projects else ()
    if state.projects[name].uid:
        uids += (state.projects[name].uid,)
    state.projects.delete(name)
    state.deleted_projects.put(DeletedProject(name, state.clock.wall_ms, uids=uids))
    tokens.remove_project(state, name)
    _delete_some_rows(state, name)


def purge_project(state: State, name: str) -> bool:
    """Delete some rows of a deleted project, or free its name. Return whether the deletion is finished.

    Raises:
        Unavailable: Some of its jobs are still in the state.
    """
    if not is_being_deleted(state, name):
        return True  # the request is a late repeat, and must not touch a new project with this name
    if _delete_some_rows(state, name):
        return False
    if state.index.usage[name].memory_bytes:
        raise Unavailable(f"some jobs of project {name} are not deleted yet; try again")
    state.deleted_projects.put(replace(state.deleted_projects[name], is_purged=True))
    return True


def _delete_some_rows(state: State, name: str) -> bool:
    """Delete a slice of the rows of a deleted project. Return whether there were any."""
    found = list(islice(_rows_of(state, name), state.bounds.slice_rows))
    for table, key in found:
        table.delete(key)
    return bool(found)


def _rows_of(state: State, name: str) -> Iterator[tuple[Table[Any, Any], Any]]:
    # Projects are rarely deleted, so a search costs less than an index. No table here grows with waiting calls.
    for table_name, project_of in _PROJECT_OF.items():
        table = state.tables[table_name]
        for key, row in table.items():
            if project_of(row) == name:
                yield table, key
