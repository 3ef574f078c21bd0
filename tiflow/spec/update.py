"""Compares two specs of a long-running job, and decides which differences an update may contain."""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import Struct, msgpack

from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.spec.model import Framework, JobSpec
from tiflow.spec.names import shown

#: keys of the job file, apart from [config] and the retry policy, that only take effect when a process starts
_UPDATABLE = ("path", "timeout", "grace", "ulimits", "files", "attachments")
#: the fields of the job model whose options are named differently
_KEYS = {"attempts": "retries", "job_timeout_ms": "deadline", "queue_timeout_ms": "expires"}


def master_of(spec: JobSpec) -> Framework:
    """Return the work of the job master. Raises FailedPrecondition if the job has no job master."""
    work = spec.groups[0].work if spec.groups else None
    if not isinstance(work, Framework):
        raise FailedPrecondition(
            f"job {spec.id} is not a long-running job, so it has neither [config] nor checkpoints to continue from; "
            "submit a new job"
        )
    return work


def check_same_type(old: JobSpec, new: JobSpec) -> None:
    """Raise FailedPrecondition unless both are long-running jobs of the same type."""
    kind = master_of(old).type
    if not new.framework or master_of(new).type != kind:
        raise FailedPrecondition(f'type: must be "{kind}", as in job {old.id}; or submit a new job')


def changed_keys(old: JobSpec, new: JobSpec) -> tuple[str, ...]:
    """Return the keys of the job file whose values differ, for example ("config.workers", "backoff").

    Raises:
        FailedPrecondition: One of them cannot change in an existing job.
        InvalidArgument: The new config is not a table.
    """
    check_same_type(old, new)
    before, after = old.groups[0], new.groups[0]
    others = [
        *_differing_fields(old, new, "groups"),
        *_differing_fields(before, after, "work", "retry"),
        *_differing_fields(before.work, after.work, "config"),
    ]
    if fixed := [key for key in others if key not in _UPDATABLE]:
        raise FailedPrecondition(
            f"{', '.join(fixed)}: cannot change in an existing job; `tiflow job cancel {shown(old.id)}`, then "
            f"`tiflow job run -d FILE --from {shown(old.id)}` continues its work in a new one"
        )
    config = [f"config.{key}" for key in differing_keys(_config(old), _config(new))]
    return (*config, *_differing_fields(before.retry, after.retry), *others)


def differing_keys(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the keys that were added or removed, or have another value."""
    return [key for key in {**old, **new} if key not in old or key not in new or not _same(old[key], new[key])]


def _same(old: Any, new: Any) -> bool:
    if isinstance(old, dict) and isinstance(new, dict):
        return not differing_keys(old, new)
    return msgpack.encode(old) == msgpack.encode(new)  # in Python, 1 == True and nan != nan


def _differing_fields(old: Struct, new: Struct, *ignored: str) -> Iterator[str]:
    for name in old.__struct_fields__:
        if name not in ignored and getattr(old, name) != getattr(new, name):
            yield _KEYS.get(name, name).removesuffix("_ms").removesuffix("_s").replace("_", "-")


def _config(spec: JobSpec) -> dict[str, Any]:
    data = master_of(spec).config
    try:
        if not data:
            return {}
        return msgpack.decode(data, type=dict[str, Any])
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"config: must be a table of keys and values ({error})") from None
