"""Planted bugs in the archive; see tests.sim.raft.planted."""

from tests.sim.raft.planted import Edit, Plant
from tiflow.master.archive.archive import Archive
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.meta.archive_file import ArchiveFile, Extent
from tiflow.raft.consensus.core import Core
from tiflow.sched.apply.archiving import archive

_WIPES = {"wipe": 0.005}
_DATABASE = {"database": True, "revert_database": 0.0, "stop_database": 0.01, "clients": 0.4}
PLANTS = {
    "compaction-before-archive": Plant(
        (Edit(Core, "_continue_snapshot", "self._external.require(self._needed)", "True"),),
        seeds=(5,),
    ),
    "snapshot-before-fetch": Plant(
        (Edit(Core, "_install", "not self._external.require(self._external.needed(result.body))", "False"),),
        changes=_WIPES,
        seeds=(0,),
    ),
    "snapshot-sent-without-end": Plant(
        (Edit(Core, "_install", "self.raftLastApplied:", "self.raftLastApplied and not self._snapshots.saving:"),),
        changes={"isolate": 0.01, "slow_threads": 0.01, "members": 3, "clients": 0.3, "database": False},
        seeds=(5,),
    ),
    "change-skipped": Plant(
        (Edit(ArchiveCopy, "_step", "for n, one in changes", "for n, one in changes[-1:]"),),
        seeds=(2,),
    ),
    "change-written-twice": Plant(
        (Edit(ArchiveCopy, "_step", "await asyncio.to_thread(self._file.extent)", "Extent()"),),
        changes={"kill": 0.005},
        seeds=(0,),
    ),
    "page-ends-too-late": Plant(
        (Edit(ArchiveFile, "read", "until if is_last", "until if True"),),
        changes=_WIPES,
        seeds=(1,),
    ),
    "lost-too-soon": Plant(
        (Edit(ArchiveCopy, "_fetch", "if problems or ", "if "),),
        changes={"isolate": 0.01, "damage_archive": 0.05, "members": 3},
        seeds=(1,),
    ),
    "archive-read-too-soon": Plant(
        (Edit(ArchiveCopy, "read", "self.position < position or ", ""),),
        changes={"slow_threads": 0.02, "members": 3, "clients": 0.3},
        seeds=(36,),
    ),
    "old-events-not-deleted": Plant(
        (Edit(archive, "add_archive_changes", "known is not None and known.archived", "False"),),
        seeds=(0,),
    ),
    "unarchived-job-not-deleted": Plant(
        (Edit(archive, "add_archive_changes", "job.unarchived", "False"),),
        changes={"clients": 0.4},
        seeds=(4,),
    ),
    "expires-before-mirror": Plant(
        (Edit(Archive, "expire_once", "due and self.mirror is not None", "False"),),
        changes=_DATABASE,
        seeds=(9,),
    ),
    "deletion-forgotten-too-soon": Plant(
        (Edit(Archive, "_due", "if self.mirror is not None", "if False"),),
        changes=_DATABASE,
        seeds=(0,),
    ),
    "horizon-ignored": Plant(
        (Edit(Extent, "can_take", "page.horizon <= self.position", "True"),),
        changes={"clients": 0.4, "isolate": 0.01, "members": 3, "horizon_step": 1},
        seeds=(9,),
    ),
}
