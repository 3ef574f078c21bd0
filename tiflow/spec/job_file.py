"""Job files: the description of a job in TOML.

    type = "python"                              # or "command", with argv = ["gzip", "{item}"]
    function = "wordcount:count_words"
    path = ["."]                                 # import directories; default: the directory of the file
    env = ["numpy==2.*"]                         # packages; or "requirements.txt", "pyproject.toml", "uv.lock"
    items-glob = "{python-stdlib}/*.py"          # or items = [...], items-file = "paths.txt", or count = 10
    attempts = 3                                 # see also backoff, backoff-max, backoff-multiplier, backoff-reset
    final-errors = ["KeyError"]                  # not retried; for commands: final-exit-codes = [2]
    selectors = ["zone=eu"]                      # also "disk!=hdd", "zone in eu|us", "node~e[0-9]+", "gpu"
    outputs = ["*.csv", "plots/**"]              # files of each task to keep with the job: `tiflow job files`
    working-dir = "."                            # send this directory; each task runs in a copy of it
    inputs = ["data/*.csv", "{item}"]            # further files to send; for commands also stdin or stdin-file
    timeout = "1m"                               # run time limit per attempt; grace = "5s" from SIGTERM to SIGKILL

    job-timeout = "1h"                           # the job fails if it has not ended by then,
    queue-timeout = "10m"                        # ... if none of its tasks was placed by then,
    max-failures = 5                             # ... or as soon as this many tasks have failed after their retries
    retries-max = 100                            # retries of all tasks together
    priority = 60                                # 0 to 100; default: 50
    project = "research"                         # created by `tiflow project set`; default: "default"
    on-failure = "https://chat.example/hook"     # or a command, or a job file; also on-success

    [resources]                                  # needed by each task while it runs
    cpu = 0.5                                    # or "500m"
    memory = "512MiB"
    gpu = 1                                      # any resource that executors advertise

    [placement]                                  # how tasks are distributed over the matching executors
    strategy = "binpack"                         # or "spread"
    spread-over = "zone"                         # a label
    max-per-executor = 2                         # tasks of the group

    [secrets]                                    # environment variables whose values are not in the job
    DB_PASSWORD = "research/db"                  # stored by `tiflow secret put`; or "file:/run/secrets/db"

    [limits]                                     # per attempt
    memory = "1GiB"                              # all processes together; without cgroups: each process
    open-files = 256
    output = "10MiB"                             # the newest part of stdout, and of stderr, that is kept
    nice = 10                                    # 1 to 19: yield the processor to tasks with a lower value

Paths are relative to the file: items-glob, items-file, path, env, cwd, and a program in argv with a slash, for
example "./clean.sh". Tasks start in the directory of the file if the executor has it, else in an empty directory.
With `outputs`, even an empty list, they always start in an empty directory. With result = "stdout", the output of a
command is its result.

A job with several groups has the keys above the first empty line in [[group]] tables, with [group.resources],
[group.placement], [group.secrets] and [group.limits]. A [placement] above them applies to groups without one. Each
group has a name, and may wait for others: after = ["a", {group = "b", on = "always"}], and get their
output files: inputs = [{group = "a"}]. With on-lost-result = "fail" above the groups, the job fails if a result is
lost with its executor; the default "rerun" computes it again.

Any other type is a job type of `tiflow.framework`. Its file has a [config] instead of function, argv and items. Keys
such as attempts, selectors and resources apply to the job master. There are more job files in examples/.

    type = "fake"

    [config]
    worker-count = 4
"""

import difflib
import glob
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from tiflow.base.decoders import decoder
from tiflow.base.toml import check_keys, read_toml, type_error
from tiflow.base.values import parse_bytes, parse_duration_ms, show
from tiflow.errors import InvalidArgument
from tiflow.spec.env_option import parse_env, parse_variables
from tiflow.spec.follow_ups import DEPTH_MAX, TOO_DEEP
from tiflow.spec.items import items_count, items_encode
from tiflow.spec.model import (
    AMOUNT_MAX,
    DEFAULT_PROJECT,
    MASTER_GROUP,
    STDLIB,
    After,
    Command,
    Files,
    Framework,
    GroupSpec,
    JobSpec,
    Limits,
    OutputsOf,
    PlacementPolicy,
    Python,
    RetryPolicy,
    Work,
    advertised,
)
from tiflow.spec.notifications import as_job_file, is_job_file
from tiflow.spec.parse import master_work, parse_resources, parse_selector
from tiflow.spec.paths import is_of_executors, with_slashes
from tiflow.spec.sources import lines


