"""The definitions of limits, and the record of their starts. `tasks.place_tasks` enforces them.

A limit takes its values from one of three sources. `SetLimit` overrides everything else until it is reset. Otherwise
the values come from the apps that declare the limit, which must agree. If no app declares it, they come from the
newest job or group that uses it. Only `SetLimit` can pause or resume a limit.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator
from itertools import islice

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.apply.projects import check_project_exists
from tiflow.sched.state.commands import SetLimit, SweepLimits
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.limit_index import id_of, ids_of
from tiflow.sched.state.model import Bucket, Job, Limit, Starts, group_spec
from tiflow.sched.state.quota import LIMIT_BYTES, Level, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec.limits import JOB_PREFIX, LimitSpec, limit_id
from tiflow.spec.model import GroupSpec, Millis
from tiflow.spec.steps import Need

USED_STEP_MS = 60_000  #: precision of `Limit.used_at_ms`, so that few submissions write the limit
KEY_NAMES_KEPT = 16  #: a limit with this many key names is treated as if one of them were secret; part of the format
SWEPT_MAX = 2_000  #: rows of each table that one command deletes


def define_limits(draft: Draft, project: str, app: str, specs: Iterable[LimitSpec]) -> None:
    """Replace the limits that an app declares. A limit that the app no longer declares keeps its values while it is
    in use, so that the calls that wait for it do not all start at once.

    Raises:
        FailedPrecondition: Another app declares one of them differently, or its keys cannot change now.
        ResourceExhausted: The project would have too many limits.
    """
    state = draft.state
    declared = {limit_id(project, spec.name): spec for spec in specs if not spec.is_reference}
    _check_count(state, project, declared)
    for id, spec in declared.items():
        limit = state.limits.get(id) or Limit(id, spec)
        others = [name for name in limit.apps if name != app]
        if others and _values(limit.declared) != _values(spec):
            raise FailedPrecondition(
                f"limit {spec.name}: app {others[0]} declares it with {_describe(limit.declared)}, and app {app} "
                f"with {_describe(spec)}; declare it in one app and refer to it by name in the other, or use two "
                "names"
            )
        if state.limit_index.usage_of(id).is_used:
            _check_same_keys(limit, spec)
        draft.limits[id] = replace(limit, declared=spec, apps=tuple(sorted([*others, app])))
    for id, limit in state.limits.items():
        if app in limit.apps and limit.project == project and id not in declared:
            draft.limits[id] = replace(limit, apps=tuple(name for name in limit.apps if name != app))


def set_limit(draft: Draft, command: SetLimit) -> Limit:
    """Override, pause or resume a limit. Return it."""
    state, id = draft.state, limit_id(command.project, command.name)
    check_project_exists(state, command.project)
    limit = state.limits.get(id)
    if limit is None:
        has_values = command.concurrency or (command.rate is not None and command.rate.count)
        if not has_values or command.name.startswith(JOB_PREFIX):
            raise _not_found(command.name)
        _check_count(state, command.project, [id])
        check_quota(state, command.project, Need(LIMIT_BYTES), Level.SUBMITTED)
        limit = Limit(id, LimitSpec(command.name))
    if command.reset:
        limit = replace(limit, set_concurrency=None, set_rate=None)
    if command.concurrency is not None:
        limit = replace(limit, set_concurrency=command.concurrency)
    if command.rate is not None:
        limit = replace(limit, set_rate=command.rate)
    if command.paused is not None:
        limit = replace(limit, paused=command.paused)
    draft.limits[id] = limit
    return limit


# ---- groups that use limits


def check_limits(state: Tables, job_id: str, project: str, groups: Iterable[GroupSpec]) -> None:
    """Check that new groups can use their limits. `use_limits` defines them afterwards.

    Raises:
        NotFound: A group refers to a limit that does not exist.
        FailedPrecondition: A group has keys for a limit without keys, or the reverse, or two definitions differ.
        ResourceExhausted: The project would have too many limits.
    """
    uses = [(id_of(job_id, project, group.name, use), use.limit) for group in groups for use in group.limits]
    if not uses:
        return
    defined = {id: spec for id, spec in uses if not spec.is_reference}
    for id, spec in uses:
        limit = state.limits.get(id)
        if limit is None and id not in defined:
            raise _not_found(spec.name)
        if limit is not None and (_is_fixed(state, limit) or (id not in defined and not limit.declared.is_reference)):
            _check_same_keys(limit, spec)
        other = defined.get(id, spec)
        if bool(other.key) != bool(spec.key) or not (spec.is_reference or _values(other) == _values(spec)):
            raise FailedPrecondition(
                f"limit {spec.name}: the job defines it both with {_describe(spec)} and with {_describe(other)}; "
                "define it once, or use two names"
            )
    _check_count(state, project, defined)


def use_limits(draft: Draft) -> None:
    """Define the limits of the groups that a command has added, or has made run again. This never fails, because
    follow-ups start within commands that must not be rejected."""
    state = draft.state
    for key, group in draft.groups.items():
        job = draft.job(group.uid)
        assert job is not None, f"group {key} has no job"
        spec = group_spec(job, group)
        known = state.limit_index.groups.get(key)
        if not spec.limits or group.ended or (known is not None and known.spec is spec):
            continue
        is_new = key not in state.groups and not draft.unarchived and group.uid not in draft.released
        for id, use in zip(ids_of(job, spec), spec.limits, strict=True):
            _use_limit(draft, id, use.limit, is_new=is_new, show_values=spec.show_values)


def _use_limit(draft: Draft, id: str, spec: LimitSpec, *, is_new: bool, show_values: bool) -> None:
    """Record the use of a limit. Rerunning an old job does not restore its values, unless the limit no longer
    exists."""
    state = draft.state
    old = draft.limits.get(id) or state.limits.get(id)
    limit = old or Limit(id, spec)
    if not limit.apps and (limit.declared.is_reference or (is_new and not spec.is_reference)):
        limit = replace(limit, declared=spec)
    if spec.key and (not show_values or len(limit.key_names) == KEY_NAMES_KEPT):
        limit = replace(limit, hides_keys=True)
    elif spec.key and spec.key not in limit.key_names:
        limit = replace(limit, key_names=(*limit.key_names, spec.key))
    if limit != old or state.now_ms - limit.used_at_ms >= USED_STEP_MS:
        draft.limits[id] = replace(limit, used_at_ms=state.now_ms)


def check_not_held(state: Tables, project: str, group: GroupSpec, held: Collection[Bucket]) -> None:
    """Raise FailedPrecondition if a task of a new group needs a bucket that its waiting callers hold.

    A rate cannot cause a deadlock, because its window moves on regardless of the callers."""
    for use in group.limits:
        id = limit_id(project, use.limit.name)
        limit = state.limits.get(id)
        if limit is None or not limit.concurrency:
            continue
        for key in [key for held_id, key in held if held_id == id]:
            if key in (use.keys or ("",)):
                raise FailedPrecondition(
                    f"this call needs {describe_limit(limit)}, which its caller holds until the call has "
                    "ended, so it might never start; remove the limit from one of them, or use two limits"
                )


def held_by_workflow(state: Tables, job: Job) -> list[Bucket]:
    """Return the buckets that a workflow and its ancestors hold."""
    held: list[Bucket] = []
    owner: Job | None = job
    while owner is not None:
        held += state.limit_index.holders.get(owner.uid, ())
        owner = state.job_of(owner.parent[0]) if owner.parent else None
    return held


def describe_limit(limit: Limit) -> str:
    """Return, for example, "limit mail" or "limit mail (per customer)".

    The value of a key is an argument of a call. It is never included, because viewers read errors and explanations.
    """
    if limit.declared.key:
        return f"limit {limit.name} (per {limit.declared.key})"
    return f"limit {limit.name}"


# ---- starts


def record_starts(draft: Draft, buckets: tuple[Bucket, ...], count: int) -> None:
    """Record that attempts have started, or have ended without a report of their start."""
    state = draft.state
    steady_ms = state.now_ms - state.skipped_ms
    for bucket in buckets:
        limit = state.limits.get(bucket[0])
        if not count or limit is None or limit.rate is None:
            continue
        old = draft.starts.pop(bucket, None) or state.starts.get(bucket) or Starts(bucket, ())
        first = bisect_left(old.times_ms, steady_ms - limit.rate.window_ms)
        draft.starts[bucket] = Starts(bucket, old.times_ms[first:] + (steady_ms,) * count)


def sweep_limits(draft: Draft, _command: SweepLimits) -> bool:
    """Return whether more may be left to delete."""
    state = draft.state
    for bucket in islice(idle_buckets(state, state.now_ms), SWEPT_MAX):
        draft.starts[bucket] = None
    for id in islice(unused_limits(state, state.now_ms), SWEPT_MAX):
        draft.limits[id] = None
    return SWEPT_MAX in (len(draft.starts), len(draft.limits))


def idle_buckets(state: Tables, now_ms: Millis) -> Iterator[Bucket]:
    """Yield the buckets whose starts have all left the window. O(limits + these buckets)."""
    for id, limit in state.limits.items():
        for key in state.limit_index.usage_of(id).recent:
            last_ms = state.starts[id, key].times_ms[-1] + state.skipped_ms
            if limit.rate is not None and now_ms - last_ms <= limit.rate.window_ms:
                break
            yield id, key


def unused_limits(state: Tables, now_ms: Millis) -> Iterator[str]:
    """Yield the ids of the limits that nothing uses, declares or overrides. Limits defined by scripts are kept for a
    while, so that users can list and pause them between two calls. O(limits)."""
    index, bounds = state.limit_index, state.bounds
    for id, limit in state.limits.items():
        if id in index.usage or limit.apps or limit.is_set:
            continue
        is_crowded = index.per_project[limit.project] > bounds.limits_max // 2
        is_old = now_ms - limit.used_at_ms >= bounds.limits_kept_ms
        if is_old or is_crowded or not limit.declared.name or limit.declared.is_reference:
            yield id


def _is_fixed(state: Tables, limit: Limit) -> bool:
    """Whether jobs are not allowed to change the limit from keyed to unkeyed, or back."""
    return bool(limit.apps) or state.limit_index.usage_of(limit.id).is_used


def _check_same_keys(limit: Limit, spec: LimitSpec) -> None:
    """Tasks with keys and tasks without keys would count in different buckets, and together exceed the limit."""
    if limit.declared.key and not spec.key:
        raise FailedPrecondition(
            f"limit {limit.name} is counted per {limit.declared.key}, but here it has no key; set its key, or use "
            "another name"
        )
    if spec.key and not limit.declared.key:
        raise FailedPrecondition(
            f"limit {limit.name} has no keys, but here it has the key {spec.key}; remove the key, or use another name"
        )


def _check_count(state: Tables, project: str, ids: Iterable[str]) -> None:
    new = sum(id not in state.limits for id in ids)
    if new and state.limit_index.per_project.get(project, 0) + new > state.bounds.limits_max:
        raise ResourceExhausted(
            f"project {project} can have at most {state.bounds.limits_max} limits; use one limit with a key instead "
            "of many names"
        )


def _not_found(name: str) -> NotFound:
    return NotFound(f"limit {name} not found; give it a concurrency or a rate, or see `tiflow limit list`")


def _values(spec: LimitSpec) -> tuple[object, ...]:
    """Return the values on which two definitions must agree. The name of the key argument may differ between
    functions."""
    return spec.concurrency, spec.rate, bool(spec.key)


def _describe(spec: LimitSpec) -> str:
    parts = []
    if spec.concurrency:
        parts.append(f"concurrency {spec.concurrency}")
    if spec.rate is not None:
        parts.append(f"rate {spec.rate}")
    if spec.key:
        parts.append(f"the key {spec.key}")
    else:
        parts.append("no key")
    return " and ".join(parts)
