"""Removes the older logs of submitted calls that have succeeded.

A program may submit calls to one job for weeks, and has usually printed their output already. Without a limit of
their own, these logs would push out the logs of failures and of other jobs. The logs that were written before a
restart are not listed here, and are left to `logs.prune`.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable

from tiflow.exec.data.logs import BoundedLog

KEPT_MAX = 10_000  #: logs of successes; each takes at least one block and one inode
KEPT_BYTES_MAX = 256 << 20
UNENDED_MAX = 100_000  #: an attempt whose end is never recorded must not stay in memory


class CallLogs:
    def __init__(self, bytes_max: int = KEPT_BYTES_MAX) -> None:
        #: by job uid, index and attempt, the logs of the calls that have written output and have not ended
        self.unended: OrderedDict[tuple[int, int, int], list[BoundedLog]] = OrderedDict()
        self._bytes_max = bytes_max
        self._kept: deque[tuple[BoundedLog, int]] = deque()  #: oldest first, with their sizes
        self._kept_bytes = 0

    def add(self, job_uid: int, index: int, attempt: int, log: BoundedLog) -> None:
        """Note a log of a submitted call."""
        self.unended.setdefault((job_uid, index, attempt), []).append(log)
        if len(self.unended) > UNENDED_MAX:
            self.unended.popitem(last=False)

    def end(self, job_uid: int, indexes: Iterable[int], attempt: int, *, has_succeeded: bool) -> None:
        """Note the end of an attempt of some tasks."""
        for index in indexes:
            logs = self.unended.pop((job_uid, index, attempt), ())
            if not has_succeeded:
                continue
            for log in logs:
                self._kept.append((log, log.size_bytes))
                self._kept_bytes += log.size_bytes
        while len(self._kept) > KEPT_MAX or self._kept_bytes > self._bytes_max:
            log, size_bytes = self._kept.popleft()
            self._kept_bytes -= size_bytes
            log.remove()
