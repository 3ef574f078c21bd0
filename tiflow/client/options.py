"""The keyword arguments that `Client.run_python`, `run_command`, `run_job` and `executor` have in common."""

import difflib
import math
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, TypeAlias, TypedDict, get_type_hints

import msgspec
from msgspec import Struct

from tiflow.errors import InvalidArgument
from tiflow.python import running, versions
from tiflow.spec.env_option import parse_env
from tiflow.spec.model import (
    DEFAULT_PROJECT,
    Command,
    Files,
    GroupSpec,
    JobSpec,
    Limits,
    PlacementPolicy,
    Python,
    RetryPolicy,
    Work,
)
from tiflow.spec.names import project_in
from tiflow.spec.parse import parse_resources, parse_selector

#: a URL, ``"secret:PROJECT/NAME"``, a command, a job, the name of a job file, or a dict with the keys of a job file
FollowUp: TypeAlias = str | Sequence[str] | JobSpec | os.PathLike[str] | Mapping[str, Any]


class CommonOptions(TypedDict, total=False):
    """Options of all jobs and pools. Each one is optional."""

    id: str  #: job id; by default a generated one
    project: (
        str  #: project whose quotas and share of the slots the job uses; by default that of the context or the token
    )
    priority: int  #: 0 to 100; jobs with a higher priority run first; 50 by default
    labels: Mapping[str, str]  #: free text for finding the job
    #: conditions for the labels of executors, such as ``["zone=eu", "node~e[0-9]+", "gpu"]``
    selectors: Sequence[str]
    #: resources that each task needs, such as ``{"cpu": 0.5, "memory": "512MiB", "gpu": 1}``
    resources: Mapping[str, float | str]
    placement: PlacementPolicy  #: how tasks are distributed over the matching executors
    retry: RetryPolicy  #: when a failed task is retried; by default as in `[job-backoff]` of the masters' settings
    timeout_s: float  #: run time limit per attempt; unlimited by default
    grace_s: float  #: time between SIGTERM and SIGKILL when an attempt is stopped; 5 by default
    limits: Limits  #: limits of each attempt, for example of its memory; unlimited by default
    #: "rerun", the default, computes a result again if it is lost with its executor; "fail" lets the job fail
    on_lost_result: str
    #: environment variables with secret values, such as ``{"DB_PASSWORD": "payroll/db"}``; see `Secrets`
    secrets: Mapping[str, str]
    #: directory of the project, such as ``"."``. It is sent without what .gitignore lists, and tasks run in a copy of
    #: it and import from there. In a task, Python jobs get its copy by default, and ``""`` sends nothing
    working_dir: str | os.PathLike[str]
    #: relative names or patterns of further files to send, such as ``["data/*.csv", "{item}"]``. Each task finds its
    #: own under the same names
    inputs: Sequence[str | os.PathLike[str]]
    #: packages of the tasks: a list such as ``["numpy==2.*"]``, the path of a requirements file, pyproject.toml or
    #: uv.lock, or the path or name of an environment on the executors. By default, those of the executors; in a task,
    #: its own. For `Client.run_command`, a dict has environment variables instead
    env: Sequence[str] | str | os.PathLike[str] | Mapping[str, str]
    #: what happens when the job has failed: a URL that gets a POST with JSON, ``"secret:PROJECT/NAME"`` for a secret
    #: with such a URL, a command such as ``["./alarm.sh"]``, or another job, as a `JobSpec` or the name of a job file
    on_failure: FollowUp
    on_success: FollowUp  #: the same for a job that has finished; not for pools


class JobOptions(CommonOptions, total=False):
    """Options of all jobs, in addition to those in `CommonOptions`."""

    job_timeout_s: float  #: time limit from the submission to the end of the job; unlimited by default
    queue_timeout_s: float  #: time limit from the submission to the first placement of a task; unlimited by default
    max_failures: int  #: number of failed tasks at which the whole job fails; by default, all tasks run
    retries_max: int  #: retries of all tasks together; unlimited by default


class TaskOptions(JobOptions, total=False):
    """Options of `Client.run_python` and `Client.run_command`, in addition to those in `JobOptions`."""

    name: str  #: name of the group of tasks; "main" by default
    #: patterns of output files to keep when a task has ended, such as ``["*.csv", "plots/**"]``. With them, each task
    #: starts in an empty directory
    outputs: Sequence[str]


