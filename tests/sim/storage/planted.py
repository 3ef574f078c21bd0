"""Planted bugs in the archive; see tests.sim.raft.planted."""

from tests.sim.raft.planted import Edit, Plant
from tiflow.master.archive import copy
from tiflow.master.archive.archive import Archive
from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.mirror.mirror import Mirror
from tiflow.master.mirror.mirror_source import MirrorSource
from tiflow.meta import archive_file, job_records
from tiflow.meta.archive_file import ArchiveFile, Extent
from tiflow.meta.projector import Projector
from tiflow.raft.consensus.core import Core

_WIPES = {"wipe": 0.005}
_DATABASE = {"database": True, "revert_database": 0.0, "stop_database": 0.01, "clients": 0.4}
PLANTS = {
    "compaction-before-archive": Plant(
        (Edit(Core, "_continue_snapshot", "self._external.require(self._needed)", "True"),),
        seeds=(0,),
    ),
    "snapshot-before-fetch": Plant(
        (Edit(Core, "_install", "not self._external.require(self._external.needed(result.body))", "False"),),
        changes=_WIPES,
        seeds=(0,),
    ),
    "snapshot-sent-without-end": Plant(
        (Edit(Core, "_install", "self.raftLastApplied:", "self.raftLastApplied and not self._snapshots.saving:"),),
        changes={"isolate": 0.01, "slow_threads": 0.01, "members": 3, "clients": 0.3, "database": False},
        seeds=(2,),
    ),
    "change-skipped": Plant(
        (Edit(copy, "page_of", "tuple(changes)", "tuple(changes[-1:])"),),
        seeds=(0,),
    ),
    "change-written-twice": Plant(
        (Edit(ArchiveCopy, "_step", "await asyncio.to_thread(self._file.extent)", "Extent()"),),
        changes={"kill": 0.005},
        seeds=(0,),
    ),
    "page-ends-too-late": Plant(
        (Edit(ArchiveFile, "read", "until if is_last", "until if True"),),
        changes=_WIPES,
        seeds=(4,),
    ),
    "lost-too-soon": Plant(
        (Edit(ArchiveCopy, "_fetch", "if problems or ", "if "),),
        changes={"isolate": 0.01, "damage_archive": 0.05, "members": 3},
        seeds=(5,),
    ),
    "archive-read-too-soon": Plant(
        (Edit(ArchiveCopy, "read", "self.position < position or ", ""),),
        changes={"slow_threads": 0.02, "members": 3, "clients": 0.3},
        seeds=(1,),
    ),
    "shared-code-dropped": Plant(
        (Edit(job_records, "_drop_unused_code", " AND {is_unused}", ""),),
        changes={"clients": 0.4},
        seeds=(1,),
    ),
    "new-leader-does-not-compare": Plant(
        (Edit(Projector, "_compare_slice", "stored.get(uid) != checksum", "False"),),
        changes=_DATABASE | {"kill": 0.005},
        seeds=(0,),
    ),
    "failed-batch-forgotten": Plant(
        (Edit(MirrorSource, "batch", "self._jobs |= dict.fromkeys(self._sent_jobs)", "pass"),),
        changes=_DATABASE | {"stop_database": 0.02, "clients": 0.15},
        seeds=(3,),
    ),
    "deleted-job-read-from-database": Plant(
        (Edit(Mirror, "read", "self._cluster_id, hidden", "self._cluster_id"),),
        changes=_DATABASE,
        seeds=(102,),
    ),
    "expires-before-mirror": Plant(
        (Edit(Archive, "expire_once", "due and self.mirror is not None", "False"),),
        changes=_DATABASE,
        seeds=(1,),
    ),
    "deletion-forgotten-too-soon": Plant(
        (
            Edit(
                archive_file,
                "_sweep_changes",
                "is_deleted AND number > ?",
                "is_deleted AND number > ? AND number < 0",
            ),
        ),
        changes=_DATABASE | {"horizon_step": 1},
        seeds=(3,),
    ),
    "horizon-ignored": Plant(
        (Edit(Extent, "can_take", "page.horizon <= self.position", "True"),),
        changes={"clients": 0.4, "isolate": 0.01, "members": 3, "horizon_step": 1},
        seeds=(6,),
    ),
}
