"""Adapts replies that a follower serves from its own copy of the state."""

from typing import Any

from msgspec.structs import replace

from tiflow.views.records import ExecutorInfo, JobInfo


def without_leader(value: Any) -> Any:
    """Return a view, or a list of views, with None in the fields that only a leader knows."""
    match value:
        case list() | tuple():
            return [without_leader(one) for one in value]
        case JobInfo():
            return replace(value, waiting=None)
        case ExecutorInfo():
            return replace(value, connected=None, unhealthy=None, stuck=None, trouble=None)
    return value
