"""The replicated state: its tables, its clocks, and the transaction in which the leader changes it."""

from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from tiflow.sched.state.access import (
    Access,
    AccessToken,
    DeletedProject,
    Destination,
    RevokedName,
    Secret,
    TokenLogin,
)
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import (
    FORMAT,
    Acknowledgement,
    App,
    ArchiveChange,
    Bounds,
    Cluster,
    Deploy,
    Drain,
    Executor,
    Faults,
    History,
    KeySettings,
    LimitRow,
    Project,
    Receipt,
    Release,
    RunTime,
    Starts,
    StatsRow,
    Subject,
    TakenId,
    Template,
    Unarchiving,
)
from tiflow.sched.state.index import ChoreKey, Index
from tiflow.sched.state.parts import (
    Chore,
    Chunk,
    Input,
    KeptLog,
    LinePlace,
    Map,
    Page,
    Published,
    Signal,
    Step,
    WorkflowRow,
)
from tiflow.sched.state.schedules import Backfill, DeletedSchedule, Schedule
from tiflow.sched.state.table import Change, Row, Table, Write
from tiflow.spec.idempotency_keys import first_fence
from tiflow.spec.model import Millis
from tiflow.spec.record import Record


class Clock(Record, frozen=True):
    """The times of a log entry. The leader supplies them, because this package reads no clock."""

    now_ms: Millis = 0  #: log time, which never goes back; timeouts and backoffs use it
    wall_ms: Millis = 0  #: the leader's wall clock; delays, sleeps and everything that users see use it
    #: Log time without the gaps between leaders, whose length is only estimated. Rates and the wait for the
    #: leases of a lost cluster use it, so that a wrong estimate can never let too many calls start. Grace periods use
    #: it because no workflow can clean up without a leader.
    measured_ms: Millis = 0


NEW_CLUSTER = Cluster(format=FORMAT)  #: so tests and simulations run in the newest format too
_NEW_ACCESS = Access()


