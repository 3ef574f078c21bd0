"""Converts between the options in the description of a job and the options in the scheduler's rows."""

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.sched.state.options import CallOptions, Overrides, overridden
from tiflow.spec import model
from tiflow.spec.limits import JOB_PREFIX, LimitSpec, LimitUse, limit_id
from tiflow.spec.model import (
    CONTAINERS_LABEL,
    DEFAULT_RETRY,
    DURABLE_RETRY,
    IMAGES_LABEL,
    SECRET_FILE,
    JobSpec,
    PlacementPolicy,
    Python,
    Selector,
    TaskSpec,
)
from tiflow.spec.names import bare

#: the fields of `CallOptions` that come from a job and not from its task spec, each with its field in `JobSpec`
JOB_OPTIONS = {
    "priority": "priority",
    "labels": "labels",
    "headers": "headers",
    "deadline_ms": "job_timeout_ms",
    "expires_ms": "queue_timeout_ms",
    "warn_after_ms": "warn_after_ms",
    "max_failures": "max_failures",
    "keep_ms": "keep_ms",
    "if_exists": "if_exists",
}
#: the fields of `CallOptions` that stand for a path in `CallDetails.explicit`; only executors act on any other path
_NAMES_OF_PATH = {
    "timeout_ms": ("timeout_ms",),
    "grace_ms": ("grace_ms",),
    "lease_ms": ("lease_ms",),
    "selectors": ("selectors",),
    "placement": ("strategy", "spread_over", "max_per_executor"),
    "limits": ("limits",),
    "calls_per_worker": ("calls_per_worker",),
    "gang": ("gang",),
    "preemptible": ("preemptible",),
    "at_most_once": ("at_most_once",),
    "retry.attempts": ("retries",),
    "retry.backoff_s": ("backoff_ms",),
    "retry.backoff_max_s": ("backoff_max_ms",),
    "on_failure": (),
    "on_success": (),
}
_PAIRS = ("labels", "headers")  #: dictionaries in a job, and tuples of pairs in `CallOptions`
_DEFAULTS = CallOptions()
_NO_SETTINGS = TaskSpec(Python("app:function"))
_decode_call = msgpack.Decoder(model.CallDetails).decode


def with_retry_defaults(task: TaskSpec) -> TaskSpec:
    """Complete a retry policy, so that a later release with other defaults does not change a stored job."""
    defaults = DURABLE_RETRY if task.is_workflow else DEFAULT_RETRY
    return replace(task, retry=task.retry.with_defaults(defaults))


def needs_own_process(task: TaskSpec) -> bool:
    return bool(task.recycle_after == 1 or task.outputs or task.placement.max_per_executor)


def stored_secrets(sources: Iterable[str]) -> tuple[str, ...]:
    """Return those sources of secrets that the masters store. The others are files on the executors."""
    return tuple(source for source in sources if not source.startswith(SECRET_FILE))


# ---- from a description to rows


def task_options(task: TaskSpec, project: str, job_id: str = "") -> CallOptions:
    """Return the options of a checked task spec. A limit without a name is named after `job_id`."""
    retry, placement = with_retry_defaults(task).retry, task.placement
    assert retry.attempts is not None
    assert retry.backoff_s is not None
    assert retry.backoff_max_s is not None
    own_names = [""]  # the names that the option `concurrency` may have given its limit
    if isinstance(task.work, Python):
        own_names += [task.work.function, task.work.deployed]
    limits = {use.limit.name: _with_id(use.limit, project, job_id) for use in task.limits}
    return CallOptions(
        resources=tuple(sorted(task.resources.items())),
        selectors=task.selectors,
        strategy="binpack" if placement.strategy == "binpack" else "spread",
        spread_over=placement.spread_over,
        max_per_executor=placement.max_per_executor,
        limits=tuple(limits.values()),
        calls_per_worker=task.calls_per_worker,
        gang=task.gang,
        preemptible=task.preemptible,
        at_most_once=task.at_most_once,
        secrets=stored_secrets(task.secrets.values()),
        show_values=task.show_values,
        retries=retry.attempts - 1,
        backoff_ms=round(1_000 * min(retry.backoff_s, retry.backoff_max_s)),
        backoff_max_ms=round(1_000 * retry.backoff_max_s),
        timeout_ms=task.timeout_ms,
        grace_ms=task.grace_ms,
        lease_ms=task.lease_ms,
        fixed_selectors=tuple(selector for selector in task.selectors if _belongs_to_code(selector, task)),
        fixed_limits=tuple(limit for name, limit in limits.items() if name in own_names),
    )


def _with_id(limit: LimitSpec, project: str, job_id: str) -> LimitSpec:
    name = limit.name or f"{JOB_PREFIX}{bare(job_id)}"
    return replace(limit, name=limit_id(project, name))


