"""Errors in fields of a job, with the names and units of the job file or of the Python API."""

from typing import Any

from tiflow.base.values import show, show_bytes, show_duration
from tiflow.errors import InvalidArgument, redact

#: field → (key in job files and on the command line, argument in Python), if these have other names or units. All
#: other fields have the same name everywhere, with `-` instead of `_` in job files.
NAMES = {
    "job_timeout_ms": ("job-timeout", "job_timeout_s"),
    "queue_timeout_ms": ("queue-timeout", "queue_timeout_s"),
    "client_ttl_ms": ("client-ttl", "client_ttl_s"),
    "timeout_ms": ("timeout", "timeout_s"),
    "grace_ms": ("grace", "grace_s"),
    "retry.attempts": ("attempts", "retry.attempts"),
    "retry.backoff_s": ("backoff", "retry.backoff_s"),
    "retry.backoff_max_s": ("backoff-max", "retry.backoff_max_s"),
    "retry.backoff_multiplier": ("backoff-multiplier", "retry.backoff_multiplier"),
    "retry.backoff_reset_s": ("backoff-reset", "retry.backoff_reset_s"),
    "deadline_ms": ("deadline", "deadline_s"),
    "slots_max": ("slots", "slots"),
    "tasks_max": ("tasks", "tasks"),
    "jobs_max": ("jobs", "jobs"),
    "limits.memory_bytes": ("limits.memory", "limits.memory_bytes"),
    "limits.output_bytes": ("limits.output", "limits.output_bytes"),
}


class InvalidField(InvalidArgument):
    """A field has an invalid value. `str()` uses the names and units of the Python API.

    Args:
        key: Name of the field in the record, with its group if there are several: `groups[1].retry.attempts`.
        reason: What is wrong, or what the value must be. `{low}`, `{high}` and `{other}` are replaced by the bounds
            and by the name of the other field.
        value: The invalid value; None if the reason mentions it.
        bounds: Lowest and highest valid value.
        other: Name of another field that the reason mentions.
        outer: Fields of the jobs that contain the job with this field: `on_failure.`.
    """

    def __init__(
        self,
        key: str,
        reason: str,
        value: Any = None,
        bounds: tuple[int, int] | None = None,
        other: str = "",
        outer: str = "",
    ) -> None:
        super().__init__(key, reason, value, bounds, other, outer)
        self.outer = outer
        self.key, self.reason, self.value, self.bounds, self.other = key, reason, value, bounds, other

    def __str__(self) -> str:
        return self._message(in_file=False)

    def within(self, key: str) -> "InvalidField":
        """Return the same error for the job that has this one in the field `key`."""
        return InvalidField(self.key, self.reason, self.value, self.bounds, self.other, f"{key}.{self.outer}")

    def in_file(self, path: str) -> InvalidArgument:
        """Return the same error with the names and units of the job file at `path`."""
        return InvalidArgument(f"{path}: {self._message(in_file=True)}")

    def _message(self, *, in_file: bool) -> str:
        group, dot, field = self.key.rpartition("].")
        name = (group + dot).replace("groups", "group" if in_file else "groups") + _name(field, in_file)
        value = "" if self.value is None else f" = {show(_written(field, self.value, in_file))}"
        low, high = (str(_written(field, bound, in_file)) for bound in self.bounds or (0, 0))
        reason = redact(self.reason).replace("{low}", low).replace("{high}", high)
        return f"{_name(self.outer, in_file)}{name}{value}: {reason.replace('{other}', _name(self.other, in_file))}"


def _name(field: str, in_file: bool) -> str:
    if field in NAMES:
        return NAMES[field][0 if in_file else 1]
    chosen_by_user = field.startswith(("labels.", "resources."))
    return field.replace("_", "-") if in_file and not chosen_by_user else field


def _written(field: str, value: Any, in_file: bool) -> Any:
    """Convert a value to the unit of the job file or of the Python API."""
    if not isinstance(value, int | float) or field not in NAMES:
        return value
    if in_file and field.endswith(("_ms", "_s")):
        return show_duration(round(value * 1_000 if field.endswith("_s") else value))
    if in_file and field.endswith("_bytes"):
        return show_bytes(round(value))
    if field.endswith("_ms"):
        value /= 1_000
        return round(value) if value.is_integer() else value
    return value
