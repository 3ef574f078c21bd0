"""Planted bugs, which the simulation must find. Each one disables a safety measure of tiflow.raft.

A bug consists of edits of the source of a function, which are made in memory while a schedule runs. An edit whose
text is missing in the source is an error: adapt it when you change the safety measure.
"""

import inspect
import textwrap
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any, Final
from unittest import mock

import pysyncobj
from msgspec import Struct

from tiflow.raft.consensus.core import Core
from tiflow.raft.consensus.election import Election
from tiflow.raft.consensus.library import RaftLimits
from tiflow.raft.consensus.persist_first import HeldTransport
from tiflow.raft.consensus.replication import Replication
from tiflow.raft.membership import Membership
from tiflow.raft.node import RaftNode
from tiflow.raft.storage.snapshot import SnapshotStore, _SnapshotWriter
from tiflow.raft.storage.wal import Recovered, WalFile


class Edit(Struct, frozen=True):
    """Replaces `before` in the source of `owner.function`, where it must occur exactly once, with `after`."""

    owner: type | ModuleType
    function: str
    before: str
    after: str


class Plant(Struct, frozen=True):
    """A planted bug. `changes` to the weather make its effect more likely; `seeds` are schedules that find it.

    A bug without seeds is too rare for random schedules, and has a scripted one in stories.py.
    """

    edits: tuple[Edit, ...]
    seeds: tuple[int, ...] = ()
    changes: Mapping[str, Any] = {}


