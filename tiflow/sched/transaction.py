"""The transaction in which the leader runs actions, and which becomes one log entry."""

from collections.abc import Callable
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from tiflow.errors import Internal, Rejected, ResourceExhausted, TiflowError, Unavailable
from tiflow.sched import entries
from tiflow.sched.state import cluster
from tiflow.sched.state.state import NEW_CLUSTER, Clock, State
from tiflow.sched.state.table import BrokenIndex

ACTION_BYTES_MAX = 7 << 20  #: an action of this size still fits into an entry if it is the first request
_OVERHEAD_BYTES = 4 << 10  #: the counters of an entry, and the names of its tables


class EntryFull(Unavailable):
    """An action was undone because the entry has no room for it. The leader runs it again for the next entry."""


class Reply(Struct, frozen=True):
    """What an action has returned, or why it has changed nothing."""

    value: Any = None
    error: TiflowError | None = None


class Transaction:
    """Changes the leader's state tentatively. `finish` undoes the changes, and returns them as a log entry.

    The leader's state thus contains only committed rows whenever other code runs. A transaction must be finished in
    the iteration of the event loop in which it was created.

    Encoding the rows of each action separately is slow. The leader asks for that with `checks_each_action` only after
    it has found that a whole entry is unfit for the log.

    Attributes:
        bugs: The unexpected exceptions of actions, for the leader's log.
    """

    def __init__(self, state: State, clock: Clock, *, checks_each_action: bool = False) -> None:
        self.state = state
        self.bugs: list[Exception] = []
        self.previous_clock = state.clock
        self._previous_uid = state.next_uid
        self._checks_each_action = checks_each_action
        self._format = state.cluster.get(0, NEW_CLUSTER).format
        self._checked_bytes = _OVERHEAD_BYTES
        state.set_clock(clock)

    def run(self, action: Callable[..., Any], *arguments: Any) -> Reply:
        """Call an action with the state and these arguments. If it raises an exception, undo its writes."""
        state = self.state
        since = len(state.undo_log)
        try:
            value = action(state, *arguments)
            if self._format < cluster.FORMAT:  # an upgrade is not finalized, so some masters may be older
                entries.check_rows(state.changes(since), self._format)
            if self._checks_each_action:
                self._check(since)
        except (Rejected, Unavailable) as error:
            state.undo(since)
            return Reply(error=error)
        except Exception as bug:  # noqa: BLE001  one bad request must not stop the leader
            state.undo(since, rebuilds_index=isinstance(bug, BrokenIndex))
            self.bugs.append(bug)
            return Reply(error=Internal(f"{type(bug).__name__}: {bug}"))
        return Reply(value)

    def _check(self, since: int) -> None:
        """Raise an error unless the log can take the writes from position `since` of the undo log."""
        tables = entries.encode_changes(self.state, self.state.changes(since))
        size_bytes = sum(len(data) for _, data in tables)
        if size_bytes > ACTION_BYTES_MAX:
            raise ResourceExhausted(
                f"this request would write {size_bytes} bytes to the masters' log, and at most {ACTION_BYTES_MAX} "
                "are allowed; divide it into smaller requests"
            )
        if self._checked_bytes + size_bytes > entries.ENTRY_BYTES_MAX:
            raise EntryFull("the log entry is full; try again")
        self._checked_bytes += size_bytes

    def finish(self) -> bytes:
        """Return the log entry, and restore the committed state.

        Raises:
            UnfitForLog: The masters could not read a row, or the entry is too large. The state is restored too.
        """
        state = self.state
        if not state.revision or self._format < cluster.FORMAT_MIN:  # new data, or data that has skipped a release
            row = state.cluster_row
            state.cluster.put(replace(row, format=max(row.format, cluster.FORMAT_MIN)))
        changes = state.changes()
        try:
            return entries.encode_entry(state, changes)
        finally:
            self.bugs += state.store(changes, backwards=True)
            state.undo_log.clear()
            state.next_uid, state.clock = self._previous_uid, self.previous_clock
