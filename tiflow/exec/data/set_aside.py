"""Keeps apart the data of different clusters, and of the histories of a cluster (`sched.state.cluster.History`).

Each history numbers its jobs independently, so one uid can refer to different jobs. The executor records the
histories to which its data belongs. If a leader has different histories, the directories of jobs that it cannot know
are renamed from `<uid>` to `<uid>.<history>`, and are then neither served nor deleted. They are renamed back when the
executor rejoins their cluster. Short logs stay in the index, where each row names its history.

Blobs are shared by jobs, so their directories always have the history in their name (`store.files`).
"""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias, TypeVar

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from tiflow.base.files import sync_directory
from tiflow.errors import FailedPrecondition
from tiflow.exec.data import layout
from tiflow.security.files import write_file

#: The histories of a cluster, the oldest first: the id of each, and the revision after which it begins.
Lineage: TypeAlias = tuple[tuple[str, int], ...]

Id = TypeVar("Id")

log = structlog.get_logger()


class _Record(Struct):
    cluster_id: str  #: the cluster whose data is in use
    lineages: dict[str, Lineage]  #: by the id of each cluster that this executor has joined
    is_renaming: bool = False  #: whether the names of the directories may not match this record yet


class LineageStore:
    """Keeps old job data from being mistaken for new jobs with the same uids, after a restore or a change of cluster.

    It renames the directories of the old jobs. Methods block, and raise OSError and FailedPrecondition."""

    def __init__(self, data_dir: str) -> None:
        self.lineage: Lineage = ()  #: lineage of the last joined cluster, as far back as this executor knows it
        self._data_dir = data_dir
        self._path = Path(data_dir, "histories.json")
        self._joined: tuple[str, Lineage] | None = None

    def has_joined(self, cluster_id: str, lineage: Lineage) -> bool:
        """Whether the last `join` was for this cluster and this sequence of restores. Does not block."""
        return self._joined == (cluster_id, lineage)

    def join(self, cluster_id: str, lineage: Lineage, replaces: str = "") -> range:
        """Rename the job directories so that only this cluster's jobs are found. Return the uids that now refer to
        other jobs than before.

        `lineage` lists the cluster's periods between restores. `replaces` is the id of a lost cluster whose database
        this cluster has taken over. The directories are listed only after a change."""
        joined, record = (cluster_id, lineage), self._read()
        known = record.lineages if record else {}
        if lineage[0][0] == replaces and replaces in known:  # the database does not have the lineage
            lineage = known[replaces] + lineage[1:]
        new = _Record(cluster_id, known | {cluster_id: lineage})
        replaced = range(0)
        if record is None:  # data without a record belongs to the first cluster that the executor joins
            self._bring_back(lineage)
            with suppress(OSError):  # with a full disk, the executor must join so that jobs can be deleted
                self._write(new)
        elif new != record:
            # this order ensures that, after a crash, the record never assigns data in use to the wrong history
            replaced = _replaced_uids(known[record.cluster_id], lineage)
            self._write(replace(record, is_renaming=True))
            self._set_aside(known[record.cluster_id], replaced)
            self._write(replace(new, is_renaming=True))
            self._bring_back(lineage)
            self._write(new)
        self._joined, self.lineage = joined, lineage
        return replaced

    def _write(self, record: _Record) -> None:
        write_file(self._path, msgspec.json.encode(record))

    def _read(self) -> _Record | None:
        try:
            record = msgspec.json.decode(self._path.read_bytes(), type=_Record)
            if not record.lineages.get(record.cluster_id):
                raise msgspec.ValidationError("its cluster has no history")
        except FileNotFoundError:
            return None
        except msgspec.MsgspecError as error:
            raise FailedPrecondition(
                f"{self._path} is damaged ({error}); remove it if `join` points to the cluster that this executor "
                "last served; otherwise use an empty data-dir"
            ) from None
        return record

    def _set_aside(self, old: Lineage, uids: range) -> None:
        counts = Counter[str]()
        for directory in self._directories():
            for uid in [uid for uid in layout.job_uids(directory) if uid in uids]:
                owner = owner_of(old, uid)
                _rename(directory, str(uid), f"{uid}.{owner}")
                counts[owner] += 1
            sync_directory(directory)
        for owner, count in sorted(counts.items()):
            log.warning(
                "job_data_set_aside",
                history=owner,
                directories=count,
                reason="it belongs to another cluster, or to jobs that the restored backup does not have",
                remedy="the runbooks show how to remove it if that cluster is gone for good",
            )

    def _bring_back(self, lineage: Lineage) -> None:
        for directory in self._directories():
            for name in os.listdir(directory):
                uid, _, owner = name.partition(".")
                if owner and layout.is_uid(uid) and owner == owner_of(lineage, int(uid)):
                    _rename(directory, name, uid)

    def _directories(self) -> Iterator[str]:
        return filter(os.path.isdir, (f"{self._data_dir}/{kind}" for kind in layout.KINDS))


def owner_of(lineage: Sequence[tuple[Id, int]], uid: int) -> Id:
    """Return the id of the cluster's period between restores in which the job with this uid was submitted."""
    for id, after in reversed(lineage):
        if after < uid:
            return id
    return lineage[0][0]


def _replaced_uids(old: Lineage, new: Lineage) -> range:
    """Return the job uids that refer to other jobs after a restore or a change of cluster.

    `old` and `new` list the cluster's periods between restores. The range begins where they first differ."""
    for first in sorted({0, *(after + 1 for _, after in old + new)}):
        if owner_of(old, first) != owner_of(new, first):
            return range(first, layout.UID_END)
    return range(0)


def _rename(directory: str, old: str, new: str) -> None:
    target = f"{directory}/{new}"
    if os.path.lexists(target):  # possible after the record was removed
        os.rename(target, f"{target}.{os.urandom(4).hex()}")
    os.rename(f"{directory}/{old}", target)
