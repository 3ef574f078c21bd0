"""Compares the workers' counts with the source's counts."""

from collections.abc import Mapping
from typing import Any

Counts = Mapping[str, Mapping[str, Any]]  #: by key, as in `Source.counts`: {"count": n, "revision": n, "value": "…"}


class Miscounted(Exception):
    """A worker has counted a change twice or skipped one. Waiting cannot correct that."""


def behind(statuses: Counts, truth: Counts, *, kept: bool = True) -> dict[str, str]:
    """Return the keys whose counts are not up to date yet, with the reason. If there are none, all counts are exact.

    Args:
        statuses: The newest status of each key's worker. Statuses that are unknown may be left out.
        truth: The counts of the source.
        kept: Whether the counts must also have been saved in checkpoints.

    Raises:
        Miscounted: A count is wrong.
    """
    late: dict[str, str] = {}
    for key, wanted in truth.items():
        status = statuses.get(key, {})
        got = {name: status.get(name) for name in wanted}
        if (got["count"] or 0) > wanted["count"] or (got["revision"] == wanted["revision"] and got != wanted):
            raise Miscounted(f"{key}: counted {dict(status)}, but the source has {dict(wanted)}")
        if got != wanted:
            late[key] = f"{got}, but the source has {dict(wanted)}"
        elif kept and status.get("kept") != wanted["revision"]:
            late[key] = f"revision {wanted['revision']} is not saved yet"
    return late
