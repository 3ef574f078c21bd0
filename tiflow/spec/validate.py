"""Validates jobs: in the client, for quick errors, and on the leader, before a job enters the log.

The rules for single fields are in their annotations (`rules`). This module checks the rules that span several fields.
"""

import re
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from tiflow.spec import placeholders
from tiflow.spec.data import packs
from tiflow.spec.data.blocks import without_header
from tiflow.spec.data.items import (
    PAGE_BYTES_MAX,
    PAGE_ITEMS,
    check_items,
    check_texts,
    item_text,
    items_count,
    items_slice,
)
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.follow_ups import check_nesting, follow_ups
from tiflow.spec.gangs import check_gang
from tiflow.spec.images import check_image
from tiflow.spec.limits import check_keys, check_uses
from tiflow.spec.model import (
    AMOUNT_MAX,
    ATTACHMENTS_MAX,
    DEFAULT_PROJECT,
    DEVICE,
    DEVICE_VARIABLES,
    LABEL_CHARS_MAX,
    NO_TASK,
    RESOURCES_MAX,
    SPEC_BYTES_MAX,
    STDLIB,
    TASK_FAILED,
    TASKS_PER_JOB_MAX,
    CallDetails,
    Command,
    Files,
    JobSpec,
    Python,
    Selector,
    TaskSpec,
    encoded_bytes,
)
from tiflow.spec.option_kinds import CALL_KINDS, INHERITED_FIELDS, MERGED, Caller, check_headers
from tiflow.spec.options import FOLLOW_UPS
from tiflow.spec.packages import check_packages
from tiflow.spec.rules import Between, Length, check_fields, check_id
from tiflow.spec.secrets import check_secrets
from tiflow.spec.selectors import check_regex

REGEXES_MAX = 16  #: different patterns per job; a new leader compiles all of them in one plan
FUNCTION_CHARS_MAX = 1_000
PATH_CHARS_MAX = 4_096
_COUNT = Between(0, TASKS_PER_JOB_MAX)


def check_job(spec: JobSpec, check: Callable[[TaskSpec], None] | None = None) -> int:
    """Check a job with its follow-ups, and return the size of its encoding in bytes.

    Args:
        check: Checks the job's own task spec instead of `check_task_spec`.

    Raises:
        InvalidField: The job cannot run. The message names the field, its value and the remedy.
    """
    _check_one(spec, check or check_task_spec)
    _check_follow_ups(spec, 1)
    return check_size(spec)


def _check_follow_ups(spec: JobSpec, depth: int) -> None:
    for key, follow_up in follow_ups(spec):
        check_nesting(key, follow_up, depth)
        try:
            _check_follow_up(follow_up, spec.project)
            _check_follow_ups(replace(follow_up, project=spec.project), depth + 1)
        except InvalidField as error:
            raise error.within(key) from None


def _check_follow_up(spec: JobSpec, project: str) -> None:
    _check_one(replace(spec, id="generated"), check_task_spec)
    if spec.id:
        raise InvalidField("id", "is derived from the id of the job that it follows; remove it", spec.id)
    if spec.project not in (DEFAULT_PROJECT, project):
        raise InvalidField("project", "must match the project of the job that it follows; remove it", spec.project)
    if spec.unique:
        raise InvalidField("unique", "does not apply to a follow-up, which starts once; remove it", spec.unique)
    if spec.has_submitted_calls:
        raise InvalidField("open", "submitted calls cannot follow a job, because they need a client")
    task = spec.task
    if task.items_from:
        reason = 'cannot be read when a job has ended; use the command ["tiflow", "job", "run", "FILE"] instead'
        raise InvalidField("items_glob" if task.items_glob else "items_file", reason)


def check_job_fields(spec: JobSpec) -> None:
    """Check the fields of a job, without its task spec and its follow-ups."""
    check_fields(spec)
    for key, value in spec.labels.items():
        check_id("labels", key)
        Length(0, LABEL_CHARS_MAX).check(f"labels.{key}", value)
    if spec.headers:
        check_headers(spec.headers)


