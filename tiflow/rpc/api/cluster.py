"""Requests that operate the masters, inspect machines and make backups.

If an inspected process does not answer, the `error` of its `HostInfo` is set.
"""

import re
from typing import Annotated

from msgspec import Meta

from tiflow.rpc.api.request import SAFE, Count, Request, Text
from tiflow.security.principal import ADMIN, OPERATOR, VIEWER
from tiflow.security.rights import MASTERS_ONLY, Right
from tiflow.spec.model import Millis
from tiflow.views.hosts import HostInfo
from tiflow.views.overview import RebuildReport
from tiflow.views.records import MasterInfo

HOLD_MS_MIN, HOLD_MS_MAX = 1_000, 3_600_000  #: short, because a hold cannot be ended early
HOSTS_PER_PAGE = 100
#: the environment variables that a new master takes from the other masters
SHARED_VARIABLES = re.compile(r"(TIFLOW|AWS|AZURE|GOOGLE|FSSPEC|SSL_CERT)_\w+|(?i:(https?|no)_proxy)")


class GetResultStore(Request[str], frozen=True):
    """Return the redacted URL of the shared store from which clients may read results; "" if there is none."""

    right = Right(VIEWER, is_common=True)
    reads = True


class RaftStatus(Request[tuple[MasterInfo, ...]], frozen=True):
    """Return the status of the master that answers or, with `all`, of all masters."""

    right = Right(VIEWER, is_common=True)
    reads = True
    anywhere = True
    all: bool = False


class RaftTransfer(Request[MasterInfo], frozen=True):
    """Transfer the leadership to a master, and return that master once it is the leader."""

    right = Right(OPERATOR)
    if_unanswered = "a repeat can move the leadership again, so check `tiflow raft status` first"
    to: Text = ""  #: name or address; "": the follower with the most complete log


class FinalizeUpgrade(Request[int], frozen=True):
    """Raise the log format to the format of the masters' release, if it is lower. Return the log format."""

    right = Right(ADMIN)
    if_unanswered = SAFE


class ResumeCluster(Request[RebuildReport], frozen=True):
    """End the pause that follows a rebuild from the metadata database. Return what the rebuild has lost."""

    right = Right(ADMIN)
    if_unanswered = SAFE
    limits: bool = False  #: whether to resume the limits that the rebuild has paused too
    dry_run: bool = False


class HoldCluster(Request[None], frozen=True):
    """Begin or extend a hold. GetOverview shows which executors have not confirmed it yet."""

    right = Right(OPERATOR)
    if_unanswered = "a repeat extends the hold; `tiflow status` shows whether the hold has begun"
    duration_ms: Annotated[Millis, Meta(ge=HOLD_MS_MIN, le=HOLD_MS_MAX)]
    new_masters: Annotated[tuple[Annotated[str, Meta(max_length=260)], ...], Meta(max_length=16)] = ()


class ReadMasterSettings(Request[tuple[dict[str, str], dict[str, str]]], frozen=True):
    """Return the settings files and the SHARED_VARIABLES of the master that answers, each by name."""

    right = MASTERS_ONLY
    reads = True
    anywhere = True


class ReplacePeer(Request[None], frozen=True):
    """Make the master that answers restart with a new peer in place of a lost peer."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    anywhere = True
    old_address: Text
    new_address: Text


class RaftSnapshot(Request[int], frozen=True):
    """Make the master that answers write a snapshot and compact its log. Return the snapshot's last index."""

    right = Right(ADMIN)
    if_unanswered = SAFE
    anywhere = True


class BackupCluster(Request[bytes], frozen=True):
    """Return the parts of a backup file with the state of the leader, after a barrier."""

    right = Right(ADMIN, is_audited=True)
    reads = True
    streams = True
    as_file: bool = False  #: whether the parts form the file when concatenated; such a stream cannot start over


class InspectMaster(Request[HostInfo], frozen=True):
    right = Right(VIEWER, is_common=True)
    reads = True
    anywhere = True
    address: Text = ""  #: "": the master that answers


class InspectExecutors(Request[tuple[HostInfo, ...]], frozen=True):
    """Inspect the next HOSTS_PER_PAGE executors that the answering master considers alive."""

    right = Right(VIEWER, is_common=True)
    reads = True
    anywhere = True
    after: Text = ""  #: the last name of the previous page


class ReportMaster(Request[HostInfo], frozen=True):
    """Like InspectMaster, but also return the master's settings and log."""

    right = Right(ADMIN, is_audited=True)
    reads = True
    anywhere = True
    address: Text = ""


class ReportExecutor(Request[HostInfo], frozen=True):
    """Inspect one executor, and also return its settings and log."""

    right = Right(ADMIN, is_audited=True)
    reads = True
    anywhere = True
    name: Text


class ReadArchive(Request[bytes], frozen=True):
    """Return the next changes in the answering master's archive, as the parts of an encoded `ArchiveReply`."""

    right = MASTERS_ONLY
    reads = True
    streams = True
    anywhere = True
    cluster_id: Text
    after: Count


class CopyBackup(Request[bool], frozen=True):
    """Store a part of a scheduled backup on the answering master. Return whether that master has the whole file."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    anywhere = True
    cluster_id: Text
    name: Text
    size_bytes: int
    offset: int
    data: bytes
