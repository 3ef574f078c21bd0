"""The changes of a command. Handlers write to a `Draft`, and `State.commit` writes the draft to the state."""

from collections.abc import Iterable, Iterator
from itertools import compress
from typing import Any, TypeAlias

from msgspec import Struct

from tiflow.sched.state.commands import UnarchiveJob
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import (
    ArchivedJob,
    Ended,
    Group,
    Job,
    JobEvents,
    Placement,
    ResultRow,
    Retry,
    Signal,
)
from tiflow.sched.state.result_table import RowKey
from tiflow.sched.state.schema import PLAIN_TABLES, Schema, plain_tables_of, values_of
from tiflow.sched.state.tables import ChunkKey, GroupKey, Tables
from tiflow.spec.record import Record
from tiflow.spec.steps import Step

_NOTHING = Ended()
#: fields of `TaskStep`: kind, group, attempt, uid of the executor (instead of its name), reason, again
AttemptDetails: TypeAlias = tuple[str, str, int, str, str, bool]


class AttemptEvent(Struct):
    """An event of tasks [start, stop) of a job, which becomes a `TaskStep` in its attempt log."""

    uid: int
    details: AttemptDetails
    start: int
    stop: int


class ArchiveChange(Struct, frozen=True):
    """What is added to the archive of the masters for a job, or its deletion. Other threads may read it."""

    uid: int
    job: Tables | None = None  #: a state that contains only this job; see `Tables.copy_of`
    events: JobEvents | None = None
    deleted: bool = False


