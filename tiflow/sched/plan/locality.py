"""Prefers the executors that already have the data of a task.

Locality only chooses among free slots. No task waits for a preferred executor, and a plan still places the same
tasks.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import nlargest
from itertools import chain, groupby, islice
from typing import NamedTuple, TypeAlias

from tiflow.sched.plan.candidates import Candidates, Demand
from tiflow.sched.state.model import Executor
from tiflow.spec.model import Attachment, Blob

NEAR_BYTES = 1 << 20  #: smaller data is ignored, because it is fetched within milliseconds
#: Consecutive tasks with the same data that are sent to the executors that hold it. Any others are spread out,
#: because one transfer then serves many tasks.
ALIKE_MAX = 16
#: To bound the cost, only this many are considered: the first tasks, their largest attachments, the blobs of one
#: task, and the holders of one blob.
TASKS_MAX, ATTACHMENTS_MAX, BLOBS_MAX, HOLDERS_MAX = 100, 200, 8, 32

#: (project, blob) → uids of the executors that hold the blob. This is only a hint, and unknown uids are ignored
Holders: TypeAlias = Callable[[str, Blob], Iterable[str]]
Share: TypeAlias = tuple[Executor, int]  #: an executor and its number of tasks


class Preference(NamedTuple):
    """The preferred executors of a run of consecutive tasks."""

    tasks: int
    tiers: Sequence[Sequence[str]]  #: uids; the executors of an earlier tier have more of the data


def no_holders(project: str, blob: Blob) -> Iterable[str]:
    return ()


def preferences(
    holders: Holders, project: str, attachments: Sequence[Attachment], ranges: Iterable[range]
) -> list[Preference]:
    """Return the preferences of the first tasks in these ranges, in their order; empty if no task has any."""
    indexes = list(islice(chain.from_iterable(ranges), TASKS_MAX))
    start, stop = min(indexes, default=0), max(indexes, default=0) + 1
    largest = nlargest(ATTACHMENTS_MAX, (one for one in attachments if one.is_for(start, stop)), key=_size)
    if sum(map(_size, largest)) < NEAR_BYTES:
        return []

    def blobs_of(index: int) -> set[Blob]:
        return set(islice((one.blob for one in largest if one.is_for(index, index + 1)), BLOBS_MAX))

    found = [
        Preference(len(list(alike)), _tiers(holders, project, blobs)) for blobs, alike in groupby(indexes, blobs_of)
    ]
    return found if any(preference.tiers for preference in found) else []


def _size(attachment: Attachment) -> int:
    return attachment.blob.size_bytes


def _tiers(holders: Holders, project: str, blobs: Iterable[Blob]) -> list[list[str]]:
    present: dict[str, int] = {}
    for blob in blobs:
        for uid in islice(holders(project, blob), HOLDERS_MAX):
            present[uid] = present.get(uid, 0) + blob.size_bytes
    tiers: dict[int, list[str]] = {}
    for uid, size_bytes in present.items():
        if size_bytes >= NEAR_BYTES:
            tiers.setdefault(size_bytes // NEAR_BYTES, []).append(uid)
    return [tiers[size] for size in sorted(tiers, reverse=True)]


def preferred(found: Iterable[Preference]) -> Iterator[str]:
    """Yield the uids of the preferred executors."""
    return (uid for preference in found for tier in preference.tiers for uid in tier)


def allocate_near(candidates: Candidates, demand: Demand, count: int, found: Sequence[Preference]) -> list[Share]:
    """Like `Candidates.allocate`, but the shares are in task order, so an executor may appear several times. `found`
    holds the preferences of the first tasks."""
    if demand.constraint.pack or demand.policy.spread_over:  # the policy of the job comes first
        return candidates.allocate(demand, count)
    # serve all preferences first, so that no other task takes their slots
    granted = [_grant(candidates, demand, preference) for preference in found]
    others = candidates.allocate(demand, count - sum(map(_total, granted)))[::-1]
    shares: list[Share] = []
    for preference, near in zip(found, granted, strict=True):
        shares += near
        left = preference.tasks - _total(near)
        while left and others:
            executor, share = others.pop()
            if share > left:
                others.append((executor, share - left))
            shares.append((executor, min(share, left)))
            left -= min(share, left)
    return shares + others[::-1]


def _grant(candidates: Candidates, demand: Demand, preference: Preference) -> list[Share]:
    shares: list[Share] = []
    for uids in preference.tiers:
        if left := min(preference.tasks, ALIKE_MAX) - _total(shares):
            shares += candidates.allocate_among(uids, demand, left)
    return shares


def _total(shares: Iterable[Share]) -> int:
    return sum(count for _, count in shares)
