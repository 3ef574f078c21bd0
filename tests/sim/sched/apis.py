"""Checks snoozes, the pauses of limits and keys, and costs, from what operators and tasks have really done."""

from collections import Counter
from zlib import crc32

from tests.sim.sched import catalog


def cost_of(name, index):
    """Return the argument `tokens` of an item, given the name of the work whose arguments it has."""
    return catalog.COSTS[crc32(f"cost of {name}/{index}".encode()) % len(catalog.COSTS)]


class Waits:
    """Until when calls and buckets must get no lease, in log time."""

    def __init__(self):
        self.paused_keys = set()  #: the buckets that an operator has paused
        self.until_ms = Counter()  #: by bucket, and by work and index

    def snooze(self, attempt, until_ms, paused_limits):
        work = attempt.grant.work
        if attempt.grant.gang is None:  # another member's end may decide the fate of a gang
            self.until_ms[work, attempt.index] = until_ms
        for limit in attempt.grant.options.limits:
            if limit.name in paused_limits:
                bucket = bucket_of(limit, work, attempt.index)
                self.until_ms[bucket] = max(self.until_ms[bucket], until_ms)

    def violation(self, work, index, options, now_ms):
        """Return why an item must not be granted now; "" if it may."""
        if now_ms < self.until_ms[work, index] and not work.was_retried and not _may_be_repeated(work):
            return "is granted while it snoozes"
        for limit in options.limits:
            bucket = bucket_of(limit, work, index)
            if bucket in self.paused_keys or now_ms < self.until_ms[bucket]:
                return f"is granted while {bucket} is paused"
        return ""


def _may_be_repeated(work):
    """Whether a call may have begun anew without a retry of its own."""
    return work.owner is not None and (work.owner.program is None or work.may_begin_again)


def bucket_of(limit, work, index):
    return limit.name, work.customers[index] if limit.key else ""