def _check_one(spec: JobSpec, check: Callable[[TaskSpec], None]) -> None:
    check_job_fields(spec)
    if spec.task != NO_TASK:
        check_regex_count(spec.task)
        check(spec.task)
    elif not spec.open:
        raise InvalidField("tasks", "are missing; a job needs a command or a function")
    if spec.call is not None:
        _check_call(spec, spec.call)
    if spec.delay_ms and spec.start_at_ms:
        raise InvalidField("delay", "must be either a duration or a time")
    if spec.has_submitted_calls:
        check_starts_at_once(spec, "submitted calls", "remove it")
    _check_durable(spec)


def _check_call(spec: JobSpec, call: CallDetails) -> None:
    """Check the caller's options on their own, because they apply to every later version of the function."""
    check_fields(call)
    task = spec.task
    for path in call.explicit:
        if not _is_callers_field(path):
            raise InvalidField("explicit", "is not a field that the caller of a function can set", path)
    for keys in call.keys:
        if len(keys) not in (0, 1, task.count):
            raise InvalidField("keys", "each argument must have no key, one key, or a key for each task")
        check_keys(keys, "keys")
    if call.overrides is None:
        return
    for use in call.overrides.limits:
        if not use.limit.name:
            raise InvalidField("limit.name", "is missing; give the limit a name")
        if use.keys or use.costs:
            raise InvalidField("limit", "gets its keys from the arguments of the call; remove them", use.limit.name)
    check_task_spec(with_any_keys(replace(call.overrides, work=task.work)))
    check_regex_count(call.overrides)


def with_any_keys(task: TaskSpec) -> TaskSpec:
    """Return a task spec with placeholder keys and costs. The real values depend on the arguments of each call."""
    uses = []
    for use in task.limits:
        keys = ("key",) if use.limit.key else ()
        costs = ("0",) if use.limit.cost else ()
        uses.append(replace(use, keys=use.keys or keys, costs=use.costs or costs))
    return replace(task, limits=tuple(uses))


_CALLERS_PATHS = {
    *(kind.field for kind in CALL_KINDS.values() if kind.field and kind.caller is not Caller.NO),
    *INHERITED_FIELDS.values(),
    *FOLLOW_UPS,
}


def _is_callers_field(path: str) -> bool:
    """Whether the caller of a deployed function may set this field, or a child may inherit it."""
    return path in _CALLERS_PATHS or path.partition(".")[0] in MERGED


def check_starts_at_once(spec: JobSpec, place: str, remedy: str) -> None:
    """Raise InvalidField if the job has `delay` or `unique`, which do not apply to `place`."""
    if spec.delay_ms or spec.start_at_ms:
        raise InvalidField("delay", f"does not apply to {place}; {remedy}")
    if spec.unique:
        raise InvalidField("unique", f"does not apply to {place}; {remedy}", spec.unique)


def check_regex_count(task: TaskSpec) -> None:
    """Raise InvalidField if the selectors have too many regular expressions."""
    count = len({tuple(one.values) for one in task.selectors if one.op == "regex"})
    if count > REGEXES_MAX:
        reason = f"must have at most {REGEXES_MAX} different regexes, got {count}; list the values with `in` instead"
        raise InvalidField("selectors", reason)


def check_size(spec: JobSpec | TaskSpec) -> int:
    """Return the size of a spec's encoding in bytes. Raises InvalidField if it is too large or cannot be encoded."""
    try:
        size = encoded_bytes(spec)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidField("spec", f"cannot be encoded: {error}") from None
    if size > SPEC_BYTES_MAX:
        raise InvalidField(
            "spec",
            f"must have at most {SPEC_BYTES_MAX} bytes, got {size}; put the items into files and pass their names, "
            "or submit several jobs",
        )
    return size


