"""Finds the plug-ins of installed packages: job types, commands and panels of the dashboard."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint


def find_entry_points(group: str) -> dict[str, "EntryPoint"]:
    """Return the entry points of a group by name, without importing them.

    If two packages use the same name, the package that comes first in `sys.path` wins. A package with damaged
    metadata is skipped, whereas `importlib.metadata.entry_points` would raise an error for all packages.
    """
    found: dict[str, EntryPoint] = {}
    for point in _all_entry_points():
        if point.group == group:
            found.setdefault(point.name, point)
    return found


def _all_entry_points() -> Iterator["EntryPoint"]:
    from importlib.metadata import distributions  # slow to import, and most processes do not need it

    for distribution in distributions():
        try:
            yield from distribution.entry_points
        except (OSError, TypeError, ValueError):
            continue
