"""Job files: the description of a job in TOML. REST takes the same keys in JSON.

    function = "wordcount:count_words"   # or argv = ["gzip", "{item}"]
    items-glob = "*.txt"                 # or items = [...], items-file = "paths.txt", or count = 10
    retries = 2                          # any of `options.Options`, with dashes
    max-failures = 5

A job file describes one command or function. Paths are relative to the file. See docs/reference/job-files.md.
"""

import glob
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct, defstruct
from msgspec.structs import replace

from tiflow.base.arguments import check_type
from tiflow.base.decoders import decoder
from tiflow.base.paths import is_of_executors, with_slashes
from tiflow.base.text import show
from tiflow.base.toml import check_keys, read_toml, type_error
from tiflow.base.user_text import read_all
from tiflow.errors import InvalidArgument
from tiflow.spec import placeholders
from tiflow.spec.data.items import items_count, items_encode
from tiflow.spec.data.sources import items_in
from tiflow.spec.follow_ups import DEPTH_MAX, TOO_DEEP, as_job_file, is_job_file
from tiflow.spec.images import with_selector
from tiflow.spec.limit_option import with_item_keys
from tiflow.spec.model import (
    DEFAULT_PROJECT,
    OWN_KEYS,
    STDLIB,
    Command,
    Files,
    JobSpec,
    Python,
    TaskSpec,
    Work,
    is_automatic,
)
from tiflow.spec.names import project_in
from tiflow.spec.option_kinds import CALL_KINDS, JOB_FIELDS, JOB_KINDS, SCHEDULE_KINDS, Option
from tiflow.spec.options import (
    COMMAND,
    FOLLOW_UPS,
    START,
    WORKFLOW,
    Place,
    check_options,
    parsed,
    plain,
    with_call_options,
)