class PoolOptions(CommonOptions, total=False):
    """Options of `Client.executor`, in addition to those in `CommonOptions`."""

    #: directories to put in front of `sys.path` on the executors; by default those from which this process imports
    path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]]
    max_workers: int | None  #: maximum number of calls that run at the same time; unlimited by default
    #: function that each worker process calls before its first call; if it raises, the pool is broken
    initializer: Callable[..., object] | None
    initargs: tuple[Any, ...]  #: arguments of `initializer`
    output: str  #: "show", the default, prints the output of the calls in this process; "log" only logs it
    client_ttl_s: float  #: time after which the pool fails if this process no longer responds; 30 by default


def checked(options: Mapping[str, Any], known: type) -> dict[str, Any]:
    """Return the options that are not None, after a check of their names and types.

    Args:
        known: One of the classes above.

    Raises:
        TypeError: There is no such option.
        InvalidArgument: An option has the wrong type.
    """
    hints = _hints(known)
    for name, value in options.items():
        if name == "outputs" and known is PoolOptions:
            raise TypeError(
                "unexpected keyword argument 'outputs': a pool keeps no files; return them, or use run_python"
            )
        if name == "on_success" and known is PoolOptions and value is not None:
            raise TypeError(
                "unexpected keyword argument 'on_success': a pool also finishes if its calls or its program raise "
                "exceptions; use @tiflow.workflow"
            )
        check_name(name, hints)
        if value is not None and name not in _CHECKED_LATER:
            check_type(name, value, hints[name])
    return {name: value for name, value in options.items() if value is not None}


def check_name(name: str, known: Collection[str]) -> None:
    """Raise TypeError, with similar names, unless there is such an option."""
    if name not in known:
        near = " or ".join(difflib.get_close_matches(name, known, n=2))
        hint = f"did you mean {near}?" if near else f"options are {', '.join(sorted(known))}"
        raise TypeError(f"unexpected keyword argument {name!r}; {hint}")


_hints = cache(get_type_hints)
#: msgspec lacks their types
_CHECKED_LATER = ("path", "initializer", "initargs", "working_dir", "inputs", "env", "on_failure", "on_success")


def check_type(name: str, value: object, hint: Any) -> None:
    """Raise InvalidArgument, which names the argument, unless the value has the type."""
    if isinstance(hint, type) and issubclass(hint, Struct):
        expected = "" if isinstance(value, hint) else f"a tiflow.{hint.__name__}"
    elif isinstance(value, float) and not math.isfinite(value):
        expected = "a finite number"
    else:
        try:
            msgspec.convert(value, hint)
            return
        except msgspec.ValidationError as error:
            found = re.match(r"Expected `([^`]*)`", str(error))
            kinds = (
                [_KINDS.get(kind, kind) for kind in found[1].split(" | ") if kind != "null"] if found else ["valid"]
            )
            if "`$[" in str(error):
                raise InvalidArgument(f"{name} = {value!r:.80}: each entry must be {' or '.join(kinds)}") from None
            expected = " or ".join(kinds)
    if expected:
        example = f", for example [{value!r}]" if expected == "a list" and isinstance(value, str) else ""
        raise InvalidArgument(f"{name} = {value!r:.80}: must be {expected}{example}")


_KINDS = {
    "bool": "True or False",
    "str": "a string",
    "int": "a whole number",
    "float": "a number",
    "array": "a list",
    "object": "a dict",
}


def group_spec(name: str, work: Work, options: Mapping[str, Any], **fields: Any) -> GroupSpec:
    """Create a group of tasks from CommonOptions. Raises InvalidArgument."""
    return GroupSpec(
        name=name,
        work=work,
        selectors=(
            *(parse_selector(text, "selectors") for text in options.get("selectors", ())),
            *versions.fitting(work),
        ),
        resources=parse_resources(options.get("resources", {}), "resources"),
        placement=options.get("placement", PlacementPolicy()),
        retry=options.get("retry", RetryPolicy()),
        timeout_ms=milliseconds(options, "timeout_s", 0),
        grace_ms=milliseconds(options, "grace_s", 5),
        limits=options.get("limits", Limits()),
        secrets=dict(options.get("secrets", {})),
        files=_files(options, work),
        **_with_packages(fields, work, options.get("env")),
    )