class Draft(Schema[None]):
    """The changes of a command. Its methods read the state together with the changes so far; the state itself does
    not change before `State.commit`. `schema` declares the values and the plain tables."""

    def __init__(self, state: Tables) -> None:
        Schema.__init__(self, *values_of(state))
        self.state = state
        self.jobs: dict[str, Job] = {}
        self.groups: dict[GroupKey, Group] = {}
        self.placements: dict[int, Placement | None] = {}  #: None: it has ended
        self.ended: dict[ChunkKey, Ended] = {}
        self.retries: dict[ChunkKey, Retry | None] = {}  #: the third part of the key is the index
        #: the keys in `retries` whose tasks were already waiting before this command
        self.split_retries: set[ChunkKey] = set()
        self.results: dict[RowKey, ResultRow | None] = {}  #: None: it is deleted
        self.closed: list[GroupKey] = []  #: groups whose retries are deleted
        self.released: set[int] = set()  #: uids of written jobs that are no longer deferred; never iterated
        self.deleted_jobs: list[Job] = []
        self.deleted_archived: tuple[ArchivedJob, ...] = ()
        self.retried = 0  #: uid of a job whose failed result rows are all deleted
        self.unarchiving = state.unarchiving
        self.unarchived: tuple[UnarchiveJob, ...] = ()  #: all parts of a job that returns from the archive
        self.dropped: list[GroupKey] = []  #: groups that are deleted while their job remains
        self.new_events: dict[int, dict[str, JobEvent]] = {}  #: by job uid and kind, in order; see `add_event`
        self.attempt_events: list[AttemptEvent] = []
        #: steps of workflows, by uid and number; None: it is deleted
        self.job_steps: dict[tuple[int, int], Step | None] = {}
        self.signals: dict[tuple[int, str], Signal | None] = {}  #: by job uid and token; None: it is deleted
        self.orders: dict[int, int] = {}  #: by job uid: the last result of `next_order`
        self.needs: dict[tuple[int, int], set[int]] = {}  #: the reverse of `Step.needed`, for `job_steps`
        self.pruned: list[Job] = []  #: jobs that move to the archive
        self.expired: tuple[ArchivedJob, ...] = ()  #: jobs that leave the archive without being deleted
        self.archived: list[ArchiveChange] = []
        self.persisted = 0  #: new value of `State.persisted`; 0: unchanged
        self.restored_from = ""  #: new value of `State.restored_from`; "": unchanged
        self.revision = 0  #: the new revision; ignored unless it is higher than `State.revision`
        self.touched: dict[int, None] = {}  #: uids of jobs that this command may have ended, see `settle`

    def records(self) -> Iterator[Record]:
        """Yield all records that are written."""
        tables: list[dict[Any, Any]] = [
            self.jobs,
            self.groups,
            self.placements,
            self.ended,
            self.retries,
            self.results,
        ]
        tables += plain_tables_of(self)
        for rows in tables:
            yield from (record for record in rows.values() if record is not None)

    def changed_tables(self) -> Iterator[str]:
        """Return the names of the plain tables that the command changes, in order of declaration."""
        return compress(PLAIN_TABLES, plain_tables_of(self))

    def changed_jobs(self) -> Iterator[int]:
        """Yield the uids of the jobs that are written or removed, or whose groups or steps have changed."""
        for job in (*self.jobs.values(), *self.deleted_jobs):
            yield job.uid
        for job in self.pruned:
            yield job.uid
        for uid, _name in self.groups:
            yield uid
        yield from self.orders

    def add_event(self, uid: int, event: JobEvent) -> None:
        """Report an event of a job. The command must also write the job itself. Only the first event of each kind is
        kept, except for warnings."""
        key = event.detail if event.kind == "warning" else event.kind
        self.new_events.setdefault(uid, {}).setdefault(key, event)

    def log_attempts(self, uid: int, tasks: Iterable[tuple[int, int]], details: AttemptDetails) -> None:
        """Add an event of these ranges of tasks to the attempt log of a job."""
        events = self.attempt_events
        for start, stop in tasks:
            last = events[-1] if events else None
            if last is not None and last.stop == start and last.details == details and last.uid == uid:
                last.stop = stop
            else:
                events.append(AttemptEvent(uid, details, start, stop))

    def groups_of(self, job: Job) -> list[Group]:
        """Return the groups of a job with the changes so far, without deleted ones."""
        if job.uid not in self.state.group_names:  # a new job
            return [group for (uid, _), group in self.groups.items() if uid == job.uid]
        found = [self.groups.get((job.uid, group.name), group) for group in self.state.groups_of(job)]
        if not self.dropped:
            return found
        return [group for group in found if (job.uid, group.name) not in self.dropped]

    def job(self, uid: int) -> Job | None:
        job_id = self.state.job_ids.get(uid)
        if job_id is None:
            return next((job for job in self.jobs.values() if job.uid == uid), None)  # a new job
        return self.jobs.get(job_id) or self.state.jobs[job_id]

    def group(self, key: GroupKey) -> Group | None:
        return self.groups.get(key) or self.state.groups.get(key)

    def placement(self, id: int) -> Placement | None:
        return self.placements[id] if id in self.placements else self.state.placements.get(id)

    def retry(self, key: GroupKey, index: int) -> Retry | None:
        full_key = (*key, index)
        if full_key in self.retries:
            return self.retries[full_key]
        return self.state.retries.get(key, {}).get(index)

    def retry_with(self, key: GroupKey, index: int) -> Retry | None:
        """Return the retry that includes a task of a group with limits."""
        for (uid, name, _), retry in self.retries.items():
            if retry is not None and retry.index <= index < retry.stop and (uid, name) == key:
                return retry
        retry = next(self.state.retries_in(key, index, index + 1), None)
        if retry is None or (*key, retry.index) in self.retries:
            return None
        return retry

    def chunk(self, key: ChunkKey) -> Ended:
        return self.ended.get(key) or self.state.ended.get(key) or _NOTHING

    def step(self, uid: int, number: int) -> Step | None:
        if (uid, number) in self.job_steps:
            return self.job_steps[uid, number]
        return self.state.steps.of(uid).steps.get(number)

    def write_step(self, uid: int, step: Step) -> None:
        self.job_steps[uid, step.spec.number] = step
        if step.needed:
            self.needs.setdefault((uid, step.needed), set()).add(step.spec.number)

    def next_order(self, uid: int) -> int:
        """Return a new `Step.order`."""
        order = self.orders[uid] = 1 + (self.orders.get(uid) or self.state.steps.of(uid).order)
        return order

    def needed_by(self, uid: int, number: int) -> set[int]:
        """Return the steps whose tasks wait for a step. The result may include steps that no longer wait."""
        return self.state.steps.of(uid).needed_by.get(number, set()) | self.needs.get((uid, number), set())