_BATCHES: Final = RaftLimits(snapshot_entries=10**9, append_bytes=6)
_SNAPSHOTS: Final = {"limits": RaftLimits(snapshot_entries=6, kept_entries=0, append_bytes=6)}
_ONE_CHUNK: Final = _SNAPSHOTS | {"chunk_bytes": 1 << 18}
PLANTS: Final[dict[str, Plant]] = {
    # persist before send
    "vote-before-persist": Plant(
        (Edit(HeldTransport, "send", "in _PERSIST_FIRST", 'in _PERSIST_FIRST - {"response_vote"}'),),
        changes={"power": 0.01},
        seeds=(6, 19, 31),
    ),
    "candidacy-before-persist": Plant(
        (Edit(HeldTransport, "send", "in _PERSIST_FIRST", 'in _PERSIST_FIRST - {"request_vote"}'),),
        changes={"power": 0.01},
        seeds=(29, 35),
    ),
    "ack-before-persist": Plant(
        (Edit(HeldTransport, "send", "in _PERSIST_FIRST", 'in _PERSIST_FIRST - {"next_node_idx"}'),),
        seeds=(0, 1, 2),
    ),
    "leader-counts-itself-early": Plant(
        (
            Edit(
                Core,
                "_SyncObj__raftCommitIndex",
                "min(self._commit_known, self._wal.durable_index)",
                "self._commit_known",
            ),
        ),
        seeds=(0, 1, 2),
    ),
    "apply-beyond-durable": Plant(
        (Edit(Core, "_SyncObj__applyLogEntries", "min(self._SyncObj__raftCommitIndex,", "min(self._commit_known,"),),
        seeds=(0, 2),
    ),
    # the write-ahead log
    "no-fsync": Plant(
        (Edit(WalFile, "_append", "os.fdatasync(self._fd)", "pass"),),
        changes={"power": 0.01},
        seeds=(1, 2, 3),
    ),
    "no-fsync-at-start": Plant((Edit(WalFile, "__init__", "os.fdatasync(self._fd)", "pass"),)),  # scripted
    "torn-tail-kept": Plant(
        (
            Edit(WalFile, "_cut_tail", "file.truncate(offset)", "pass"),
            Edit(WalFile, "_recover", "return offset", "return len(data)"),
        ),
        changes={"power": 0.02},
        seeds=(165, 176, 185),
    ),
    "damage-skipped": Plant(
        (Edit(WalFile, "_recover", "not newest or not is_torn(data, offset)", "not newest"),),
        changes={"flip": 0.01, "kill": 0.01},
        seeds=(1, 2),
    ),
    "vote-forgotten-at-restart": Plant(
        (Edit(Recovered, "replay", "record.payload.decode() or None", "None"),),
        changes={"kill": 0.01, "power": 0.005},
        seeds=(1, 2, 3),
    ),
    # appends
    "append-truncates": Plant(
        (Edit(Replication, "_handle_append", "self._sanitize_append(message)", "message"),),
        seeds=(2, 5, 8),
    ),
    "commit-not-verified": Plant(
        (Edit(Replication, "_sanitize_append", 'min(message["commit_index"], verified)', 'message["commit_index"]'),),
        changes={"split": 0.01, "isolate": 0.01, "clients": 0.2, "pace_s": 0.4, "limits": _BATCHES},
        seeds=(102, 113, 175),
    ),
    "chunk-commits": Plant(
        (Edit(Replication, "_handle_append", 'message | {"commit_index": self._commit_known}', "message"),),
        changes=_SNAPSHOTS | {"chunk_bytes": 16},
        seeds=(6, 16, 43),
    ),
    "stale-acknowledgement": Plant(  # scripted
        (Edit(Replication, "_handle_append_reply", 'message["term"] != self.raftCurrentTerm or ', ""),)
    ),
    "match-kept-on-reconnect": Plant(
        (Edit(Election, "_SyncObj__onNodeConnected", "self.state == LEADER", "False"),),
        changes={"wipe": 0.01},
        seeds=(2, 12),
    ),
    "commits-earlier-term": Plant(
        (
            Edit(
                Replication,
                "_advance_commit",
                " and self._wal.term_of(majority_index) == self.raftCurrentTerm",
                "",
            ),
        ),
        changes={"isolate": 0.01, "cut": 0.01},
        seeds=(6, 9, 21),
    ),
    # elections
    "votes-for-short-logs": Plant(
        (
            Edit(Election, "_handle_pre_vote_request", "is_time and up_to_date and", "is_time and"),
            Edit(
                pysyncobj.SyncObj,
                "_SyncObj__onMessageReceived",
                "if lastLogTerm < self.__getCurrentLogTerm():",
                "if False:",
            ),
            Edit(
                pysyncobj.SyncObj,
                "_SyncObj__onMessageReceived",
                "if lastLogTerm == self.__getCurrentLogTerm() and",
                "if False and",
            ),
        ),
        seeds=(1, 2, 5),
    ),
    "no-pre-vote": Plant(
        (Edit(Election, "_request_pre_votes", "if not self.peers:", "if True:"),),
        changes={"members": 3},
        seeds=(10, 14, 16),
    ),
    # members that lost their disk
    "no-term-floor": Plant(
        (Edit(Core, "join", "term_floor > self.raftCurrentTerm", "False"),),
        changes={"wipe": 0.01, "isolate": 0.01},
        seeds=(4, 16, 42),
    ),
    "votes-without-catching-up": Plant(
        (Edit(Core, "join", "= may_vote", "= True"),),
        changes={"wipe": 0.01},
        seeds=(2, 3, 4),
    ),
    "catches-up-too-soon": Plant(
        (
            Edit(
                Core,
                "_catch_up",
                "commit >= self._catch_up_target[1] and self._wal.term_of(commit) == term",
                "True",
            ),
        ),
        changes={"wipe": 0.01},
        seeds=(2, 4, 5),
    ),
    "catches-up-with-old-term": Plant(
        (Edit(Core, "_catch_up", " and self._wal.term_of(commit) == term", ""),),
        changes={
            "wipe": 0.01,
            "kill": 0.02,
            "limits": _BATCHES,
            "clients": 0.2,
        },
        seeds=(3, 12, 16),
    ),
    # members that were restored from an old disk image; scripted
    "lost-entries-ignored": Plant((Edit(Membership, "after_hello", "self._check_for_lost_entries()", "pass"),)),
    "learner-not-saved": Plant((Edit(Membership, "_check_for_lost_entries", "self._adopt_identity(", "("),)),
    "votes-before-peers-connect": Plant((Edit(Election, "_awaits_peers", "bool(self._awaited)", "False"),)),
    # snapshots
    "snapshot-replaces-own-entries": Plant(
        (Edit(Core, "_install", "self._wal.term_of(result.index) == result.term", "False"),),
    ),
    "older-snapshot": Plant(
        (
            Edit(Core, "_handle_snapshot_chunk", "index <= self.raftLastApplied", "False"),
            Edit(Core, "_install", "result.index > self.raftLastApplied", "True"),
            Edit(SnapshotStore, "install", "snapshot.index > self.index", "True"),
        ),
        changes=_ONE_CHUNK | {"double": 0.2, "shuffle": 0.5, "drop": 0.1},
        seeds=(12, 75),
    ),
    "damaged-snapshot-ignored": Plant(
        (
            Edit(SnapshotStore, "load", 'raise SnapshotDamaged(f"{error}; {remedy}") from None', "return None"),
            Edit(Core, "_restore", "self._wal.first_index > 1", "False"),
        ),
        changes=_SNAPSHOTS | {"flip": 0.01, "kill": 0.01},
        seeds=(4, 6, 9),
    ),
    "snapshot-not-synced": Plant(
        (Edit(_SnapshotWriter, "finish", "os.fsync(self._file.fileno())", "pass"),),
        changes=_SNAPSHOTS | {"power": 0.01},
        seeds=(1, 4),
    ),
    # clients
    "read-without-barrier": Plant(
        (
            Edit(
                RaftNode,
                "barrier",
                "self._check_leader()",
                "self._check_leader()\n    return self._core.raftLastApplied",
            ),
        ),
        changes={"isolate": 0.01, "pause": 0.01},
        seeds=(9, 13, 15),
    ),
    "read-uses-earlier-round": Plant((Edit(RaftNode, "begin_read", "self._core.round += 1", "pass"),)),  # scripted
    "paused-leader-renews": Plant(
        (Edit(RaftNode, "_round_is_over", "number >= current.number", "number > 0"),),
        changes={"pause": 0.01, "isolate": 0.01},
        seeds=(32, 35, 48),
    ),
    "leads-before-its-first-entry": Plant(
        (Edit(Core, "leading", " and self._leading_term == self.raftCurrentTerm", ""),),
        seeds=(0, 48, 78),
    ),
    "old-stall-delays-election": Plant(
        (Edit(Election, "_retry_delay_s", "at_least_s)", "4 * self._delay_s)"),),
        changes={"long_timeouts": True},
        seeds=(7, 9, 10),
    ),
    "unknown-said-as-failed": Plant(
        (
            Edit(
                Core,
                "fail_proposals",
                "ProposalFailure(outcome_unknown=True)",
                "ProposalFailure(outcome_unknown=False)",
            ),
        ),
        seeds=(1, 2, 3),
    ),
}


