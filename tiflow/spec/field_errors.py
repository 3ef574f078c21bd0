"""Errors in fields of a job."""

from typing import Any

from tiflow.base.text import show
from tiflow.errors import InvalidArgument, redact


class InvalidField(InvalidArgument):
    """A field has an invalid value.

    Args:
        key: Name of the option or field, such as `retry_on`.
        reason: What is wrong, or what the value must be.
        value: The invalid value; None if the reason mentions it.
    """

    def __init__(self, key: str, reason: str, value: Any = None) -> None:
        super().__init__(key, reason, value)
        self.key, self.reason, self.value = key, reason, value

    def __str__(self) -> str:
        if self.value is None:
            return f"{self.key}: {redact(self.reason)}"
        return f"{self.key} = {show(self.value)}: {redact(self.reason)}"

    def within(self, key: str) -> "InvalidField":
        """Return the same error for the enclosing job, whose field `key` holds the invalid job."""
        return InvalidField(f"{key}.{self.key}", self.reason, self.value)

    def in_file(self, path: str) -> InvalidArgument:
        """Return the same error for the job file at `path`, whose keys have dashes."""
        key = self.key
        if not any(table in key for table in ("labels.", "resources.", "secrets.")):  # the user chose these names
            key = key.replace("_", "-")
        return InvalidArgument(f"{path}: {InvalidField(key, self.reason, self.value)}")
