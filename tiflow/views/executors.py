"""Filters and looks up executors in a list."""

from collections.abc import Collection, Iterable, Mapping

from tiflow.errors import NotFound
from tiflow.views.records import ExecutorInfo

STATES = ("alive", "draining", "drained", "gone")


def matches(executor: ExecutorInfo, states: Collection[str], labels: Mapping[str, str]) -> bool:
    """Whether an executor has all of the labels and is in one of the states. Empty `states` match any state."""
    return (not states or executor.state in states) and labels.items() <= executor.labels.items()


def by_name(executors: Iterable[ExecutorInfo]) -> dict[str, ExecutorInfo]:
    """Map each name to the executor that registered under it most recently."""
    return {one.name: one for one in sorted(executors, key=lambda one: (one.name, one.incarnation))}


def find(named: Mapping[str, ExecutorInfo], name: str, listing: str = "`tiflow executor list`") -> ExecutorInfo:
    if name not in named:
        raise NotFound(f"executor {name[:128]} not found; {listing} lists the executors")
    return named[name]
