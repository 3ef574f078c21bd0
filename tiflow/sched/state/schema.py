"""Declares the values and the plain tables of the replicated state, each in one place.

The state (`Tables`) and the changes of a command (`Draft`) both inherit these declarations, and `State.commit`,
snapshots and the digest iterate over them. So one new line here is enough to replicate a new value or table.

Jobs, groups, placements, retries, results and steps are not plain: they have compact encodings or many indexes.
`tables`, `draft`, `commit` and `snapshot` handle them by hand.
"""

# ruff: noqa: RUF009  the defaults are frozen records, and `_table` returns a field

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any, Generic, Never, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.state.bounds import Bounds
from tiflow.sched.state.model import (
    NO_ACCESS,
    Access,
    Acknowledgement,
    App,
    AttemptLog,
    Bucket,
    Deleted,
    DeletedSchedule,
    Drain,
    Executor,
    Failures,
    History,
    Hold,
    JobEvents,
    Limit,
    Mark,
    Project,
    Schedule,
    Starts,
    Subject,
    Submission,
)
from tiflow.sched.state.rounds import Round
from tiflow.spec.model import Millis
from tiflow.spec.record import Record

#: What a table may hold instead of a row. A draft holds None to delete a row; the state holds only rows (`Never`).
_Gone = TypeVar("_Gone")


class Table(Struct, frozen=True):
    """Describes a plain table: a dict of frozen records, whose order is a part of the state."""

    record: type[Record]  #: the type of the rows. If it has a field `mod_revision`, each write sets that field
    key: str  #: the field of a row that is its key
    newest_last: bool = False  #: whether a write moves the row to the end; otherwise rows stay in order of creation
    #: returns the approximate bytes of a row. Tables with large rows need it to keep snapshot frames small
    size: Callable[[Any], int] = lambda row: 0
    digest: tuple[str, ...] = ()  #: integer fields of a written row that the digest covers

    def write(self, rows: dict[Any, Any], key: object, row: Record | None, revision: int) -> Any:
        """Write or delete (None) a row. Return the row that it replaces, or None."""
        moves = row is None or self.newest_last
        old = rows.pop(key, None) if moves else rows.get(key)
        if row is not None:
            has_revision = "mod_revision" in row.__struct_fields__
            rows[key] = replace(row, mod_revision=revision) if has_revision else row
        return old


def _table(record: type[Record], **options: Any) -> Any:
    """Declare a field of `Schema` as a plain table. The arguments are the fields of `Table`."""
    return field(default_factory=dict, metadata={"table": Table(record, **options)})


@dataclass(eq=False, repr=False, slots=True)
class Values:
    """The values that handlers assign. A draft starts with a copy of them, and `State.commit` copies them back."""

    format: int = 1  #: the format that all masters support
    bounds: Bounds = Bounds()
    next_placement: int = 1  #: id of the next placement
    origin: str = ""  #: id of the cluster at its creation. Every restore keeps it, because all keys derive from it
    hold: Hold | None = None  #: the current hold; None: there is none
    access: Access = NO_ACCESS  #: tokens, revocations and secrets
    marks: tuple[Mark, ...] = ()  #: digests at the revisions where the masters compare them, oldest first
    histories: tuple[History, ...] = ()  #: oldest first; (): the cluster was never restored