def check_task_spec(task: TaskSpec) -> None:
    """Check a task spec like `check_job`."""
    check_fields(task)
    check_fields(task.work)
    check_fields(task.retry, "retry.")
    check_fields(task.placement, "placement.")
    check_fields(task.ulimits, "ulimits.")
    if task.scheduled is not None:
        check_fields(task.scheduled, "scheduled.")
    _check_work(task)
    check_tasks(task)
    for selector in task.selectors:
        check_selector(selector, "selectors")
    check_resources(task.resources, "resources")
    _check_gpu(task)
    _check_outputs(task)
    if task.at_most_once:
        _check_at_most_once(task)
    if task.calls_per_worker > 1:
        _check_shared_process(task)
    if task.preemptible and task.is_workflow:
        raise InvalidField("preemptible", "applies only to tasks and commands; remove it", True)
    if task.files is not None:
        check_files(task)
    if task.secrets:
        check_secrets(task.secrets, task.env, "secrets")
    if task.packages is not None:
        check_packages(task.packages)
    if task.image:
        check_image(task)
    _check_retry_on(task, "retry_on")


def check_tasks(task: TaskSpec) -> None:
    """Check what differs between task specs with the same code and options: the count, the items, and their keys."""
    _COUNT.check("count", task.count)
    _check_items(task)
    if task.attachments:
        _check_attachments(task, "attachments")
    if task.gang:
        check_gang(task)
    if task.limits:
        _check_limits(task)


def _check_at_most_once(task: TaskSpec) -> None:
    if task.is_workflow:
        raise InvalidField("at_most_once", "applies only to tasks and commands; remove it", True)
    conflicts = {"gang": task.gang, "preemptible": task.preemptible}
    for name, is_set in conflicts.items():
        if is_set:
            reason = f"conflicts with {name}, which lets other tasks interrupt this task; remove one of them"
            raise InvalidField("at_most_once", reason, True)


def _check_limits(task: TaskSpec) -> None:
    if task.items_from and any(use.limit.cost or (use.limit.key and len(use.keys) != 1) for use in task.limits):
        reason = (
            "cannot have a key per item or a cost if a schedule reads the items at each run; list them in the job"
        )
        raise InvalidField("limit", reason)
    check_uses(task.limits, task.count)


def _check_work(task: TaskSpec) -> None:
    work = task.work
    for name in task.env:
        if not name or "=" in name:
            raise InvalidField("env", "is not a valid name of an environment variable", name)
    if task.setup and (len(task.setup) > FUNCTION_CHARS_MAX or not _is_function(task.setup)):
        raise InvalidField("setup", 'must be MODULE:FUNCTION, for example "django:setup"', task.setup)
    if isinstance(work, Python):
        check_fields(work.program, "program.")
    if work.reader:
        check_id("reader", work.reader)
    if isinstance(work, Command):
        if not work.argv or not work.argv[0]:
            raise InvalidField(
                "argv", 'is empty; write a program and its arguments, for example ["sh", "-c", "date"]'
            )
    else:
        by_name = not work.functions and work.runs_as == "task"  # a workflow may be pickled in its `code`
        if by_name and (len(work.function) > FUNCTION_CHARS_MAX or not _is_function(work.function)):
            raise InvalidField(
                "function", 'must be MODULE:FUNCTION, for example "wordcount:count_words"', work.function
            )


_is_function = re.compile(r"{0}(\.{0})*:{0}(\.{0})*".format(r"[^\W\d]\w*")).fullmatch


def _check_items(task: TaskSpec) -> None:
    if task.items_from:
        if task.count or (task.items_glob and task.items_file):
            raise InvalidField("items_glob", "only one of items_glob, items_file and count can be set")
        if not task.items_from.startswith(("/", STDLIB)):
            raise InvalidField("items_glob", "must be an absolute path on the executors", task.items_from)
    if task.items:
        check_items(task.items, "items")
        if isinstance(task.work, Command):
            check_texts(task.items, "items")
        count = items_count(task.items)
        if count != task.count:
            raise InvalidField("count", f"differs from the number of items, {count}", task.count)
        if task.has_rows:
            _check_columns(task)


