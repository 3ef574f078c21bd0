"""Checks the version of pysyncobj, and holds definitions that several modules of this package share."""

import hashlib
import zlib
from pathlib import Path
from typing import Final

import pysyncobj.syncobj
from msgspec import Struct
from pysyncobj.node import Node
from pysyncobj.version import VERSION

AUDITED_VERSION: Final = "0.3.17"
AUDITED_SHA256: Final = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"


def check_library(version: str, source: Path) -> None:
    """Raise ImportError unless this is the audited release of pysyncobj."""
    digest = hashlib.sha256(source.read_bytes()).hexdigest()
    if version != AUDITED_VERSION or digest != AUDITED_SHA256:
        raise ImportError(
            f"tiflow needs pysyncobj {AUDITED_VERSION} as published (sha256 of syncobj.py {AUDITED_SHA256[:12]}…), "
            f"because it overrides private methods; found {version} ({digest[:12]}…) in {source}"
        )


check_library(VERSION, Path(pysyncobj.syncobj.__file__))

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2

APPEND_BYTES_MAX: Final = 1 << 20  # maximum size of an append message, unless a single entry is larger
DISK_STALL_S: Final = 1.0  # a leader steps down when a disk write takes longer than this


class Fatal(Exception):
    """An error after which the node must stop, because it can no longer guarantee consistency."""


class RaftTiming(Struct, frozen=True, kw_only=True):
    heartbeat_s: float = 0.1
    election_min_s: float = 0.5
    election_max_s: float = 1.0
    leader_fallback_s: float = 1.0


class RaftLimits(Struct, frozen=True, kw_only=True):
    snapshot_entries: int = 50_000
    snapshot_bytes: int = 16 << 20
    #: Entries kept before a snapshot, for followers that lag by a few seconds. Commits wait while they are copied.
    kept_entries: int = 200
    kept_bytes: int = 4 << 20
    append_bytes: int = APPEND_BYTES_MAX


class Peer(Node):  # type: ignore[misc]
    """A member, as a node of pysyncobj. Its hash and comparison are faster than the library's."""

    id = ""  # replaces the library's property, which is slower

    def __init__(self, name: str) -> None:
        super().__init__(name)
        object.__setattr__(self, "id", name)
        self._hash = zlib.crc32(name.encode())  # not hash(): simulations need a reproducible order of sets

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Peer) and self.id == other.id)


def now_s() -> float:
    """Return the time of pysyncobj's monotonic clock in seconds."""
    # look the clock up in the module, because the simulator replaces it there
    return float(pysyncobj.syncobj.monotonicTime())