@contextmanager
def planted(name: str | None, plants: Mapping[str, Plant] = PLANTS) -> Iterator[None]:
    """Apply the planted bug `name`, or nothing for None. Raises LookupError if an edit does not match the source."""
    with ExitStack() as stack:
        for (owner, function), edits in _by_function(plants[name].edits if name else ()).items():
            original = inspect.getattr_static(owner, function)
            if isinstance(owner, ModuleType):  # other modules have imported the function itself
                stack.callback(setattr, original, "__code__", original.__code__)
                original.__code__ = _edited(ModuleType, original, edits).__code__
                continue
            changed = _edited(owner, original.fget if isinstance(original, property) else original, edits)
            if isinstance(original, property):
                changed = property(changed, original.fset)
            stack.enter_context(mock.patch.object(owner, function, changed))
        yield


def _by_function(edits: tuple[Edit, ...]) -> dict[tuple[type, str], list[Edit]]:
    functions: dict[tuple[type, str], list[Edit]] = {}
    for edit in edits:
        functions.setdefault((edit.owner, edit.function), []).append(edit)
    return functions


def _edited(owner: type, original: Callable[..., Any], edits: list[Edit]) -> Any:
    source = textwrap.dedent(inspect.getsource(original))
    for edit in edits:
        if source.count(edit.before) != 1:
            raise LookupError(f"{edit.before!r} does not occur exactly once in {owner.__name__}.{edit.function}")
        source = source.replace(edit.before, edit.after)
    # compile it in a class of the same name, so that private names are mangled correctly
    scope: dict[str, Any] = {}
    text = f"class {owner.__name__}:\n{textwrap.indent(source, '    ')}"
    exec(compile(text, f"<{owner.__name__}>", "exec"), original.__globals__, scope)
    changed = vars(scope[owner.__name__])[edits[0].function]
    function = changed.fget if isinstance(changed, property) else changed
    if "__class__" in function.__code__.co_freevars:  # super() without arguments
        function.__closure__[function.__code__.co_freevars.index("__class__")].cell_contents = owner
    return function
