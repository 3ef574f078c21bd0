"""Keeps apart the data of different clusters, and of the histories of a cluster (`sched.state.cluster.History`).

Each history numbers its jobs independently, so one uid can refer to different jobs. The executor records the
histories to which its data belongs. If a leader has different histories, the directories of jobs that it cannot know
are renamed from `<uid>` to `<uid>.<history>`, and are then neither served nor deleted. They are renamed back when the
executor rejoins their cluster.

Blobs are shared by jobs, so their directories always have the history in their name (`store.files`).
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

import msgspec
import structlog
from msgspec import Struct

from tiflow.base.files import sync_directory
from tiflow.errors import FailedPrecondition
from tiflow.exec.data import layout, logs
from tiflow.security.files import write_file

#: The histories of a cluster, the oldest first: the id of each, and the revision after which it begins.
Lineage: TypeAlias = tuple[tuple[str, int], ...]

log = structlog.get_logger()


class _Record(Struct):
    cluster_id: str  #: the cluster whose data is in use
    lineages: dict[str, Lineage]  #: by the id of each cluster that this executor has joined


class LineageStore:
    """Sets data aside when the cluster or its history changes.

    Methods block, and raise OSError and FailedPrecondition."""

    def __init__(self, data_dir: str) -> None:
        self.lineage: Lineage = ()  #: lineage of the last joined cluster, as far back as this executor knows it
        self._data_dir = data_dir
        self._path = Path(data_dir, "histories.json")
        self._joined: tuple[str, Lineage] | None = None

    def join(self, cluster_id: str, lineage: Lineage, replaces: str = "") -> list[int]:
        """Leave only the data of this cluster in use. Return the uids of the jobs that were set aside.

        `replaces` is the id of a lost cluster whose database this one has taken over."""
        if self._joined == (cluster_id, lineage):
            return []
        joined, record = (cluster_id, lineage), self._read()
        known = record.lineages if record else {}
        if lineage[0][0] == replaces and replaces in known:  # the database does not have the lineage
            lineage = known[replaces] + lineage[1:]
        new = _Record(cluster_id, known | {cluster_id: lineage})
        # this order ensures that, after a crash, the record never assigns data in use to the wrong history
        uids = self._set_aside(known[record.cluster_id], lineage) if record else []
        if record is None:  # data without a record belongs to the first cluster that the executor joins
            with suppress(OSError):  # with a full disk, the executor must join so that jobs can be deleted
                write_file(self._path, msgspec.json.encode(new))
        elif new != record:
            write_file(self._path, msgspec.json.encode(new))
        self._bring_back(lineage)
        self._joined, self.lineage = joined, lineage
        return uids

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

    def _set_aside(self, old: Lineage, new: Lineage) -> list[int]:
        owners: dict[int, str] = {}
        for directory in self._directories():
            for uid in logs.job_uids(directory):
                owner = _owner(old, uid)
                if owner != _owner(new, uid):
                    _rename(directory, str(uid), f"{uid}.{owner}")
                    owners[uid] = owner
            sync_directory(directory)
        for owner in sorted(set(owners.values())):
            log.warning(
                "job_data_set_aside",
                history=owner,
                jobs=sum(one == owner for one in owners.values()),
                reason="it belongs to another cluster, or to jobs that the restored backup does not have",
                remedy="the runbooks show how to remove it if that cluster is gone for good",
            )
        return sorted(owners)

    def _bring_back(self, lineage: Lineage) -> None:
        for directory in self._directories():
            for name in os.listdir(directory):
                uid, _, owner = name.partition(".")
                if owner and uid.isascii() and uid.isdigit() and owner == _owner(lineage, int(uid)):
                    _rename(directory, name, uid)

    def _directories(self) -> Iterator[str]:
        return filter(os.path.isdir, (f"{self._data_dir}/{kind}" for kind in layout.KINDS))


def _owner(lineage: Lineage, uid: int) -> str:
    """Return the id of the history in which the job with this uid was submitted."""
    return next((id for id, after in reversed(lineage) if after < uid), lineage[0][0])


def _rename(directory: str, old: str, new: str) -> None:
    target = f"{directory}/{new}"
    if os.path.lexists(target):  # possible after the record was removed
        os.rename(target, f"{target}.{os.urandom(4).hex()}")
    os.rename(f"{directory}/{old}", target)