def _files(options: Mapping[str, Any], work: Work) -> Files | None:
    if running.working_dir and isinstance(work, Python):
        options = {"working_dir": running.working_dir, **options}
    if options.keys().isdisjoint(("working_dir", "inputs", "stdin")):
        return None
    working_dir, inputs, stdin = (
        _text(options.get("working_dir", "")),
        options.get("inputs", ()),
        options.get("stdin"),
    )
    inputs = [_text(one) for one in inputs] if isinstance(inputs, list | tuple) else _text(inputs)
    check_type("working_dir", working_dir, str)
    check_type("inputs", inputs, list[str])
    if not isinstance(stdin, str | bytes | os.PathLike | None):
        raise InvalidArgument(f"stdin = {stdin!r:.80}: must be a string, bytes, or a pathlib.Path")
    try:
        base = os.getcwd()
    except FileNotFoundError:
        raise InvalidArgument(
            "the current directory was removed, so no files can be sent; change to another"
        ) from None
    files = Files(
        base,
        working_dir and os.path.abspath(os.path.expanduser(working_dir)),
        tuple(inputs),
        stdin=stdin if isinstance(stdin, str) else "",
        stdin_data=stdin if isinstance(stdin, bytes) else b"",
        stdin_file=_text(stdin) if isinstance(stdin, os.PathLike) else "",
    )
    return None if files == Files(base) else files


def _text(path: Any) -> Any:
    return os.fspath(path) if isinstance(path, os.PathLike) else path


def _with_packages(fields: dict[str, Any], work: Work, env: Any) -> dict[str, Any]:
    if isinstance(env, Mapping) and not isinstance(work, Command):
        raise InvalidArgument('env: only commands have environment variables; for packages, write ["numpy==2.*"]')
    if env is None and running.inherited and isinstance(work, Python):
        packages, files = running.inherited
        return fields | {"packages": packages, "attachments": (*fields.get("attachments", ()), *files)}
    return fields if env is None else fields | {"packages": parse_env(env, os.getcwd())}


def in_project(spec: JobSpec, project: str, default: str) -> JobSpec:
    """Return the job in `project`; without one, in `default` unless the job or its id names a project."""
    check_type("project", project, str)
    project = project or (project_in(spec.id, default) if spec.project == DEFAULT_PROJECT else "")
    return msgspec.structs.replace(spec, project=project) if project else spec


def job_spec(groups: tuple[GroupSpec, ...], options: Mapping[str, Any], **fields: Any) -> JobSpec:
    """Create a job from JobOptions. Raises InvalidArgument."""
    return JobSpec(
        id=options.get("id", ""),
        groups=groups,
        project=options.get("project", DEFAULT_PROJECT),
        priority=options.get("priority", 50),
        labels=dict(options.get("labels", {})),
        retries_max=options.get("retries_max"),
        max_failures=options.get("max_failures", 0),
        job_timeout_ms=milliseconds(options, "job_timeout_s", 0),
        queue_timeout_ms=milliseconds(options, "queue_timeout_s", 0),
        on_lost_result=options.get("on_lost_result", "rerun"),
        on_failure=_follow_up("on_failure", options.get("on_failure"), options.get("priority", 50)),
        on_success=_follow_up("on_success", options.get("on_success"), options.get("priority", 50)),
        **fields,
    )


def with_follow_ups(spec: JobSpec, **options: FollowUp | None) -> JobSpec:
    """Return the job with those of `on_failure` and `on_success` that are not None. Raises InvalidArgument."""
    given = {name: _follow_up(name, value, spec.priority) for name, value in options.items() if value is not None}
    return msgspec.structs.replace(spec, **given) if given else spec


def _follow_up(name: str, value: Any, priority: int) -> JobSpec | None:
    if value is None or isinstance(value, JobSpec):
        return value
    from tiflow.spec.job_file import parse_follow_up  # only now: most jobs do not need it

    if isinstance(value, list | tuple):
        value = [_text(one) for one in value]
    elif isinstance(value, Mapping):
        value = dict(value)
    elif not isinstance(value := _text(value), str):
        raise InvalidArgument(f"{name} = {value!r:.80}: must be a URL, a command as a list, a job file or a JobSpec")
    return parse_follow_up(value, name, Path.cwd(), priority)


def outputs(options: Mapping[str, Any], directory: str) -> dict[str, Any]:
    """Return the fields of a GroupSpec for the directory of tasks and their output files, from TaskOptions."""
    if "outputs" not in options:
        return {"directory": directory}
    return {"outputs": tuple(options["outputs"])}


def milliseconds(options: Mapping[str, Any], key: str, default_s: float) -> int:
    """Convert an option from seconds to milliseconds. Only 0 becomes 0, which means unlimited."""
    seconds: float = options.get(key, default_s)
    return round(seconds * 1_000) or (seconds > 0) - (seconds < 0)
