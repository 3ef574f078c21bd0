"""The state machine that every master runs. It stores the rows that the leader has sent, and decides nothing."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any

from msgspec import Struct

from tiflow.sched import entries
from tiflow.sched.actions.recovery.code import code_of
from tiflow.sched.state.cluster import ArchiveChange, Bounds
from tiflow.sched.state.state import State
from tiflow.sched.state.table import Change

_table_of_part, _key_of_part = itemgetter(1), itemgetter(2)


class ArchiveUpdate(Struct, frozen=True):
    """A change that this master must make to its archive."""

    change: ArchiveChange
    rows: dict[str, list[Any]]  #: for a job that is stored, all its rows by table, including its template


class Applied(Struct, frozen=True):
    """What a log entry has done. The leader dispatches calls and answers waiting clients from these changes."""

    changes: dict[str, list[Change]]  #: by table
    archive: list[ArchiveUpdate]
    bugs: list[Exception]  #: of the indexes, for the master's log


class Machine:
    """Implements `tiflow.raft.api.StateMachine`.

    Attributes:
        state: The committed state. Do not keep a reference to it, because `restore` replaces it.
    """

    def __init__(self, bounds: Bounds | None = None) -> None:
        self.state = State(bounds or Bounds())

    def apply(self, data: bytes) -> Applied | None:
        """Apply one log entry. Return None if it was made for another revision, and so has no effect.

        Raises:
            UnreadableEntry: The master must stop.
        """
        state = self.state
        entry = entries.decode_entry(data)
        if entry.revision != state.revision + 1:
            return None
        changes = entries.changes_of(state, entry)
        archive = []
        for _, _, change in changes.pop("archive_changes", ()):
            rows = rows_of_job(state, change.uid) if change.action == "store" else {}
            archive.append(ArchiveUpdate(change, rows))
        bugs = state.store(changes)
        state.revision, state.next_uid, state.clock = entry.revision, entry.next_uid, entry.clock
        return Applied(changes, archive, bugs)

    def snapshot(self) -> Iterator[bytes]:
        """Capture the state now, and encode it in slices while the result is iterated."""
        return entries.encode_snapshot(self.state)

    def restore(self, data: bytes) -> None:
        """Replace the state with a snapshot.

        Raises:
            UnreadableEntry: The state is unchanged.
        """
        replace_state = self.load(data)
        replace_state()

    def load(self, data: bytes) -> Callable[[], None]:
        """Do the slow part of `restore`, in any thread, and return the function that does the rest."""
        state = State(self.state.bounds)
        for entry in entries.decode_snapshot(data):
            for name, changes in entries.changes_of(state, entry).items():
                state.tables[name].load(changes)
            state.revision, state.next_uid, state.clock = entry.revision, entry.next_uid, entry.clock
        state.rebuild_index()
        return partial(self._replace_state, state)

    def _replace_state(self, state: State) -> None:
        self.state = state


def rows_of_job(state: State, uid: int) -> dict[str, list[Any]]:
    """Return everything that is needed to show a job, or to run it again, by table."""
    job = state.calls[uid]
    rows: dict[str, list[Any]] = {"calls": [job]}
    if uid in state.maps:
        rows["maps"] = [state.maps[uid]]
    if uid in state.workflows:
        rows["workflows"] = [state.workflows[uid]]
    # This runs while an entry is applied, and a job may have 50,000 parts, so no loop in Python visits them.
    for name, parts in groupby(state.index.parts.with_prefix((uid,)), _table_of_part):
        rows[name] = list(map(state.tables[name].__getitem__, map(_key_of_part, parts)))
    if uid in state.workflows and (keys := state.index.steps.with_prefix((uid,))):
        rows["steps"] = list(map(state.steps.__getitem__, keys))
    return rows | code_of(state, job)