def _check_columns(task: TaskSpec) -> None:
    try:
        first = item_text(bytes(without_header(items_slice(task.items, 0, 1))))
        values = placeholders.Values.of(task, first, 0)
        for template in placeholders.templates_of(task):
            values.fill(template)
    except ValueError as error:
        raise InvalidField("items_table", str(error)) from None


def _check_attachments(task: TaskSpec, key: str) -> None:
    Length(0, ATTACHMENTS_MAX).check(key, task.attachments)
    listed = 0  # tasks whose items are in the pages so far
    for one in task.attachments:
        check_fields(one, f"{key}.")
        if one.role == "items":
            if one.start != listed or not 0 < one.stop - one.start <= 2 * PAGE_ITEMS:
                raise InvalidField(key, f"pages must be in order, each with 1 to {2 * PAGE_ITEMS} items")
            if one.blob.size_bytes > PAGE_BYTES_MAX:
                raise InvalidField(key, f"a page must have at most {PAGE_BYTES_MAX} bytes; use smaller items")
            listed = one.stop
    if listed and (listed != task.count or task.items or not isinstance(task.work, Command | Python)):
        raise InvalidField(key, "pages must have the items of all tasks, of a command or a function")


def check_selector(selector: Selector, key: str) -> None:
    """Raise InvalidField unless a selector is valid."""
    check_fields(selector, f"{key}.")
    values = len(selector.values)
    low, high = _VALUES.get(selector.op, (1, 1))
    if not low <= values <= high:
        wanted = f"{low}" if low == high else f"{low} to {high}"
        raise InvalidField(key, f"{selector.op} needs {wanted} values, got {values}")
    if selector.op == "regex":
        check_regex(key, selector.values[0])


_VALUES = {
    "exists": (0, 0),
    "in": (1, 1_000),
}  #: (minimum, maximum) number of values; other operators need exactly one


def check_resources(resources: Mapping[str, int], key: str) -> None:
    """Raise InvalidField unless the resources of a task or an executor are valid."""
    Length(0, RESOURCES_MAX).check(key, resources)
    for name, amount in resources.items():
        check_id(key, name)
        Between(1, AMOUNT_MAX).check(f"{key}.{name}", amount)


def _check_gpu(task: TaskSpec) -> None:
    """Raise InvalidField if no devices can satisfy a task's `gpu` amount, or if the task selects devices itself."""
    amount = task.resources.get("gpu", 0)
    if amount > DEVICE and amount % DEVICE:
        reason = "must be a whole number of devices, or a part of one device such as 0.25"
        raise InvalidField("gpu", reason, amount / DEVICE)
    # the fractions may fit in total, yet on no single device until other members have ended
    if task.gang and amount % DEVICE:
        raise InvalidField("gpu", "must be a whole number of devices in a gang", amount / DEVICE)
    # a task may pass on its whole environment, and the executor then replaces the variables that describe that task
    is_copy = "TIFLOW_JOB_ID" in task.env
    reason = "is set by the executor; remove it, and request devices with the option gpu"
    for name in DEVICE_VARIABLES:
        if name in task.secrets:
            raise InvalidField(f"secrets.{name}", reason)
        if name in task.env and not is_copy and (amount or task.env[name]):
            raise InvalidField(f"env.{name}", reason, task.env[name])


def _check_shared_process(task: TaskSpec) -> None:
    """Reject the options that require each call to have its own process."""
    key, work, files = "calls_per_worker", task.work, task.files or Files("")
    if not isinstance(work, Python):
        raise InvalidField(key, "only the calls of a Python task can share a process", task.calls_per_worker)
    conflicts = {
        "recycle_after = 1": task.recycle_after == 1,
        "outputs": task.outputs,
        "inputs that differ between calls": any(map(placeholders.has_any, files.inputs)),
        "placement.max_per_executor": task.placement.max_per_executor,
        "the initializer of an executor": work.initializer,
    }
    for name, is_set in conflicts.items():
        if is_set:
            raise InvalidField(key, f"conflicts with {name}; remove one of them", task.calls_per_worker)