@dataclass(eq=False, repr=False, slots=True)
class Schema(Values, Generic[_Gone]):
    """The plain tables. In a draft, each of them holds only the rows that the command writes or deletes.

    If a table needs an index or a limit on its size, add a function for that to `commit.AFTER_WRITE`.
    """

    executors: dict[str, Executor | _Gone] = _table(
        Executor, key="uid", newest_last=True, digest=("incarnation", "alive")
    )
    #: by name of the executor
    drains: dict[str, Drain | _Gone] = _table(Drain, key="name")
    #: recent failures of executors, by name of the executor
    failures: dict[str, Failures | _Gone] = _table(Failures, key="name", newest_last=True)
    #: only the projects that have settings
    projects: dict[str, Project | _Gone] = _table(Project, key="name")
    schedules: dict[str, Schedule | _Gone] = _table(
        Schedule, key="name", size=lambda row: row.spec_bytes + 100 * len(row.archived_runs) + 30 * len(row.history)
    )
    deleted_schedules: dict[str, DeletedSchedule | _Gone] = _table(DeletedSchedule, key="name", newest_last=True)
    apps: dict[str, App | _Gone] = _table(
        App, key="name", size=lambda row: sum(release.spec_bytes for release in row.releases)
    )
    #: the newest submission of each client
    submissions: dict[str, Submission | _Gone] = _table(Submission, key="client", newest_last=True)
    #: the newest submissions that have joined another job, by the id that they had asked for
    joins: dict[str, Submission | _Gone] = _table(Submission, key="id", newest_last=True)
    #: the recent history of each job
    events: dict[int, JobEvents | _Gone] = _table(JobEvents, key="uid", newest_last=True)
    #: what has happened to the attempts of each job
    attempt_logs: dict[int, AttemptLog | _Gone] = _table(
        AttemptLog, key="uid", newest_last=True, size=lambda row: sum(map(len, row.blocks))
    )
    #: notes of deleted jobs
    deleted: dict[int, Deleted | _Gone] = _table(Deleted, key="uid")
    limits: dict[str, Limit | _Gone] = _table(Limit, key="id", digest=("concurrency", "paused"))
    #: only the buckets with recent starts
    starts: dict[Bucket, Starts | _Gone] = _table(
        Starts, key="bucket", newest_last=True, size=lambda row: 9 * len(row.times_ms)
    )
    #: the gangs that are running, by job uid and name of the group
    rounds: dict[tuple[int, str], Round | _Gone] = _table(
        Round, key="key", size=lambda row: row.size_bytes, digest=("attempt", "ended")
    )
    acknowledgements: dict[Subject, Acknowledgement | _Gone] = _table(
        Acknowledgement, key="subject", newest_last=True, digest=("revision",)
    )


@dataclass(eq=False, repr=False, slots=True)
class StateSchema(Schema[Never]):
    """Adds the values that handlers only read. The machine and `State.commit` write them."""

    revision: int = 0  #: number of applied commands
    now_ms: Millis = 0  #: log time, which never decreases. All durations use it
    #: The total by which new leaders have advanced log time. These jumps are based on wall clocks, which may be
    #: wrong, so rates do not count them as elapsed time.
    skipped_ms: Millis = 0
    wall_ms: Millis = 0  #: wall clock of the leader at the newest entry, for display and schedules
    digest: int = 0  #: digest of all applied commands
    submissions_from_ms: Millis = 0  #: no submission at or after this log time was dropped from `submissions`
    persisted: int = 0  #: revision up to which the notes of deletions were dropped
    archived: int = 0  #: number of changes to the archive of the masters, see `apply.archiving.archive`
    pruned_total: int = 0  #: number of jobs that were ever pruned
    expired_total: int = 0  #: number of jobs that have ever expired from the archive
    restored_from: str = ""  #: id of the lost cluster whose jobs were restored here; "": none
    #: log time at which the restore began. Executors of the lost cluster may still hold leases
    restored_at_ms: Millis = 0


#: the plain tables by name, in order of declaration
PLAIN_TABLES: dict[str, Table] = {one.name: one.metadata["table"] for one in fields(Schema) if one.metadata}
#: the fields of all values of the state
VALUE_FIELDS = tuple(one for one in fields(StateSchema) if one.name not in PLAIN_TABLES)

#: returns the `Values` of a state or a draft, as arguments for `Values.__init__`
values_of = attrgetter(*(one.name for one in fields(Values)))
#: returns the plain tables of a state or a draft, in order of declaration
plain_tables_of = attrgetter(*PLAIN_TABLES)
