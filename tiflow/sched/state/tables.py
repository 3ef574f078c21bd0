"""The tables of the replicated state, their indexes, and queries. `tiflow.sched.state.commit` writes them.

Tables are dicts of frozen records, in order of insertion. This order is part of the state and preserved by snapshots,
so iteration is the same on every replica. Indexes are not in snapshots.
"""

from bisect import bisect_left, bisect_right, insort
from collections import Counter, deque
from collections.abc import Iterator
from itertools import chain, islice, takewhile
from typing import Any, Self, TypeAlias, TypeVar

from msgspec import Struct

from tiflow.sched.state.archived_jobs import ArchivedJobs
from tiflow.sched.state.commands import UnarchiveJob
from tiflow.sched.state.deferred import DeferredJobs, WithDeferred
from tiflow.sched.state.limit_index import LimitIndex
from tiflow.sched.state.model import (
    CHUNK_TASKS,
    JOB_TERMINAL,
    Bucket,
    Deleted,
    Ended,
    Executor,
    Failures,
    Group,
    History,
    Job,
    Placement,
    Project,
    Retry,
    group_spec,
)
from tiflow.sched.state.result_table import ResultTable
from tiflow.sched.state.schema import StateSchema
from tiflow.sched.state.shared_workers import SharedWorker
from tiflow.sched.state.sorted_rows import SortedRows
from tiflow.sched.state.step_table import StepTable
from tiflow.spec.model import NOTIFICATION, GroupSpec, Millis

GroupKey: TypeAlias = tuple[int, str]  #: job uid, group name
QueueKey: TypeAlias = tuple[int, str]  #: priority, project
QUEUE_CHANGES_MAX = 10_000
ChunkKey: TypeAlias = tuple[int, str, int]  #: job uid, group name, number of the chunk


class Usage(Struct):
    """The account of a project: what it uses of its quotas."""

    jobs: int = 0  #: jobs that have not ended
    waiting: int = 0  #: waiting tasks
    deferred: int = 0  #: the tasks in `waiting` that belong to deferred jobs
    running: int = 0  #: running tasks that are not blocked
    sharing: int = 0  #: the tasks in `running` that share the slot of another call
    #: follow-ups among `jobs`. They count for no quota, so that a dead receiver does not stop new runs
    follow_ups: int = 0
    stalled: int = 0  #: blocked tasks that wait for room for their values
    memory_bytes: int = 0  #: its records in the state, as `quota` counts them

    @property
    def slots(self) -> int:
        return self.running - self.sharing


class Summary(Struct):
    """An index of the jobs by state, so that lists, status and metrics need not look at every job."""

    uids: dict[str, list[int]] = {}  #: by state, ascending; no list is empty

    def newest(self, limit: int, state: str = "", before_uid: int = 0) -> list[int]:
        """Return the highest `limit` uids in descending order. `state` "" and `before_uid` 0 match all jobs."""
        lists = [self.uids.get(state, [])] if state else self.uids.values()
        tails = []
        for uids in lists:
            stop = bisect_left(uids, before_uid) if before_uid else len(uids)
            tails.append(uids[max(0, stop - limit) : stop])
        return sorted(chain(*tails), reverse=True)[:limit]

    def move(self, uid: int, old: str | None, new: str | None) -> None:
        """Change the state of a job. None means that the job is new, or is removed."""
        if old is not None:
            uids = self.uids[old]
            del uids[bisect_left(uids, uid)]
            if not uids:
                del self.uids[old]
        if new is not None:
            insort(self.uids.setdefault(new, []), uid)