class State:
    """The rows, and the indexes that follow from them.

    Attributes:
        undo_log: The writes of the open transaction, oldest first. It is empty between two log entries, so all other
            code sees only committed rows.
        is_expired: Whether the state contains only one job, which was read from the metadata database, and
            therefore has no results and no steps.
        promised: By project, the size of the archived jobs with a long `keep`, and of their large results. It is not
            replicated: the leader reads it from its archive.
    """

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        self.revision = 0  #: the number of log entries that were applied
        self.next_uid = 1
        self.clock = Clock()
        self.is_expired = False
        self.promised: dict[str, tuple[int, int]] = {}
        self.undo_log: list[Write] = []
        self.tables: dict[str, Table[Any, Any]] = {}

        # This table comes first, so that `entries.cluster_of` finds its row at the beginning of a snapshot.
        self.cluster: Table[int, Cluster] = self._table("cluster", Cluster, "key")

        self.calls: Table[int, Call] = self._table("calls", Call, "uid")
        self.maps: Table[int, Map] = self._table("maps", Map, "uid")
        self.chunks: Table[tuple[int, int], Chunk] = self._table("chunks", Chunk, "uid", "number")
        self.pages: Table[tuple[int, int], Page] = self._table("pages", Page, "uid", "number")
        self.inputs: Table[tuple[int, int, int], Input] = self._table("inputs", Input, "uid", "step", "number")
        self.places: Table[int, LinePlace] = self._table("places", LinePlace, "uid")
        self.workflows: Table[int, WorkflowRow] = self._table("workflows", WorkflowRow, "uid")
        self.steps: Table[tuple[int, int], Step] = self._table("steps", Step, "uid", "number")
        self.signals: Table[tuple[int, str], Signal] = self._table("signals", Signal, "uid", "token")
        self.published: Table[tuple[int, str, int], Published] = self._table(
            "published", Published, "uid", "name", "number"
        )
        self.logs: Table[tuple[int, int, int], KeptLog] = self._table("logs", KeptLog, "uid", "task", "attempt")
        self.chores: Table[ChoreKey, Chore] = self._table("chores", Chore, "uid", "work", "position", "executor")

        self.templates: Table[tuple[str, str], Template] = self._table("templates", Template, "name", "version")
        self.releases: Table[tuple[str, str], Release] = self._table("releases", Release, "app", "version")
        self.apps: Table[str, App] = self._table("apps", App, "name")
        self.deploys: Table[tuple[str, int], Deploy] = self._table("deploys", Deploy, "app", "number")
        self.run_times: Table[str, RunTime] = self._table("run_times", RunTime, "function")
        self.stats: Table[tuple[str, str], StatsRow] = self._table("stats", StatsRow, "function", "span")
        self.limits: Table[str, LimitRow] = self._table("limits", LimitRow, "id")
        self.limit_keys: Table[tuple[str, str], KeySettings] = self._table("limit_keys", KeySettings, "limit", "key")
        self.starts: Table[tuple[str, str, int], Starts] = self._table("starts", Starts, "limit", "key", "at_ms")
        self.projects: Table[str, Project] = self._table("projects", Project, "name")
        self.executors: Table[str, Executor] = self._table("executors", Executor, "uid")
        self.drains: Table[str, Drain] = self._table("drains", Drain, "name")
        self.faults: Table[str, Faults] = self._table("faults", Faults, "name")
        self.receipts: Table[str, Receipt] = self._table("receipts", Receipt, "client")
        self.taken_ids: Table[str, TakenId] = self._table("taken_ids", TakenId, "id")
        self.unarchivings: Table[int, Unarchiving] = self._table("unarchivings", Unarchiving, "uid")
        self.archive_changes: Table[int, ArchiveChange] = self._table("archive_changes", ArchiveChange, "number")
        self.acknowledgements: Table[Subject, Acknowledgement] = self._table(
            "acknowledgements", Acknowledgement, "subject"
        )

        self.schedules: Table[str, Schedule] = self._table("schedules", Schedule, "name")
        self.backfills: Table[str, Backfill] = self._table("backfills", Backfill, "schedule")
        self.deleted_schedules: Table[str, DeletedSchedule] = self._table(
            "deleted_schedules", DeletedSchedule, "name"
        )

        self.access_rows: Table[int, Access] = self._table("access", Access, "key")
        self.tokens: Table[str, AccessToken] = self._table("tokens", AccessToken, "id")
        self.token_logins: Table[str, TokenLogin] = self._table("token_logins", TokenLogin, "id")
        self.revoked_names: Table[str, RevokedName] = self._table("revoked_names", RevokedName, "name")
        self.deleted_projects: Table[str, DeletedProject] = self._table("deleted_projects", DeletedProject, "name")
        self.secrets: Table[str, Secret] = self._table("secrets", Secret, "name")
        self.destinations: Table[str, Destination] = self._table("destinations", Destination, "name")
        self.rebuild_index()

    def _table(self, name: str, row_type: type[Row], *key_fields: str) -> Table[Any, Row]:
        table: Table[Any, Row] = Table(name, row_type, key_fields, self.undo_log)
        self.tables[name] = table
        return table

    def rebuild_index(self) -> None:
        """Derive the indexes from the rows. This takes time in proportion to the size of the state.

        A row that a bug keeps out of the indexes is skipped. Its call may never run, but the master can still start.
        """
        index = self.index = Index()
        self.cluster.reindex = index.move_cluster
        self.calls.reindex = index.move_call
        self.chunks.reindex = _recount(index.count_chunk)
        self.pages.reindex = _recount(index.count_page)
        self.inputs.reindex = _recount(index.count_input)
        self.places.reindex = _recount(index.count_place)
        self.steps.reindex = index.move_step
        self.signals.reindex = _recount(index.count_signal)
        self.published.reindex = _recount(index.count_published)
        self.logs.reindex = _recount(index.count_log)
        self.chores.reindex = _recount(index.count_chore)
        self.templates.reindex = _recount(index.count_template)
        self.releases.reindex = _recount(index.count_release)
        self.apps.reindex = _recount(index.count_app)
        self.deploys.reindex = _recount(index.count_deploy)
        self.limits.reindex = _recount(index.count_limit)
        self.limit_keys.reindex = _recount(index.count_limit_key)
        self.starts.reindex = _recount(index.count_starts)
        self.executors.reindex = _recount(index.count_executor)
        self.drains.reindex = _recount(index.count_drain)
        self.faults.reindex = _recount(index.count_faults)
        self.unarchivings.reindex = _recount(index.count_unarchiving)
        self.receipts.reindex = index.move_receipt
        self.taken_ids.reindex = _recount(index.count_taken_id)
        self.schedules.reindex = _recount(index.count_schedule)
        self.backfills.reindex = _recount(index.count_backfill)
        self.deleted_schedules.reindex = _recount(index.count_deleted_schedule)
        self.secrets.reindex = _recount(index.count_secret)
        for table in self.tables.values():
            if table.reindex is None:
                continue
            rows: Iterable[Any] = table.values()
            if table is self.calls:
                rows = index.add_long_queues(rows)
            for row in rows:
                try:
                    table.reindex(None, row)
                except Exception:  # noqa: BLE001  the next write of the row reports the bug
                    continue

    @property
    def cluster_row(self) -> Cluster:
        return self.cluster.get(0, NEW_CLUSTER)

    @property
    def is_upgraded(self) -> bool:
        """Whether the upgrade is final, so that all masters and executors know the fields that are marked `Since`."""
        return self.cluster.get(0, NEW_CLUSTER).format >= FORMAT

    @property
    def access(self) -> Access:
        return self.access_rows.get(0, _NEW_ACCESS)

    def lineage(self, cluster_id: str) -> tuple[History, ...]:
        """Return the histories of the cluster. A cluster that was never restored has a single history."""
        row = self.cluster_row
        return row.histories or (History(row.restored_from or cluster_id),)

    def new_uid(self) -> int:
        """Return a number for a call, a lease or an incarnation that is higher than any earlier one."""
        self.next_uid += 1
        return self.next_uid - 1

    def set_clock(self, clock: Clock) -> None:
        """Set the times of the next log entry.

        The counter of uids also keeps up with the wall clock. A cluster that is restored from a backup therefore
        continues above every uid and fencing token that the lost cluster has issued.
        """
        if clock.now_ms < self.clock.now_ms or clock.measured_ms < self.clock.measured_ms:
            now_ms = max(clock.now_ms, self.clock.now_ms)
            clock = replace(clock, now_ms=now_ms, measured_ms=max(clock.measured_ms, self.clock.measured_ms))
        self.clock = clock
        self.next_uid = max(self.next_uid, first_fence(clock.wall_ms))

    def changes(self, since: int = 0) -> dict[str, list[Change]]:
        """Return the net effect of the writes from position `since` of the undo log, by the name of the table."""
        first_rows: dict[tuple[str, Any], Any] = {}
        for table, key, old in self.undo_log[since:]:
            first_rows.setdefault((table.name, key), old)
        changes: dict[str, list[Change]] = {}
        for (name, key), old in first_rows.items():
            new = self.tables[name].get(key)
            if new is not old:
                changes.setdefault(name, []).append((key, old, new))
        return changes

    def store(self, changes: dict[str, list[Change]], *, backwards: bool = False) -> list[Exception]:
        """Make or undo changes without recording them. Return the bugs of the indexes, which stop no change."""
        bugs: list[Exception] = []
        for name, rows in changes.items():
            table = self.tables[name]
            for key, old, new in rows:
                if backwards:
                    old, new = new, old
                if new is None:
                    del table[key]
                else:
                    table[key] = new
                try:
                    if table.reindex is not None:
                        table.reindex(old, new)
                except Exception as bug:  # noqa: BLE001  every master must store every row
                    bugs.append(table.broken_index(key, bug))
        if bugs:
            self.rebuild_index()
        return bugs

    def undo(self, since: int, *, rebuilds_index: bool = False) -> None:
        """Undo the writes from position `since` of the undo log."""
        bugs = self.store(self.changes(since), backwards=True)
        del self.undo_log[since:]
        if rebuilds_index and not bugs:
            self.rebuild_index()


def _recount(count: Callable[[Row, int], None]) -> Callable[[Row | None, Row | None], None]:
    def reindex(old: Row | None, new: Row | None) -> None:
        if old is not None:
            count(old, -1)
        if new is not None:
            count(new, 1)

    return reindex
