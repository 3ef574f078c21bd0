"""Follow-ups: the jobs that `on_failure` and `on_success` start."""

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import GroupSpec, JobSpec

DEPTH_MAX = 3  #: maximum length of a chain of follow-ups
TOO_DEEP = f"at most {DEPTH_MAX} jobs can follow each other; use a workflow instead"


def follow_ups(spec: JobSpec) -> Iterator[tuple[str, JobSpec]]:
    """Yield the direct follow-ups of a job, with the names of their fields."""
    if spec.on_failure is not None:
        yield "on_failure", spec.on_failure
    if spec.on_success is not None:
        yield "on_success", spec.on_success


def all_specs(spec: JobSpec) -> Iterator[JobSpec]:
    """Yield a job and, recursively, all of its follow-ups."""
    yield spec
    for _, follow_up in follow_ups(spec):
        yield from all_specs(follow_up)


def all_groups(spec: JobSpec) -> tuple[GroupSpec, ...]:
    """Return the groups of `all_specs`."""
    return tuple(group for one in all_specs(spec) for group in one.groups)


def changed(spec: JobSpec, change: Callable[[JobSpec], JobSpec], depth: int = 0) -> JobSpec:
    """Apply a function to a job and all of its follow-ups. Raises InvalidField if they are nested too deeply."""
    inner = {}
    for key, follow_up in follow_ups(spec):
        check_nesting(key, follow_up, depth + 1)
        inner[key] = changed(follow_up, change, depth + 1)
    return change(replace(spec, **inner) if inner else spec)


def check_nesting(key: str, follow_up: object, depth: int) -> None:
    if not isinstance(follow_up, JobSpec):
        raise InvalidField(key, "must be a job; for a URL or a command, pass it as an option of `Client.start`")
    if depth > DEPTH_MAX:
        raise InvalidField(key, TOO_DEEP)