class Tables(StateSchema):
    """The replicated state, for readers. `schema` declares its values and plain tables; the other tables are here."""

    def __init__(self) -> None:
        super().__init__()
        self.deferred = DeferredJobs()
        self.jobs: dict[str, Job] = WithDeferred(self.deferred.job_named)  #: by id, in order of last write
        self.groups: dict[GroupKey, Group] = WithDeferred(self.deferred.group)
        self.events = WithDeferred(self.deferred.events)
        self.placements: dict[int, Placement] = {}  #: by id
        self.ended: dict[ChunkKey, Ended] = {}
        self.retries: dict[GroupKey, dict[int, Retry]] = {}  #: by group, then by first index
        self.results = ResultTable()
        self.steps = StepTable()  #: the steps and signals of workflows
        self.archived_jobs = ArchivedJobs()  #: counts and ids of the jobs in the archive
        #: the parts received so far of a job that is returning from the archive
        self.unarchiving: tuple[UnarchiveJob, ...] = ()
        self._clear_indexes()

    # ---- queries

    def lineage(self, cluster_id: str) -> tuple[History, ...]:
        """Return the histories of the cluster. A cluster that was never restored has a single history."""
        return self.histories or (History(self.restored_from or cluster_id),)

    def job_of(self, uid: int) -> Job | None:
        """Return the job with this uid."""
        job_id = dict.get(self.job_ids, uid)  # the plain lookup is faster
        return self.deferred.job(uid) if job_id is None else self.jobs[job_id]

    def groups_of(self, job: Job) -> tuple[Group, ...]:
        """Return the groups of a job: first the groups of its spec in order, then the added groups."""
        return tuple([self.groups[job.uid, name] for name in self.group_names.get(job.uid, ())])  # a list is faster

    def placements_on(self, executor: str) -> Iterator[Placement]:
        """Yield the placements on the executor with this uid, oldest first."""
        return (self.placements[id] for id in self.on_executor.get(executor, ()))

    def placements_of(self, uid: int) -> Iterator[Placement]:
        """Yield the placements of the job with this uid, oldest first."""
        return (self.placements[id] for id in self.of_job.get(uid, ()))

    def tasks_per_executor(self, uid: int, group: str) -> dict[str, int]:
        """Return the number of tasks of a group per executor, by uid. O(placements of the job)."""
        found: dict[str, int] = {}
        for placement in self.placements_of(uid):
            if placement.group == group:
                found[placement.executor] = found.get(placement.executor, 0) + placement.left.bit_count()
        return found

    def retries_in(self, key: GroupKey, start: int, stop: int) -> Iterator[Retry]:
        """Yield the retries that include any of the tasks [start, stop) of a group with limits, in order."""
        indexes = self.retry_order.get(key, [])
        for position in range(max(0, bisect_right(indexes, start) - 1), bisect_left(indexes, stop)):
            retry = self.retries[key][indexes[position]]
            if retry.stop > start:
                yield retry

    def has_waiting(self) -> bool:
        """Whether any tasks wait that a plan might place."""
        return bool(self.waiting or self.limit_index.queued)

    def queued_groups(self, uid: int) -> list[str]:
        """Return the names of the groups of a job with tasks that a plan might place, including groups with
        limits."""
        names = list(self.waiting.get(uid, ()))
        if self.limit_index.queued:
            names += [name for name in self.group_names.get(uid, ()) if (uid, name) in self.limit_index.queued]
        return names

    def is_gang(self, key: GroupKey) -> bool:
        """Whether this group exists and is a gang."""
        group = self.groups.get(key)
        return group is not None and self.spec_of(group).gang

    def spec_of(self, group: Group) -> GroupSpec:
        """Return the spec of a group."""
        return group_spec(self.jobs[self.job_ids[group.uid]], group)

    def placed_spec(self, placement: Placement) -> GroupSpec:
        """Return the spec with which the tasks of a placement run. It may lack the items."""
        return placement.spec or self.spec_of(self.groups[placement.uid, placement.group])

    def project(self, name: str) -> Project:
        """Return a project, or a project with default settings if this name is unknown."""
        return self.projects.get(name) or Project(name)

    def usage_of(self, project: str) -> Usage:
        """Return the usage of a project, which the caller must not change."""
        return self.usage.get(project) or Usage()

    def tasks_due(self) -> Counter[str]:
        """Return the number of waiting tasks by project, without those that wait for the delay of their job."""
        due = Counter({name: usage.waiting - usage.deferred for name, usage in self.usage.items()})
        for job, jobs in self.deferred.due_counts(self.wall_ms):
            due[job.spec.project] += jobs * job.spec.groups[0].count
        return due

    def running(self, executor: str) -> int:
        """Return the number of tasks that are placed on the executor with this uid."""
        return self.tasks_running.get(executor, 0)

    def active(self, executor: str) -> int:
        """Return how many tasks on an executor have a slot or are waiting for one. Blocked tasks are not counted, and
        all calls of a shared worker count as one."""
        return self.running(executor) - self.tasks_blocked.get(executor, 0) - self.tasks_sharing.get(executor, 0)

    def excluded_ms(self, executor: Executor, now_ms: Millis) -> Millis:
        """Return how long the executor is still excluded from placement because it keeps failing; 0: it is not."""
        failures = self.failures.get(executor.name)
        return max(0, failures.excluded_until_ms - now_ms) if failures else 0

    def are_forgotten(self, failures: Failures) -> bool:
        """Whether the failures are too old to count."""
        return self.now_ms >= max(failures.at_ms, failures.excluded_until_ms) + self.bounds.failures_kept_ms

    def job_revision(self, job: Job) -> int:
        """Return the revision of the last change to the job or one of its groups."""
        return max(job.mod_revision, *(group.mod_revision for group in self.groups_of(job)), 0)

    def summaries(self, projects: tuple[str, ...]) -> list[Summary]:
        """Return the summaries that cover the jobs of these projects, or of all projects if `projects` is empty."""
        if not projects:
            return [self.summary]
        return [self.summary_of[name] for name in projects if name in self.summary_of]

    def job_counts(self, projects: tuple[str, ...] = ()) -> dict[str, int]:
        """Return the number of jobs in each state, including archived jobs, sorted by the name of the state.

        States without jobs are left out, and notifications are not counted. Archived jobs are not counted by project,
        so the states of ended jobs are missing if `projects` is given.
        """
        counts: Counter[str] = Counter()
        for summary in self.summaries(projects):
            counts.update({name: len(uids) for name, uids in summary.uids.items()})
        for project in self.notifications.keys() & (projects or self.notifications):
            counts.subtract({name: len(uids) for name, uids in self.notifications[project].uids.items()})
        counts.update(self.archived_jobs.counts)
        left_out = {NOTIFICATION, *JOB_TERMINAL} if projects else {NOTIFICATION}
        return {name: count for name, count in sorted(counts.items()) if count and name not in left_out}

    def copy_of(self, job: Job, from_row: int = 0) -> Self:
        """Return a state with only the records of one job, which other threads can read. Result rows before
        `from_row` may be missing. It has only the indexes that `sched.query.tasks` needs."""
        copy, uid = type(self)(), job.uid
        copy.format, copy.revision = self.format, job.mod_revision
        copy.jobs[job.id], copy.job_ids[uid] = job, job.id
        copy.group_names[uid] = self.group_names.get(uid, {}).copy()
        for name in copy.group_names[uid]:
            group = copy.groups[uid, name] = self.groups[uid, name]
            for chunk in range((group.count - 1) // CHUNK_TASKS + 1):
                if (ended := self.ended.get((uid, name, chunk))) is not None:
                    copy.ended[uid, name, chunk] = ended
            if (uid, name) in self.retries:
                copy.retries[uid, name] = self.retries[uid, name].copy()
        if uid in self.of_job:
            copy.of_job[uid] = self.of_job[uid].copy()
            copy.placements = {id: self.placements[id] for id in self.of_job[uid]}
        if uid in self.attempt_logs:
            copy.attempt_logs[uid] = self.attempt_logs[uid]
        copy.steps = self.steps.copy_of(uid)
        copy.results = self.results.copy_of(uid, copy.group_names[uid], from_row)
        return copy

    def changed_since(self, revision: int, limit: int) -> list[Job | Deleted]:
        """Return the jobs that were written or deleted after `revision`, in order of `mod_revision`.

        Args:
            revision: `mod_revision` of the last record that the caller has received.
            limit: Approximate number of records. Records of the same revision are always returned together.
        """
        changed: list[Job | Deleted] = [*_newer(self.jobs, revision, limit), *_newer(self.deleted, revision, limit)]
        if self.deferred:
            changed += _first_written(self.deferred.written_after(revision), limit)
        changed.sort(key=_mod_revision)
        stop = min(limit, len(changed))
        while 0 < stop < len(changed) and changed[stop].mod_revision == changed[stop - 1].mod_revision:
            stop += 1
        return changed[:stop]

    # ---- indexes

    def _clear_indexes(self) -> None:
        # no index contains empty collections or zeros
        self.job_ids: dict[int, str] = WithDeferred(self.deferred.job_id)  #: job id by uid, in any order
        self.job_states: dict[int, str] = {}  #: by uid, also of deferred jobs
        self.summary = Summary()
        self.summary_of: dict[str, Summary] = {}  #: by project; none is empty
        self.notifications: dict[str, Summary] = {}  #: the part of `summary_of` that job counts leave out
        self.memory_bytes = 0  #: the sum of `Usage.memory_bytes`
        self.in_need: dict[str, dict[int, None]] = {}  #: by project: uids of the workflows that wait for room
        self.attempt_log_chars = 0  #: size of the older steps of all jobs
        self.constrained: dict[GroupKey, None] = {}  #: groups that are preemptible, or need more than a free slot
        #: by job uid, in order of creation
        self.group_names: dict[int, dict[str, None]] = WithDeferred(self.deferred.group_names)
        self.unique: dict[str, dict[str, int]] = {}  #: by project and `JobSpec.unique`: uid of the unfinished job
        #: by lane and `keyed_buckets`: uids of the calls that wait for their first attempt; in any order
        self.fronts: dict[int, dict[tuple[Bucket, ...], dict[int, None]]] = {}
        self.lanes: dict[int, int] = {}  #: the lane of each of these calls
        #: the number of active jobs that call functions of an app, by the key of the app and by `Program.id`
        self.app_jobs: dict[str, dict[str, int]] = {}
        #: uids of the jobs with `follows_app`, by the key of their app and their version; in any order
        self.following: dict[tuple[str, str], dict[int, None]] = {}
        self.schedule_of: dict[int, str] = {}  #: name of the schedule, by uid of a run
        self.with_client: dict[int, None] = {}  #: uids of the jobs that have a `client_ttl_ms`, in any order
        self.finished: list[tuple[Millis, int]] = []  #: sorted (ended_at_ms, uid) of the ended jobs
        self.kept: list[tuple[Millis, int]] = []  #: sorted (kept_until_ms, uid) of the ended jobs with a `keep`
        self.names: dict[str, str] = {}  #: uid of the alive executor with this name
        self.dead: dict[str, None] = {}  #: uids of executors that are not alive, in order of their end
        self.on_executor: dict[str, dict[int, None]] = {}  #: placement ids by executor uid
        self.of_job: dict[int, dict[int, None]] = {}  #: placement ids by job uid
        self.tasks_running: dict[str, int] = {}  #: number of placed tasks by executor uid
        self.tasks_blocked: dict[str, int] = {}  #: number of these that are blocked
        self.tasks_sharing: dict[str, int] = {}  #: number of unblocked tasks that share the slot of another call
        self.workers: dict[str, dict[str, SharedWorker]] = {}  #: by executor uid and name
        #: by priority and `sharing_key`: the groups in `waiting` whose calls can join a shared worker
        self.joiners: dict[tuple[int, str], dict[GroupKey, None]] = {}
        self.joiner_keys: dict[GroupKey, tuple[int, str]] = {}  #: the reverse of `joiners`
        #: by executor uid and resource: need of a task → number of running, unblocked tasks with this need
        self.loads: dict[str, dict[str, dict[int, int]]] = {}
        self.orphans: set[int] = set()  #: uids of jobs that are not closed, although their parent is
        self.closing: dict[int, None] = {}  #: uids of closed jobs with running tasks
        #: by priority and project: sorted uids of the jobs with tasks that can be placed
        self.queues: dict[int, dict[str, list[int]]] = {}
        self.usage: dict[str, Usage] = {}  #: by project
        self.waiting: dict[int, dict[str, None]] = {}  #: by job uid: names of groups with tasks that can be placed
        #: the most recent jobs whose groups or retries were written, and their total number; differs between masters
        self.queue_changes: deque[tuple[QueueKey, int]] = deque(maxlen=QUEUE_CHANGES_MAX)
        self.queue_changes_total = 0
        self.alarms: list[Millis] = []  #: heap of the times after `now_ms` at which retries are due, rounded up
        self.alarm_set: set[Millis] = set()  #: the same times; never iterated, because the order of a set varies
        self.deadlines = SortedRows(2)  #: (at_ms, job uid)
        self.backfills: set[str] = set()  #: names of the schedules whose backfill has times left
        self.fires: list[tuple[Millis, str]] = []  #: sorted (next_at_ms, name) of the schedules that wait for a time
        self.due: dict[GroupKey, list[tuple[Millis, int]]] = {}  #: heaps of (due_at_ms, index); some are stale
        self.lost: dict[GroupKey, dict[int, None]] = {}  #: indexes of the retries with `has_own_rules`
        self.limit_index = LimitIndex()
        #: sorted indexes of the retries of the groups with limits, whose tasks are placed in any order
        self.retry_order: dict[GroupKey, list[int]] = {}


_Changed = TypeVar("_Changed", Job, Deleted)


def _newer(table: "dict[Any, _Changed]", revision: int, limit: int) -> "list[_Changed]":
    """Return the `limit` oldest records after `revision`, and others with the same revision as the last of them."""
    newer = takewhile(lambda record: record.mod_revision > revision, reversed(table.values()))
    records = list(islice(newer, limit + 1))[::-1]
    if len(records) > limit:  # after an outage: copying is much faster than a loop
        records = list(table.values())
    start = bisect_right(records, revision, key=_mod_revision)
    first = records[start : start + limit]
    if not first:
        return []
    return records[start : bisect_right(records, first[-1].mod_revision, key=_mod_revision)]


def _first_written(jobs: Iterator[Job], limit: int) -> list[Job]:
    """Return the first `limit` jobs, and others with the same revision as the last of them."""
    first = list(islice(jobs, limit))
    return first + list(takewhile(lambda job: job.mod_revision == first[-1].mod_revision, jobs))


def _mod_revision(record: Job | Deleted) -> int:
    return record.mod_revision