def _belongs_to_code(selector: Selector, task: TaskSpec) -> bool:
    """Whether a task's image, app or Python version requires this selector, so that a caller cannot override it."""
    if task.image and selector.key in (CONTAINERS_LABEL, IMAGES_LABEL):
        return True
    if not isinstance(task.work, Python):
        return False
    return selector in task.work.program.selectors or (bool(task.work.python) and selector.key == "python")


def job_options(spec: JobSpec, names: Iterable[str] = JOB_OPTIONS) -> dict[str, Any]:
    """Return the options of a job spec as values for the fields of `CallOptions` that `names` lists.

    `if_exists` is left out unless the user has chosen it; see `unique_jobs.if_exists_of`."""
    values = {name: getattr(spec, JOB_OPTIONS[name]) for name in names}
    for name in values.keys() & _PAIRS:
        values[name] = tuple(values[name].items())
    if spec.if_exists == "join" and not spec.always_joins:
        values.pop("if_exists", None)
    return values


def without_defaults(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name == "if_exists" or value != getattr(_DEFAULTS, name)}


def with_values(overrides: Overrides | None, values: Mapping[str, Any]) -> Overrides | None:
    """Return overrides that also set these fields of `CallOptions`."""
    if not values:
        return overrides
    overrides = overrides or Overrides()
    names = tuple(sorted({*overrides.names, *values}))
    return replace(overrides, names=names, values=replace(overrides.values, **values))


def overrides_of(call: model.CallDetails, project: str) -> Overrides | None:
    """Return the options that a caller has set for the task spec of a function."""
    given = call.overrides
    if given is None:
        return None
    options = task_options(given, project)
    values: dict[str, Any] = {}
    amounts: dict[str, int] = {}
    paths, settings = [], _NO_SETTINGS
    for path in call.explicit:
        field, _, part = path.partition(".")
        if path in _NAMES_OF_PATH:
            values |= {name: getattr(options, name) for name in _NAMES_OF_PATH[path]}
        elif field == "resources":
            amounts[part] = given.resources.get(part, 0)  # 0 removes the resource
        else:
            paths.append(path)
            settings = _with_path(settings, given, path)
    if amounts:
        values["resources"] = tuple(sorted(amounts.items()))
    if settings.secrets:
        values["secrets"] = stored_secrets(settings.secrets.values())
    if "show_values" in paths:
        values["show_values"] = given.show_values
    if needs_own_process(given):
        values["calls_per_worker"] = 1
    overrides = None
    if paths:
        overrides = Overrides(payload=msgpack.encode(model.CallDetails(explicit=tuple(paths), overrides=settings)))
    return with_values(overrides, values)


# ---- from rows to a description


def with_overrides(task: TaskSpec, options: CallOptions, overrides: Overrides) -> TaskSpec:
    """Apply a caller's `overrides` to a template's task spec and `options`, and return the new task spec."""
    options = overridden(options, overrides)
    backoff_s, backoff_max_s = options.backoff_ms / 1_000, max(options.backoff_ms, options.backoff_max_ms) / 1_000
    task = replace(
        task,
        resources=dict(options.resources),
        selectors=options.selectors,
        placement=PlacementPolicy(options.strategy, options.spread_over, options.max_per_executor),
        calls_per_worker=options.calls_per_worker,
        gang=options.gang,
        preemptible=options.preemptible,
        at_most_once=options.at_most_once,
        retry=replace(task.retry, attempts=options.retries + 1, backoff_s=backoff_s, backoff_max_s=backoff_max_s),
        timeout_ms=options.timeout_ms,
        grace_ms=options.grace_ms,
        lease_ms=options.lease_ms,
    )
    if "limits" in overrides.names:
        uses = (LimitUse(replace(limit, name=bare(limit.name))) for limit in options.limits)
        task = replace(task, limits=tuple(uses))
    if overrides.payload:
        call = _decode_call(overrides.payload)
        assert call.overrides is not None
        for path in call.explicit:
            task = _with_path(task, call.overrides, path)
    if needs_own_process(task):  # the caller's options may conflict with a later version's options
        return replace(task, calls_per_worker=1)
    return task


def _with_path(task: TaskSpec, source: TaskSpec, path: str) -> TaskSpec:
    """Copy a field such as "recycle_after", or a part of a field such as "env.MODE", from another task spec."""
    field, _, part = path.partition(".")
    value = getattr(source, field)
    if part:
        value = _with_part(getattr(task, field), value, part)
    return replace(task, **{field: value})


def _with_part(whole: Any, source: Any, part: str) -> Any:
    if not isinstance(whole, Mapping):
        return replace(whole, **{part: getattr(source, part)})
    merged = {key: value for key, value in whole.items() if key != part}
    if part in source:
        merged[part] = source[part]
    return dict(sorted(merged.items()))


def with_job_options(spec: JobSpec, options: CallOptions) -> JobSpec:
    """Return a job spec with the options of the whole job copied from the scheduler's `options`."""
    fields = {field: getattr(options, name) for name, field in JOB_OPTIONS.items()}
    for name in _PAIRS:
        fields[name] = dict(fields[name])
    return replace(spec, **fields)
