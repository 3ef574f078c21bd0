"""Collects the blobs that apps, schedules and jobs refer to, from the state and from the archive."""

from collections import Counter
from collections.abc import Collection
from operator import itemgetter

import structlog
from msgspec import Struct

from tiflow.daemon.pacing import in_slices
from tiflow.errors import Unavailable
from tiflow.master.archive.archive import Archive
from tiflow.master.replica.replica import Replica
from tiflow.sched.query.blobs import Use, needed_blobs
from tiflow.sched.state.model import Job
from tiflow.sched.state.quota import data_quota
from tiflow.spec.data.blobs import Key
from tiflow.spec.model import Millis

log = structlog.get_logger()


class References(Struct):
    uses: dict[Key, tuple[Use, Millis]] = {}  #: the highest use of each blob, and the end of its last job
    active: set[Key] = set()  #: the blobs with `Use.ACTIVE`
    scheduled: set[Key] = set()  #: the blobs of schedules and apps
    jobs: dict[int, Collection[Key]] = {}  #: the blobs of unfinished jobs, by uid
    has_archive: bool = True  #: whether the archive could be read

    def add(self, key: Key, use: Use, ended_at_ms: Millis) -> None:
        self.uses[key] = max(self.uses.get(key, (Use.NONE, 0)), (use, ended_at_ms))
        if use == Use.ACTIVE:
            self.active.add(key)


async def find_references(replica: Replica, archive: Archive) -> References:
    """The archive is read last, so it has every job that has left the state in the meantime. It also still has a job
    that has returned to the state."""
    found = References()
    async for owner, blobs in in_slices(needed_blobs(replica.state)):
        ended_at_ms = 0
        if not isinstance(owner, Job):
            found.scheduled.update(blobs)
        elif owner.ended_at_ms:
            ended_at_ms = owner.ended_at_ms
        elif blobs:
            found.jobs[owner.uid] = [key for key, use in blobs.items() if use == Use.ACTIVE]
        for key, use in blobs.items():
            found.add(key, use, ended_at_ms)

    now_ms, ended_after_ms = replica.proposer.wall_ms(), 0
    if replica.clocks.is_trusted():  # no data expires while the other masters disagree with this master's clock
        ended_after_ms = now_ms - replica.config.data.keep.ms
    try:
        archived = await archive.blobs(ended_after_ms)
    except Unavailable as error:
        log.warning("blobs_not_removed", throttle="blobs_not_removed", reason=str(error))
        archived, found.has_archive = [], False
    result_bytes = Counter[str]()  # by project
    async for key, use, ended_at_ms in in_slices(sorted(archived, key=itemgetter(2), reverse=True)):
        if use == Use.RESULT:
            # Older results are kept like the data of failed jobs. Otherwise a busy project's history would fill its
            # quota.
            is_recent = result_bytes[key.project] < data_quota(replica.state, key.project) // 2
            result_bytes[key.project] += key.blob.size_bytes
            found.add(key, Use.RESULT if is_recent else Use.RETRY, ended_at_ms)
        elif ended_at_ms > ended_after_ms:
            found.add(key, use, ended_at_ms)
        elif use == Use.RETRY:
            # The job can still be retried, but its old data must not fill a disk that new work needs, so the data is
            # spare. The later time makes the quota evict the data of all succeeded jobs first.
            found.add(key, Use.SPARE, now_ms + ended_at_ms)
    return found
