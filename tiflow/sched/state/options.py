"""The options that the scheduler acts on, and the rule by which a caller overrides the options of a template."""

from typing import Any, Literal, TypeAlias

from msgspec.structs import replace

from tiflow.spec.limits import LimitSpec
from tiflow.spec.model import GRACE_MS, Blob, IfExists, Millis, Selector
from tiflow.spec.record import Record

#: Pairs of a resource and an amount, sorted by name: cpu and gpu in thousandths, memory in bytes, others in units.
Resources: TypeAlias = tuple[tuple[str, int], ...]
DEFAULT_PRIORITY = 50


class FollowUp(Record, frozen=True):
    """The job that `on_failure` or `on_success` starts. See `CallRequest` for the fields without a comment."""

    function: str  #: the name of a template, which also lists the blobs of `arguments`
    arguments: bytes = b""
    limit_keys: bytes = b""
    items: int | None = None
    delay_ms: Millis = 0
    start_at_ms: Millis = 0
    takes_event: bool = False  #: whether it is a Python function, which receives the event instead of `arguments`
    follows_cancel: bool = False  #: see `AppFunction.cancel_is_abort`


class CallOptions(Record, frozen=True):
    """How calls run. docs/reference/options.md describes each option; a time of 0 means that there is no limit."""

    priority: int = DEFAULT_PRIORITY
    resources: Resources = ()
    selectors: tuple[Selector, ...] = ()
    strategy: Literal["spread", "binpack"] = "spread"
    spread_over: str = ""
    max_per_executor: int = 0
    limits: tuple[LimitSpec, ...] = ()  #: `LimitSpec.name` is the id of the limit, which includes its project
    calls_per_worker: int = 1
    gang: bool = False
    preemptible: bool = False
    secrets: tuple[str, ...] = ()  #: the stored secrets without which no attempt can start
    show_values: bool = True  #: whether users may see the arguments, and thus the keys of the limits

    retries: int = 0
    backoff_ms: Millis = 1_000
    backoff_max_ms: Millis = 300_000
    timeout_ms: Millis = 0
    grace_ms: Millis = GRACE_MS
    deadline_ms: Millis = 0
    expires_ms: Millis = 0
    max_failures: int = 0
    keep_ms: Millis | None = None
    if_exists: IfExists = "join"
    labels: tuple[tuple[str, str], ...] = ()
    headers: tuple[tuple[str, str], ...] = ()  #: only a caller sets them, so no template has any
    on_failure: FollowUp | None = None
    on_success: FollowUp | None = None
    on_abort: FollowUp | None = None  #: see `AppFunction.on_abort`

    #: The `selectors` and `limits` that a caller cannot replace, such as the selectors of the function's app,
    #: and the limit that its option `concurrency` has created.
    fixed_selectors: tuple[Selector, ...] = ()
    fixed_limits: tuple[LimitSpec, ...] = ()

    lease_ms: Millis = 0  #: 0 if the option is not set
    at_most_once: bool = False
    warn_after_ms: Millis = 0


class Overrides(Record, frozen=True):
    """The options that a caller has set. They apply to every version of the function."""

    #: The fields of `values` that were set, sorted. A new name needs `Since` here too, whatever its value.
    names: tuple[str, ...] = ()
    values: CallOptions = CallOptions()
    #: The options that only executors act on, such as `env`. Calls share a process only if this field is equal.
    payload: bytes = b""
    blobs: tuple[Blob, ...] = ()  #: the data that `payload` refers to


#: The options that decide where and when a call can start. Calls that differ in one of them wait in different
#: scheduling classes. The priority is not listed, because a call copies it when the call is created.
PLACEMENT_OPTIONS = frozenset(
    {
        "resources",
        "selectors",
        "strategy",
        "spread_over",
        "max_per_executor",
        "limits",
        "calls_per_worker",
        "gang",
        "preemptible",
        "at_most_once",
        "secrets",
        "lease_ms",
    }
)


def overridden(options: CallOptions, overrides: Overrides) -> CallOptions:
    """Return the options of a template with the caller's options. Resources and secrets are merged by name."""
    values = overrides.values
    changes: dict[str, Any] = dict(zip(overrides.names, map(values.__getattribute__, overrides.names), strict=True))
    if "resources" in changes:
        amounts = dict(options.resources) | dict(values.resources)
        changes["resources"] = tuple(sorted((name, amount) for name, amount in amounts.items() if amount))
    if "secrets" in changes:
        changes["secrets"] = options.secrets + values.secrets
    if "selectors" in changes:
        changes["selectors"] = options.fixed_selectors + values.selectors
    if "limits" in changes and options.fixed_limits:
        by_name = {limit.name: limit for limit in values.limits + options.fixed_limits}  # none is acquired twice
        changes["limits"] = tuple(by_name.values())
    return replace(options, **changes)


def placement_of(overrides: Overrides) -> tuple[Any, ...]:
    """Return a value that is equal for overrides which the planner can treat alike."""
    names = list(filter(PLACEMENT_OPTIONS.__contains__, overrides.names))
    found: list[Any] = list(zip(names, map(overrides.values.__getattribute__, names), strict=True))
    if overrides.payload:
        found.append(overrides.payload)
    return tuple(found)