class TasksFile(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The keys of a job file that are not options: what it runs, and for which items."""

    function: str = ""  #: module:name
    path: tuple[str, ...] | None = None
    argv: tuple[str, ...] = ()
    cwd: str = ""
    result: str = ""  #: stdout: the output of a command is its result; "": no result
    stdin: str = ""
    stdin_file: str = ""
    items: tuple[Any, ...] | None = None
    items_glob: str | None = None  #: {python-stdlib} is replaced by the directory of the standard library
    items_file: str | None = None  #: file with one item per line; `-`: stdin
    items_table: str | None = None  #: CSV file with a header and one item per row; `-`: stdin
    count: int | None = None


_FILE_KINDS = {option: kind for option, kind in (CALL_KINDS | JOB_KINDS).items() if option != "signal"}
_OPTION_FIELDS = [(option, kind.value.type | None, None) for option, kind in _FILE_KINDS.items()]
#: All keys of a job file. The OpenAPI document shows this class.
JobFile: Any = defstruct("JobFile", _OPTION_FIELDS, bases=(TasksFile,), module=__name__, frozen=True, kw_only=True)


def load_job(path: str | os.PathLike[str], *, id: str = "") -> JobSpec:
    """Read a job file in TOML.

    The files that `items-glob`, `items-file` and `items-table` refer to are read when the job is submitted, or at
    each run of a schedule.

    Example::

        job = client.start(tiflow.load_job("wordcount.toml"))

    Args:
        path: Path of the job file.
        id: Job id; overrides the one in the file. If neither is given, the client generates one.

    Returns:
        The description of the job. `Client.start` checks its values.

    Raises:
        InvalidArgument: The file is not a valid job file. The message names the file, the key, its value and the
            remedy.
    """
    path = os.fspath(path)
    # If the file is a symbolic link, paths are relative to the directory of the link.
    return parse_job(read_toml(path, "job file"), path, Path(path).parent.resolve(), id)


def parse_job(tree: dict[str, Any], path: str, directory: Path | None, id: str = "", depth: int = 0) -> JobSpec:
    """Convert the content of a job file.

    Args:
        path: Name of the file in errors.
        directory: Directory of the file. With None, the job comes from another machine: its paths must be absolute,
            and nothing on this machine is read.
        depth: Number of jobs before this one in a chain of follow-ups.

    Raises:
        InvalidArgument: The content is invalid.
    """
    _check_all_keys(tree, path)
    if "delay" in tree:
        tree = tree | {"delay": plain(tree["delay"])}  # TOML has native date and time values
    decoder(JobFile)  # makes the conversion below thread-safe
    try:
        file = msgspec.convert(tree, JobFile)
    except msgspec.ValidationError as error:
        raise type_error(error, tree, lambda key: f"{path}: {key}") from None
    at = f"{path}: "
    task = _task_spec(file, tree, at, directory)
    given = _checked(tree, JOB_KINDS, START, at)
    if id:
        given["id"] = id
    return with_job_options(JobSpec("", task), given, directory, at, depth)


def with_dashes(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of a job file for a dict or a JSON object, whose keys may also have underscores."""
    table = {}
    for written, value in tree.items():
        key = str(written).replace("_", "-")
        if key in table:
            raise InvalidArgument(f"{key}: is given twice, with dashes and with underscores; remove one of them")
        table[key] = value
    return table


def job_spec(task: TaskSpec, given: Mapping[str, Any], **fields: Any) -> JobSpec:
    """Create a job from the options that `check_options` has returned. Raises InvalidArgument."""
    return with_job_options(JobSpec("", task, **fields), given, Path())


def with_options(spec: JobSpec, options: Mapping[str, Any]) -> JobSpec:
    """Check options, and return the job with them applied.

    Raises:
        TypeError: An option name is unknown.
        InvalidArgument: An option has an invalid value, or does not apply to this job.
    """
    given = check_options(options, START._replace(is_retried=True))
    place = _place_of(spec.task.work)
    check_options(given, place._replace(is_retried=spec.task.retry.attempts is not None))
    if not CALL_KINDS.keys().isdisjoint(given):
        spec = replace(spec, task=_with_task_options(spec.task, given))
    return with_job_options(spec, given, Path())


def _with_task_options(task: TaskSpec, given: Mapping[str, Any]) -> TaskSpec:
    changed = with_call_options(task, given, os.getcwd())
    if "limit" in given:
        changed = with_item_keys(changed)
    if "selectors" in given:
        needed = [selector for selector in task.selectors if is_automatic(selector.key)]
        missing = [selector for selector in needed if selector not in changed.selectors]
        changed = with_selector(replace(changed, selectors=(*changed.selectors, *missing)))
    return changed


def with_job_options(
    spec: JobSpec, given: Mapping[str, Any], directory: Path | None, at: str = "", depth: int = 0
) -> JobSpec:
    """Apply the job options in `given`. `at` identifies the job file in errors. Raises InvalidArgument."""
    spec = replace(spec, **{field: parsed(given, name) for name, field in JOB_FIELDS.items() if name in given})
    if "if_exists" in given:
        spec = replace(spec, always_joins=spec.if_exists == "join")
    if "delay" in given:
        delay_ms, start_at_ms = parsed(given, "delay")
        spec = replace(spec, delay_ms=delay_ms, start_at_ms=start_at_ms)
    for name in FOLLOW_UPS:
        if name in given:
            key = _key(at, name)
            spec = replace(spec, **{name: _follow_up(given[name], key, directory, spec.priority, depth + 1)})
    return spec


def in_project(spec: JobSpec, project: str, default: str) -> JobSpec:
    """Put a job into `project`. If that is empty, use `default`, unless the job or its id specifies a project."""
    check_type("project", project, str)
    if not project and spec.project == DEFAULT_PROJECT:
        project = project_in(spec.id, default)
    return replace(spec, project=project or spec.project)


def _follow_up(value: Any, key: str, directory: Path | None, priority: int, depth: int) -> JobSpec | None:
    """Convert the value of `on_failure` or `on_success`.

    The follow-up inherits the priority of the first job. At a higher priority, a receiver that hangs could use up all
    slots.
    """
    if isinstance(value, JobSpec):
        return value
    if isinstance(value, Mapping):
        value = with_dashes(value)
    value = plain(value)
    if not isinstance(value, str | list | dict):
        raise InvalidArgument(f"{key} = {value!r:.80}: must be a task, a workflow, a URL, a command or a job file")
    if value == "":
        return None
    if depth > DEPTH_MAX:
        raise InvalidArgument(f"{key}: {TOO_DEEP}")
    if directory is not None:
        directory = directory.absolute()
    if not is_job_file(value):
        return parse_job({"priority": priority} | as_job_file(value, key), key, directory, depth=depth)
    if directory is None:
        raise InvalidArgument(f"{key} = {show(value)}: needs a client that reads the file; send its keys as a table")
    path = directory / str(value)
    return parse_job(read_toml(str(path), key), str(path), path.parent.resolve(), depth=depth)


def _key(at: str, name: str) -> str:
    """Return the name of an option for errors. If `at` refers to a job file, the name is written with dashes."""
    if not at:
        return name
    return at + name.replace("_", "-")


def _checked(table: Mapping[str, Any], kinds: Mapping[str, Option], place: Place, at: str) -> dict[str, Any]:
    """Run `check_options` on the options of a table that are in `kinds`, and return the result."""
    options = {name: table.get(name.replace("_", "-")) for name in kinds}
    try:
        return check_options(options, place, lambda name: name.replace("_", "-"))
    except InvalidArgument as error:
        raise InvalidArgument(f"{at}{error}") from None


def _place_of(work: Work) -> Place:
    if isinstance(work, Command):
        return COMMAND
    if isinstance(work, Python) and work.runs_as == "workflow":
        return WORKFLOW
    return START


def _check_all_keys(tree: dict[str, Any], path: str) -> None:
    _checked(tree, SCHEDULE_KINDS, START, f"{path}: ")
    for key in ("group", "after"):
        if key in tree:
            remedy = "a job file describes one command or function, so write a pipeline as a workflow"
            raise InvalidArgument(f"{path}: unknown key {key} = {show(tree[key])}; {remedy}")
    check_keys(tree, JobFile, path)


def _refuse_keys(table: Mapping[str, Any], keys: Sequence[str], at: str, reason: str) -> None:
    for key in keys:
        if table.get(key) not in (None, "", []):
            raise InvalidArgument(f"{at}{key}: {reason}")


def _check_absolute(file: TasksFile, table: Mapping[str, Any], at: str) -> None:
    """Raise InvalidArgument if a job needs files of the client's machine."""
    reason = "needs a client that sends the files; use `tiflow job run`"
    _refuse_keys(table, ("working-dir", "stdin-file", "inputs"), at, reason)
    names = [("cwd", file.cwd or None), ("items-glob", file.items_glob), ("items-file", file.items_file)]
    names.append(("items-table", file.items_table))
    names += [("path", entry) for entry in file.path or ()] + [("argv", one) for one in file.argv[:1] if "/" in one]
    for key, name in names:
        if name is not None and not name.startswith(("/", "{item}", "{item.", STDLIB)):
            raise InvalidArgument(f"{at}{key} = {show(name)}: must be an absolute path on the executors")


def _import_path(entries: Sequence[str], directory: Path | None) -> tuple[str, ...]:
    return tuple(
        str((directory / one).resolve()) if directory and not is_of_executors(one) else one for one in entries
    )


def _task_spec(file: TasksFile, table: Mapping[str, Any], at: str, directory: Path | None) -> TaskSpec:
    """Return the task spec of a job that runs a command or a function. `file` is `table` as a struct."""
    if directory is None:
        _check_absolute(file, table, at)
    work = _work(file, table, at, directory)
    files = None
    if file.stdin_file:
        files = Files(str(directory), stdin_file=file.stdin_file)
    items = _items(file, at, directory)
    task = TaskSpec(work, directory=str(directory or ""), files=files, **items)
    task = _with_table(task, table, at, directory)
    _check_placeholders(task, at)
    return task


def _check_placeholders(task: TaskSpec, at: str) -> None:
    """Raise InvalidArgument for a placeholder that nothing would fill."""
    if placeholders.has_any(task.items_from):
        raise InvalidArgument(f"{at}{task.items_from}: the source of the items cannot depend on an item or an index")
    argv = task.work.argv if isinstance(task.work, Command) else ()
    for name, value in () if argv else task.env.items():
        if placeholders.has_any(value) or placeholders.has_time(value):
            raise InvalidArgument(f"{at}env.{name} = {show(value)}: only commands have placeholders in env")
    templates = placeholders.templates_of(task)
    is_filled = any(placeholders.has_item(one, has_rows=task.has_rows) or "{index}" in one for one in templates)
    ignores_items = bool(task.items or task.items_from) and not is_filled
    if "{}" in argv and ignores_items:
        raise InvalidArgument(f"{at}argv has {{}}, which is no placeholder in tiflow; write {{item}}")
    for path in () if task.files is None else (*task.files.inputs, task.files.stdin_file):
        if placeholders.has_time(path):
            raise InvalidArgument(
                f"{at}{path}: a file that is sent cannot depend on the time of a run; let the command open it instead"
            )
    for template in () if task.has_rows else templates:
        column = re.search(r"(?<!\$)\{item\.[^{}]+\}", template)
        is_program = template not in task.outputs and re.search(r"\w\(", template)  # it may have a variable `item`
        if column and (ignores_items or not is_program):
            raise InvalidArgument(f"{at}{column[0]}: needs items-table; for other items, write {{item}}")


def _with_table(task: TaskSpec, table: Mapping[str, Any], at: str, directory: Path | None) -> TaskSpec:
    given = _checked(table, CALL_KINDS, _place_of(task.work), at)
    try:
        return with_item_keys(with_call_options(task, given, None if directory is None else str(directory)))
    except InvalidArgument as error:
        raise InvalidArgument(f"{at}{error}") from None


def _work(file: TasksFile, table: Mapping[str, Any], at: str, directory: Path | None) -> Work:
    if file.function:
        _refuse_keys(table, ("argv", "cwd", "result", "stdin"), at, "has no effect with function; remove one of them")
        path = file.path
        if path is None and directory is not None:
            path = (".",)
        return Python(function=file.function, path=_import_path(path or (), directory), options=(), rules=OWN_KEYS)
    if not file.argv:
        raise InvalidArgument(
            f'{at}argv or function is missing; write argv = ["sleep", "1"], or function = "wordcount:count_words"'
        )
    _refuse_keys(table, ("path",), at, "has no effect with argv; remove one of them")
    return replace(command(file.argv, file.cwd, file.result, str(directory or "/")), stdin=file.stdin)


def command(argv: Sequence[str | os.PathLike[str]], cwd: str, result: str, directory: str) -> Command:
    """Return a command whose program and `cwd`, if they are relative paths, are relative to `directory`."""

    def absolute(name: str) -> str:
        # the item may be an absolute path; the executor resolves it
        is_resolved = name.startswith(("{item}", "{item.")) or is_of_executors(name)
        return with_slashes(name) if is_resolved else str(Path(directory, name))

    words = [os.fspath(part) for part in argv]
    program = "".join(words[:1])
    if "/" in with_slashes(program):
        program = absolute(program)
    return Command(argv=(program, *words[1:]), cwd=absolute(cwd) if cwd else "", result=result)


def _items(file: TasksFile, at: str, directory: Path | None) -> dict[str, Any]:
    """Return the fields of a TaskSpec that describe its items. Items in other files are read at submission."""
    sources = {
        "items": file.items,
        "items-glob": file.items_glob,
        "items-file": file.items_file,
        "items-table": file.items_table,
        "count": file.count,
    }
    given = [name for name, value in sources.items() if value is not None]
    if len(given) > 1:
        raise InvalidArgument(f"{at}{given[0]} and {given[1]}: both set the number of tasks; keep one of them")
    if file.items_glob is not None:
        pattern = file.items_glob
        if re.search(r"^~/|\{(?!\])[^{},]*,[^{}]*\}", pattern):  # it would silently match nothing
            raise InvalidArgument(
                f"{at}items-glob = {show(pattern)}: ~ and {{a,b}} are not expanded; write the full path, and one "
                "job for each pattern; [~] and [{] match these characters"
            )
        return {
            "count": 0,
            "items_glob": pattern
            if pattern.startswith(STDLIB) or is_of_executors(pattern)
            else os.path.join(glob.escape(str(directory or "/")), pattern),
        }
    has_rows = file.items_table is not None
    name = file.items_table if has_rows else file.items_file
    if name is not None and name != "-":
        path = name if is_of_executors(name) else str(Path(directory or "/", name))
        return {"count": 0, "items_file": path, "has_rows": has_rows}
    if file.items is None and name is None:
        return {"count": 1 if file.count is None else file.count}
    try:
        data = read_all(sys.stdin.buffer, "stdin") if file.items is None else b""
        items = items_in(data, "stdin", has_rows=has_rows) if file.items is None else file.items
        blocks = items_encode(items)
    except InvalidArgument as error:
        raise InvalidArgument(f"{at}{error}") from None
    return {"count": items_count(blocks), "items": blocks, "has_rows": has_rows}