class PlacementFile(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """A [placement] table."""

    strategy: str = "spread"
    spread_over: str = ""
    max_per_executor: int = 0


class AfterFile(Struct, frozen=True, forbid_unknown_fields=True):
    """A table in `after`, which may also contain names."""

    group: str | None = None  #: None: all groups above this one
    on: str = "success"


class InputFile(Struct, frozen=True, rename="kebab", forbid_unknown_fields=True):
    """A table in `inputs`, which may also contain patterns."""

    group: str
    same_index: bool = False


class LimitsFile(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """A [limits] table. "" and 0 mean unlimited."""

    memory: str = ""
    open_files: int = 0
    output: str = ""
    nice: int = 0


class GroupFile(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """A [[group]] table, or the top level of a file with a single group."""

    name: str = "main"
    type: str = ""  #: python, command or a framework type; "": derived from `function` or `argv`
    function: str = ""  #: module:name
    path: tuple[str, ...] | None = None
    argv: tuple[str, ...] = ()
    env: dict[str, str] | tuple[str, ...] | str | None = None  #: packages; a table: variables of a command
    env_vars: dict[str, str] = {}  #: variables of a command, if `env` has packages
    secrets: dict[str, str] = {}
    cwd: str = ""
    result: str = ""  #: stdout: the output of a command is its result; "": no result
    items: tuple[Any, ...] | None = None
    items_glob: str | None = None  #: {python-stdlib} is replaced by the directory of the standard library
    items_file: str | None = None  #: file with one item per line; `-`: stdin
    count: int | None = None
    attempts: int | None = None  #: None, also for the backoffs: the value of the masters' [job-backoff]
    backoff: str | None = None
    backoff_max: str | None = None
    backoff_multiplier: float | None = None
    backoff_reset: str | None = None
    retry_on: tuple[int | str, ...] = ()
    timeout: str = "0s"
    grace: str = "5s"
    selectors: tuple[str, ...] = ()
    resources: dict[str, Any] = {}
    placement: PlacementFile | None = None
    after: tuple[str | AfterFile, ...] | AfterFile = ()
    limits: LimitsFile = LimitsFile()
    outputs: tuple[str, ...] | None = None  #: patterns of files to keep; not None: each task has its own directory
    working_dir: str = ""
    inputs: tuple[str | InputFile, ...] = ()
    stdin: str = ""
    stdin_file: str = ""


class JobFile(GroupFile, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """A job file."""

    id: str = ""
    priority: int = 50
    labels: dict[str, str] = {}
    project: str = DEFAULT_PROJECT
    retries_max: int | None = None
    max_failures: int = 0
    job_timeout: str = "0s"
    queue_timeout: str = "0s"
    on_lost_result: str = "rerun"
    #: a URL, a job file, a command, or a table with the keys of a job file and perhaps `url`
    on_failure: str | tuple[str, ...] | dict[str, Any] | None = None
    on_success: str | tuple[str, ...] | dict[str, Any] | None = None
    config: dict[str, Any] = {}  #: configuration of a framework job
    group: tuple[GroupFile, ...] = ()


SIMPLE = ("python", "command")  #: types of groups; all others are framework types
ANY = (0, AMOUNT_MAX)  #: bounds for parsing; the real ones are checked when the job is submitted
_NAME = GroupFile().name
_JOB_KEYS = {name.replace("_", "-") for name in set(JobFile.__struct_fields__) - set(GroupFile.__struct_fields__)}


def load_job(path: str | os.PathLike[str], *, id: str = "") -> JobSpec:
    """Read a job file in TOML.

    Files that the job file names for its items (`items-glob`, `items-file`) are read when the job is submitted, or at
    each run of a schedule.

    Example::

        job = client.submit(tiflow.load_job("wordcount.toml"))

    Args:
        path: Path of the job file.
        id: Job id; overrides the one in the file. If neither is given, the client generates one.

    Returns:
        The description of the job. `Client.submit` checks its values.

    Raises:
        InvalidArgument: The file is not a valid job file. The message names the file, the key, its value and the
            remedy.
    """
    path = os.fspath(path)
    # of a symbolic link: the directory of the link
    return parse_job(read_toml(path, "job file"), path, Path(path).parent.resolve(), id)


def parse_job(tree: dict[str, Any], path: str, directory: Path | None, id: str = "", depth: int = 0) -> JobSpec:
    """Convert the content of a job file, whose name in errors is `path`. With `directory` None it comes from another
    machine: its paths must be absolute, and nothing on this machine is read. `depth`: number of jobs that it
    follows. Raises InvalidArgument."""
    groups_given = tree.get("group")
    for key in ("on-failure", "on-success") if isinstance(groups_given, list) else ():
        if any(isinstance(group, dict) and key in group for group in groups_given or ()):
            raise InvalidArgument(f"{path}: {key}: belongs to the job; move it above the first [[group]]")
    _check_all_keys(tree, path)
    decoder(JobFile)  # for threads
    try:
        file = msgspec.convert(tree, JobFile)
    except msgspec.ValidationError as error:
        raise type_error(error, tree, lambda key: f"{path}: {key}") from None
    for group in (file, *file.group) if directory is None else ():
        _check_absolute(group, path)
    if file.type not in ("", *SIMPLE) and not file.group:
        groups: tuple[GroupSpec, ...] = (_job_master(file, f"{path}: ", directory),)
    elif file.config:
        raise InvalidArgument(f"{path}: config: only framework types have one; remove it, or set their type")
    elif file.group:
        alone = sorted(set(tree) - _JOB_KEYS - {"placement"})
        if alone:
            raise InvalidArgument(
                f"{path}: {alone[0]}: has no effect outside of [[group]]; move it into the groups that need it"
            )
        groups = tuple(
            _group(group, f"{path}: group[{at}].", directory, file.placement, file.group[:at])
            for at, group in enumerate(file.group)
        )
    else:
        groups = (_group(file, f"{path}: ", directory, None, ()),)
    return JobSpec(
        id=id or file.id,
        groups=groups,
        priority=file.priority,
        labels=file.labels,
        retries_max=file.retries_max,
        max_failures=file.max_failures,
        job_timeout_ms=parse_duration_ms(file.job_timeout, f"{path}: job-timeout", *ANY),
        queue_timeout_ms=parse_duration_ms(file.queue_timeout, f"{path}: queue-timeout", *ANY),
        project=file.project,
        on_lost_result=file.on_lost_result,
        open=isinstance(groups[0].work, Framework),
        on_failure=parse_follow_up(file.on_failure, f"{path}: on-failure", directory, file.priority, depth + 1),
        on_success=parse_follow_up(file.on_success, f"{path}: on-success", directory, file.priority, depth + 1),
    )


def parse_follow_up(value: Any, key: str, directory: Path | None, priority: int, depth: int = 1) -> JobSpec | None:
    """Convert the value of `on-failure` or `on-success`, whose name in errors is `key`. Raises InvalidArgument.

    `priority`, that of the first job, is the default. With a higher one, a receiver that hangs could take all slots.
    """
    if value is None or value == "":
        return None
    if depth > DEPTH_MAX:
        raise InvalidArgument(f"{key}: {TOO_DEEP}")
    if not is_job_file(value):
        return parse_job({"priority": priority} | as_job_file(value, key), key, directory, depth=depth)
    if directory is None:
        raise InvalidArgument(f"{key} = {show(value)}: needs a client that reads the file; send its keys as a table")
    path = directory / value
    return parse_job(read_toml(str(path), key), str(path), path.parent.resolve(), depth=depth)


def _check_absolute(file: GroupFile, path: str) -> None:
    sent = {"working-dir": file.working_dir, "stdin": file.stdin, "stdin-file": file.stdin_file}
    for key, value in (*sent.items(), *(("inputs", isinstance(one, str)) for one in file.inputs)):
        if value:
            raise InvalidArgument(f"{path}: {key}: needs a client that sends the files; use `tiflow job submit`")
    names = [("cwd", file.cwd or None), ("items-glob", file.items_glob), ("items-file", file.items_file)]
    names += [("path", entry) for entry in file.path or ()] + [("argv", one) for one in file.argv[:1] if "/" in one]
    for key, name in names:
        if name is not None and not name.startswith(("/", "{item}", STDLIB)):
            raise InvalidArgument(f"{path}: {key} = {show(name)}: must be an absolute path on the executors")


def _import_path(entries: Sequence[str], directory: Path | None) -> tuple[str, ...]:
    return tuple(
        str((directory / one).resolve()) if directory and not is_of_executors(one) else one for one in entries
    )


def _check_all_keys(tree: dict[str, Any], path: str) -> None:
    check_keys(tree, JobFile, path)
    groups = tree.get("group")
    if isinstance(groups, dict):
        raise InvalidArgument(f"{path}: [group] is a single table; write [[group]] for each group")
    for at, group in enumerate(groups if isinstance(groups, list) else ()):
        if isinstance(group, dict):
            check_keys(group, GroupFile, path, f"group[{at}].")


def _group(
    file: GroupFile, at: str, directory: Path | None, placement: PlacementFile | None, above: Sequence[GroupFile]
) -> GroupSpec:
    group = _group_spec(file, at, _work(file, at, directory), file.placement or placement)
    return msgspec.structs.replace(
        group,
        **_items(file, at, directory),
        after=_after(file, at, above),
        directory=str(directory or "") if file.outputs is None else "",
        outputs=file.outputs or (),
        files=_files(file, directory),
        packages=parse_env(file.env, None if directory is None else str(directory), f"{at}env"),
    )


def _after(file: GroupFile, at: str, above: Sequence[GroupFile]) -> tuple[After, ...]:
    entries = file.after if isinstance(file.after, tuple) else (file.after,)
    tables = [AfterFile(one) if isinstance(one, str) else one for one in entries]
    named = [After(one.group, one.on) for one in tables if one.group is not None]
    others = [one.name for one in above if all(after.group != one.name for after in named)]
    if len(named) < len(tables) and not others:
        raise InvalidArgument(f"{at}after: without a group it means the groups above; move this [[group]] down")
    return (*named, *(After(name, one.on) for one in tables if one.group is None for name in others))


def _files(file: GroupFile, directory: Path | None) -> Files | None:
    if not (file.working_dir or file.inputs or file.stdin or file.stdin_file):
        return None
    earlier = tuple(OutputsOf(one.group, one.same_index) for one in file.inputs if isinstance(one, InputFile))
    if directory is None:
        return Files("", outputs_of=earlier, is_sent=True)
    working_dir = file.working_dir and os.path.normpath(directory / os.path.expanduser(file.working_dir))
    patterns = tuple(one for one in file.inputs if isinstance(one, str))
    return Files(str(directory), working_dir, patterns, earlier, stdin=file.stdin, stdin_file=file.stdin_file)


def _group_spec(file: GroupFile, at: str, work: Work, placement: PlacementFile | None) -> GroupSpec:
    """Return a group with one task."""
    placement = placement or PlacementFile()
    return GroupSpec(
        name=file.name,
        work=work,
        selectors=tuple(parse_selector(text, f"{at}selectors") for text in file.selectors),
        retry=_retry(file, at),
        timeout_ms=parse_duration_ms(file.timeout, f"{at}timeout", *ANY),
        grace_ms=parse_duration_ms(file.grace, f"{at}grace", *ANY),
        resources=parse_resources(file.resources, f"{at}resources"),
        placement=PlacementPolicy(placement.strategy, placement.spread_over, placement.max_per_executor),
        limits=_limits(file.limits, f"{at}limits."),
        secrets=file.secrets,
        env=dict(parse_variables(file.env, file.env_vars, f"{at}env-vars")),
    )


def _job_master(file: JobFile, at: str, directory: Path | None) -> GroupSpec:
    """Return the group of the job master, with which a framework job starts."""
    if near := difflib.get_close_matches(file.type, SIMPLE, n=1, cutoff=0.85):
        raise InvalidArgument(f'{at}type = "{file.type}": is not known; did you mean "{near[0]}"?')
    _refuse_others(
        at,
        file.type,
        **{
            "function": file.function,
            "argv": file.argv,
            "env": file.env,
            "env-vars": file.env_vars,
            "cwd": file.cwd,
            "result": file.result,
            "items": file.items,
            "items-glob": file.items_glob,
            "items-file": file.items_file,
            "count": file.count,
            "after": file.after,
            "outputs": file.outputs,
            "name": file.name if file.name != _NAME else "",
        },
    )
    path = _import_path(file.path or (), directory)
    group = _group_spec(file, at, master_work(file.type, file.config, path, at=at), file.placement)
    selectors = (*group.selectors, advertised(file.type))
    return msgspec.structs.replace(group, name=MASTER_GROUP, selectors=selectors, files=_files(file, directory))


def _limits(file: LimitsFile, at: str) -> Limits:
    return Limits(
        memory_bytes=parse_bytes(file.memory, f"{at}memory", *ANY) if file.memory else 0,
        open_files=file.open_files,
        output_bytes=parse_bytes(file.output, f"{at}output", *ANY) if file.output else 0,
        nice=file.nice,
    )


def _retry(file: GroupFile, at: str) -> RetryPolicy:
    def seconds(key: str, text: str | None) -> float | None:
        return None if text is None else parse_duration_ms(text, f"{at}{key}", *ANY) / 1_000

    return RetryPolicy(
        attempts=file.attempts,
        backoff_s=seconds("backoff", file.backoff),
        backoff_multiplier=file.backoff_multiplier,
        backoff_max_s=seconds("backoff-max", file.backoff_max),
        backoff_reset_s=seconds("backoff-reset", file.backoff_reset),
        retry_on=file.retry_on,
    )


def _work(file: GroupFile, at: str, directory: Path | None) -> Work:
    kind = file.type or ("python" if file.function else "command" if file.argv else "")
    if kind not in SIMPLE:
        given = f'type = "{file.type}": is not known' if file.type else "type is missing"
        more = "; for a framework type, write a job file without [[group]]" if file.type else ""
        raise InvalidArgument(f'{at}{given}; write type = "python" or type = "command"{more}')
    if kind == "python":
        _refuse_others(at, "python", argv=file.argv, cwd=file.cwd, result=file.result)
        if not file.function:
            raise InvalidArgument(
                f'{at}function is missing; write function = "MODULE:FUNCTION", for example "wordcount:count_words"'
            )
        path = file.path if file.path is not None else (".",) if directory else ()
        return Python(function=file.function, path=_import_path(path, directory))
    _refuse_others(at, "command", function=file.function, path=file.path)
    if not file.argv:
        raise InvalidArgument(f'{at}argv is missing; write the program and its arguments: argv = ["sleep", "1"]')
    return command(file.argv, file.cwd, file.result, str(directory or "/"))


def command(argv: Sequence[str | os.PathLike[str]], cwd: str, result: str, directory: str) -> Command:
    """Return a command whose program and `cwd`, if they are relative paths, are relative to `directory`."""

    def absolute(name: str) -> str:
        # the item may be an absolute path; the executor resolves it
        is_resolved = name.startswith("{item}") or is_of_executors(name)
        return with_slashes(name) if is_resolved else str(Path(directory, name))

    words = [os.fspath(part) for part in argv]
    program = absolute(words[0]) if words and "/" in with_slashes(words[0]) else "".join(words[:1])
    return Command(argv=(program, *words[1:]), cwd=absolute(cwd) if cwd else "", result=result)


def _refuse_others(at: str, kind: str, **fields: Any) -> None:
    for name, value in fields.items():
        if value:
            raise InvalidArgument(f'{at}{name}: has no effect with type = "{kind}"; remove it, or change the type')


def _items(file: GroupFile, at: str, directory: Path | None) -> dict[str, Any]:
    """Return the fields of a GroupSpec that describe its items. Items in other files are read at submission."""
    sources = {
        "items": file.items,
        "items-glob": file.items_glob,
        "items-file": file.items_file,
        "count": file.count,
    }
    given = [name for name, value in sources.items() if value is not None]
    if len(given) > 1:
        raise InvalidArgument(f"{at}{given[0]} and {given[1]}: both set the number of tasks; keep one of them")
    if file.items_glob is not None:
        pattern = file.items_glob
        if re.search(r"^~/|\{(?!\])[^{}]*,[^{}]*\}", pattern):  # it would silently match nothing
            raise InvalidArgument(
                f"{at}items-glob = {show(pattern)}: ~ and {{a,b}} are not expanded; write the full path, and one "
                "group for each pattern; [~] and [{] match these characters"
            )
        return {
            "count": 0,
            "items_glob": pattern
            if pattern.startswith(STDLIB) or is_of_executors(pattern)
            else os.path.join(glob.escape(str(directory or "/")), pattern),
        }
    if file.items_file not in (None, "-"):
        name = str(file.items_file)
        return {"count": 0, "items_file": name if is_of_executors(name) else str(Path(directory or "/", name))}
    if file.items is None and file.items_file is None:
        return {"count": 1 if file.count is None else file.count}
    try:
        blocks = items_encode(lines(sys.stdin.read()) if file.items is None else file.items)
    except InvalidArgument as error:
        raise InvalidArgument(f"{at}{error}") from None
    return {"count": items_count(blocks), "items": blocks}
