"""Job ids and schedule names, which are unique within their project. Decision 57 has the reasons.

A caller writes `NAME` for a job or schedule of its current project, and `PROJECT:NAME` for any project. The masters
store one *key* for both: `PROJECT:NAME`, or only `NAME` in the default project. `master.views.naming` converts the
names in each request to keys, and the keys in each reply back to names. Everything behind it, from the replicated
state to the archive and the executors, sees only keys.
"""

import re
from contextvars import ContextVar

from tiflow.errors import InvalidArgument
from tiflow.spec.model import DEFAULT_PROJECT, Command, Framework, JobSpec, Python

#: the current project of the caller whose request a master is handling; "": it has none
current_project: ContextVar[str] = ContextVar("current_project", default=DEFAULT_PROJECT)


def project_in(name: str, default: str = DEFAULT_PROJECT) -> str:
    """Return the project that a name or key begins with, or else `default`."""
    project, separator, _ = name.partition(":")
    return project if separator else default


def bare(name: str) -> str:
    """Return a name or key without its project."""
    return name.split(":", 1)[-1]


def qualified(name: str, project: str) -> str:
    """Return `PROJECT:NAME`, which means the same for every caller. With the project "", return the name."""
    return f"{project}:{name}" if project and ":" not in name else name


def key_of(project: str, bare_name: str) -> str:
    """Return the key of a name in a project. Different projects never have a key in common."""
    if project == DEFAULT_PROJECT and ":" not in bare_name:
        return bare_name
    return f"{project}:{bare_name}"


def resolve(name: str, current: str) -> str:
    """Return the key of an existing job or schedule, as a caller with this current project names it.

    Raises:
        InvalidArgument: The name has no project, and the caller has no current project.
    """
    if not name:
        return name
    if not current and ":" not in name:
        raise InvalidArgument(
            f"{name[:140]}: names no project, and your token has several; write PROJECT:{name[:140]}, or set "
            "TIFLOW_PROJECT"
        )
    return key_of(project_in(name, current), bare(name))


def new_key(field: str, name: str, project: str) -> str:
    """Return the key of a new job or schedule in a project. Raises InvalidArgument if its name has another one."""
    if project_in(name, project) != project:
        raise InvalidArgument(
            f"{field} = {name[:260]}: names another project than {project[:140]}, to which it would belong; remove "
            "the project from the name"
        )
    return key_of(project, bare(name))


def shown(key: str, current: str | None = None) -> str:
    """Return the name of a key for a caller. `current` defaults to the project of the current request."""
    if current is None:
        current = current_project.get()
    if not key:
        return key
    if project_in(key) == current:
        return bare(key)
    return qualified(key, DEFAULT_PROJECT)


def name_of_job(spec: JobSpec) -> str:
    """Return the name of the function, the program or the job type of a job's first group."""
    work = spec.groups[0].work if spec.groups else None
    match work:
        case Python():
            return function_name(work.deployed or work.function)
        case Command(argv=(program, *_)):
            return program.rpartition("/")[2]
        case Framework():
            return work.type
    return ""


def function_name(function: str) -> str:
    """Return the last part of APP/FUNCTION or MODULE:FUNCTION."""
    return re.split(r"[/:.]", function)[-1]


def id_prefix(name: str) -> str:
    """Return the name of a function or a program as the beginning of a generated id."""
    return re.sub(r"[^A-Za-z0-9_.-]", "", name).strip("_.-")[:60] or "job"