def _check_outputs(task: TaskSpec) -> None:
    if task.directory and not task.directory.startswith("/"):
        raise InvalidField("directory", "must be an absolute path", task.directory)
    if task.outputs and (task.directory or (isinstance(task.work, Command) and task.work.cwd)):
        raise InvalidField(
            "outputs", "are kept from the task's own directory, so cwd cannot be set; remove one of them"
        )
    for pattern in task.outputs:
        Length(0, PATH_CHARS_MAX).check("outputs", pattern)
        if not pattern or pattern.startswith("/") or ".." in pattern.split("/"):
            raise InvalidField(
                "outputs", "must be a relative pattern below the task's directory, for example *.csv", pattern
            )


def check_files(task: TaskSpec) -> None:
    """Raise InvalidField unless the work of a task spec can have its `files`."""
    files, work = task.files, task.work
    assert files is not None
    check_fields(files)
    base = files.base
    if not base and files.is_sent:
        base = "/"
    for key, path in (("base", base), ("working_dir", files.working_dir or "/")):
        if not path.startswith("/") or "\0" in path:
            raise InvalidField(key, "must be an absolute path", path)
    if files.start and not packs.is_below(files.start):
        raise InvalidField("start", "must be a relative path below the task's directory", files.start)
    stdins = sum(map(bool, (getattr(work, "stdin", ""), files.stdin_data, files.stdin_file)))
    if stdins > 1:
        raise InvalidField("stdin", "cannot be both a text and a file; remove one of them")
    if stdins and not isinstance(work, Command):
        raise InvalidField("stdin", "applies only to commands; pass the data as an item, or in inputs")
    if "\0" in files.stdin_file:
        raise InvalidField("stdin_file", "must be the name of a file", files.stdin_file)
    if task.is_attached:
        for pattern in files.inputs:
            if placeholders.has_any(pattern):
                reason = "submitted calls have no items; list the files explicitly"
                if isinstance(work, Command):
                    reason = "submit and map send the same files to all calls; use start or start_map"
                raise InvalidField("inputs", reason, pattern)
        if placeholders.has_any(files.stdin_file):
            reason = "submit and map send the same file to all calls; use start or start_map"
            raise InvalidField("stdin", reason, files.stdin_file)


def _check_retry_on(task: TaskSpec, key: str) -> None:
    for entry in task.retry.retry_on:
        if entry == TASK_FAILED:
            continue
        if not isinstance(task.work, Command):
            if not isinstance(entry, str) or len(entry) > FUNCTION_CHARS_MAX or not _is_exception(entry):
                reason = "must be an exception type, for example ConnectionError; only commands have exit codes"
                raise InvalidField(key, reason, entry)
        elif not isinstance(entry, int):
            raise InvalidField(
                key, "must be an exit code or tiflow.TaskFailed; only Python functions raise exceptions", entry
            )
        elif not (1 <= entry <= 255 or -64 <= entry <= -1):
            raise InvalidField(key, "must be between 1 and 255, or between -64 and -1 for a signal", entry)


_is_exception = re.compile(r"([\w.]+:[\w.<>]+)|[^\W\d]\w*").fullmatch


def _check_durable(spec: JobSpec) -> None:
    task = spec.task
    if type(task.work) is not Python or task.work.runs_as == "task":
        return
    if task.work.runs_as == "step":
        raise InvalidField("task", "is a step, which only a workflow can start")
    if (task.count, len(task.items)) != (1, 1):
        raise InvalidField("task", "a workflow must have a single task with one item")
    if not spec.open or spec.max_failures:
        raise InvalidField("open", "must be true for a workflow, and max_failures must be 0")
