"""The records of the replicated state: jobs, groups of tasks, placements, executors.

Records are frozen values: they are compared by content and replaced, never edited. The `mod_revision` of a record
is the revision of the command that wrote it last, as in etcd, so "what changed since revision r" is a filter.

A million tasks are not a million objects. A `Group` (a task array) has a cursor: tasks at and after it were never
placed. `Ended` rows hold bit sets of ended tasks, 4,096 tasks each; `Retry` rows hold ranges of tasks that wait to
be placed again; `Placement` rows hold ranges of tasks that are placed on an executor, whether they have started or
not. Cost depends on the number of live tasks, not on the total.

Bit sets are ints: bit i is the i-th task of the record's range.
"""

from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import TypeAlias

from msgspec import field

from tiflow.sched.state import bitsets
from tiflow.sched.state.events import JobEvent, RunOutcome
from tiflow.spec import names
from tiflow.spec.deployed.apps import AppVersion, deployed_work
from tiflow.spec.limits import LimitSpec, Rate
from tiflow.spec.model import NOTIFICATION, GroupSpec, JobSpec, Millis
from tiflow.spec.record import Record
from tiflow.spec.steps import Crash, Need, Renewal

ENTRY_BYTES_MAX = 8 << 20
SUSPECT_LOSSES = 2  #: losses after which a task is a suspect, and avoids other suspects (see `plan.lost_tasks`)
APART_MS = 10_000  #: how long a lost task waits for an executor other than those that it was lost on
SLOTS_MAX = 10_000  #: per executor
LABELS_MAX = 64  #: per executor
ADDRESS_CHARS_MAX = 300
CHUNK_TASKS = 4_096  #: tasks per `Ended` row
WEIGHT_MAX = 1_000
SCHEDULE_NAME_CHARS_MAX = 100  #: shorter than an id, because the ids of its runs are longer
SCHEDULE_SPEC_BYTES_MAX = 256 << 10
ItemsRead: TypeAlias = dict[str, tuple[int, tuple[bytes, ...]]]  #: by group: number of tasks, `GroupSpec.items`
#: What is acknowledged: the kind, the key and the state of a problem. ("project", NAME, "") covers all jobs and
#: schedules of a project. With an empty name, "project" covers all projects, and "executor" covers all executors.
Subject: TypeAlias = tuple[str, str, str]
Bucket: TypeAlias = tuple[str, str]  #: one counter of a limit: the id of the limit, and a key or ""


class JobState(StrEnum):
    WAITING = "waiting"  #: no task has been placed yet
    RUNNING = "running"
    PAUSING = "pausing"  #: no more tasks are placed; some are still running
    PAUSED = "paused"  #: no task is running
    CANCELING = "canceling"  #: canceled, or failed early; some tasks are still running
    CANCELED = "canceled"
    SUCCEEDED = "succeeded"  #: all tasks succeeded, or were skipped; for a framework job: its job master succeeded
    FAILED = "failed"  #: all tasks ended and at least one failed, or the job exceeded one of its limits


class TaskState(StrEnum):
    WAITING = "waiting"  #: for its first attempt or for a retry
    PLACED = "placed"  #: assigned to an executor, which has not reported that it started
    RUNNING = "running"  #: the executor has reported that it started
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELED = "canceled"
    SKIPPED = "skipped"  #: the groups before it did not end as required, or a step that it needs has failed


#: The `start_at_ms` of a run that waits until the run that it replaces has ended. It is later than any real time.
AFTER_REPLACED_RUN: Millis = 1 << 48

#: Allowed state changes of a job by one command. Tests check them for each command; docs/concepts/jobs.md draws them.
JOB_TRANSITIONS: dict[JobState, frozenset[JobState]] = {
    JobState.WAITING: frozenset(
        {JobState.RUNNING, JobState.PAUSED, JobState.CANCELED, JobState.SUCCEEDED, JobState.FAILED}
    ),
    JobState.RUNNING: frozenset(
        {
            JobState.PAUSING,
            JobState.PAUSED,
            JobState.CANCELING,
            JobState.CANCELED,
            JobState.SUCCEEDED,
            JobState.FAILED,
        }
    ),
    JobState.PAUSING: frozenset(
        {JobState.PAUSED, JobState.RUNNING, JobState.CANCELING, JobState.SUCCEEDED, JobState.FAILED}
    ),
    JobState.PAUSED: frozenset(
        {
            JobState.WAITING,
            JobState.RUNNING,
            JobState.CANCELING,
            JobState.CANCELED,
            JobState.SUCCEEDED,
            JobState.FAILED,
        }
    ),
    JobState.CANCELING: frozenset({JobState.CANCELED, JobState.SUCCEEDED, JobState.FAILED}),
    # a job that has ended changes only when a user retries it
    JobState.CANCELED: frozenset({JobState.WAITING, JobState.RUNNING}),
    JobState.SUCCEEDED: frozenset({JobState.WAITING, JobState.RUNNING}),
    JobState.FAILED: frozenset({JobState.WAITING, JobState.RUNNING}),
}
#: Allowed state changes of a task.
TASK_TRANSITIONS: dict[TaskState, frozenset[TaskState]] = {
    TaskState.WAITING: frozenset({TaskState.PLACED, TaskState.CANCELED, TaskState.SKIPPED}),
    TaskState.PLACED: frozenset(
        {TaskState.RUNNING, TaskState.WAITING, TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED}
    ),
    TaskState.RUNNING: frozenset({TaskState.WAITING, TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED}),
    TaskState.SUCCEEDED: frozenset({TaskState.WAITING}),  # its result was lost with its executor
    TaskState.FAILED: frozenset({TaskState.WAITING}),  # its job is retried
    TaskState.CANCELED: frozenset({TaskState.WAITING}),
    TaskState.SKIPPED: frozenset({TaskState.WAITING}),
}
JOB_TERMINAL = frozenset({JobState.CANCELED, JobState.SUCCEEDED, JobState.FAILED})


class FollowUp(Record, frozen=True):
    """A reference to the job that `on_failure` or `on_success` has started."""

    cause: str  #: see `Cause.state`; "" once the job was retried, so that its next end starts another follow-up
    id: str = ""
    uid: int = 0
    refusal: str = ""  #: why no job was started


class Job(Record, frozen=True):
    """A submitted job. Its state and counters are computed from its groups (`job_state`, `progress`).

    Times are the leader's wall clock, for display; durations are measured in log time (`State.now_ms`).
    """

    id: str
    uid: int  #: revision of its SubmitJob; a follow-up gets a revision of its own
    spec: JobSpec
    token: str  #: generated by the client; submitting again with the same token returns the same job
    submitted_at_ms: Millis
    started_at_ms: Millis = 0  #: time of the first placement; 0: none yet
    ended_at_ms: Millis = 0  #: 0: has not ended
    cancel_requested: bool = False
    result_rows: int = 0  #: rows (uid, 0) … (uid, result_rows - 1) of State.results exist
    mod_revision: int = 0
    paused: bool = False  #: whether no tasks are placed; always False when the job has ended
    failure: str = ""  #: why the job failed before all its tasks had ended; "": it did not
    deadline_at_ms: Millis = 0  #: log time at which the job fails; 0: never, or it has ended
    queue_deadline_at_ms: Millis = 0  #: log time at which it fails if no task was placed; 0: never, or one was
    sealed: bool = False  #: whether an open job accepts no more groups
    added: int = 0  #: how often a group was added to an open job, or calls were appended to a group
    added_bytes: int = 0  #: size of the specs of the added groups, without dropped ones
    dropped: int = 0  #: number of tasks in dropped groups, which had ended
    dropped_failed: int = 0  #: number of these that failed
    dropped_canceled: int = 0  #: number of these that were canceled
    done: bool = False  #: whether the job master of a framework job has succeeded; workers that still run are stopped
    asked_attempt: int = 0  #: the attempt of the job master that `settled` refers to
    settled: int = 0  #: requests of the job master with a lower number were answered; repeats of them are ignored
    retry_token: str = ""  #: token of the newest RetryTasks or UpgradeJob
    failed_before: int = 0  #: failed tasks that the newest RetryTasks did not retry; not counted for `max_failures`
    spec_bytes: int = 0  #: size of `spec` as measured by the leader; likewise in other records
    #: uid of the job with whose checkpoints this one starts; 0: none
    from_uid: int = 0
    #: placements of the job master with a lower id were made before the newest UpdateJob, or before `cancel_order`
    outdated_below: int = 0
    #: Highest attempt number of any removed worker. New workers start above it, so that a worker name never reuses an
    #: attempt number, because attempt numbers fence messages and checkpoints.
    removed_attempt: int = 0
    unarchived: bool = False  #: whether the archive has an older version
    expired: bool = False  #: whether this is the copy from the metadata database, which has no results and no steps
    restore_note: str = ""  #: why the restore from the metadata database has paused the job; "": it has not
    uncompared: tuple[str, ...] = ()  #: the first classes in `StepSpec.uncompared` of its steps
    unreceived: tuple[tuple[str, int], ...] = ()  #: names and numbers of the signals that were left at its last end
    follow_up: FollowUp | None = None  #: the newest one
    #: for a child job: the uid of its workflow, and the number of its step there
    parent: tuple[int, int] | None = None
    key: str = ""  #: identifies the job to other systems, also after a restore; see `tiflow.spec.keys`
    failures_reported: int = 0  #: how often `on_failure` was due, which is a part of the key of that follow-up
    start_at_ms: Millis = 0  #: wall clock; the end of its delay. 0: it had none
    version: str = ""  #: for a call by name: the version of the app in the newest placement or repair
    renewals: tuple[Renewal, ...] = ()  #: for a workflow: the steps to which its retries have given new keys
    #: For a workflow that was canceled without force: the first `Step.order` after the cancellation. The job is not
    #: closed until its function has cleaned up, or its grace period has ended at `deadline_at_ms`.
    cancel_order: int = 0
    #: revision at which a task or the whole job has last failed; see `Acknowledgement`. A notification keeps the
    #: revision of its first failed attempt until it is retried, so that one acknowledgement covers all its attempts
    failed_revision: int = 0

    @property
    def follows_app(self) -> bool:
        """Whether this is a call by name whose next attempt uses the current version of its app. A workflow keeps the
        version in which it has started, and a child keeps the version of its parent."""
        if self.ended_at_ms or self.closed or deployed_work(self.spec) is None:
            return False
        return not (self.spec.durable and (self.started_at_ms or self.parent))

    @property
    def kept_until_ms(self) -> Millis:
        """When the job expires by its own `keep`; 0 if the job has no `keep` or has not ended."""
        if self.spec.keep_ms is None or not self.ended_at_ms:
            return 0
        return self.ended_at_ms + self.spec.keep_ms

    @property
    def takes_groups(self) -> bool:
        return self.spec.open and not self.sealed and not self.closed

    @property
    def closed(self) -> bool:
        """Whether no further tasks are placed: the job was canceled, has failed, or is done."""
        return self.cancel_requested or bool(self.failure) or self.done


class Group(Record, frozen=True):
    """The progress of a group of tasks.

    Invariants: 0 <= cursor <= count. Tasks at and after `cursor` were never placed. Of the tasks before it, `running`
    are in placements, `succeeded` and `failed` have ended, and the others are in `Retry` rows or were canceled.
    The cursor of a skipped group is 0.
    """

    uid: int  #: uid of the job
    name: str
    position: int  #: index of its spec in `job.spec.groups`, unless `spec` is set
    count: int  #: number of tasks
    cursor: int = 0
    running: int = 0  #: tasks in placements, whether they have started or not
    succeeded: int = 0
    failed: int = 0
    closed: bool = False  #: whether the job is closed (`Job.closed`): tasks that wait are canceled
    mod_revision: int = 0
    held: bool = False  #: whether the group waits for groups named in `after`; none of its tasks is placed
    was_skipped: bool = False  #: whether no task runs, because a group named in `after` did not end as required
    cpu_us: int = 0  #: CPU time of all ended attempts
    memory_bytes: int = 0  #: highest resident memory of an ended attempt
    spec: GroupSpec | None = None  #: set if the group was added to an open job
    revoked: int = 0  #: tasks that were canceled individually (CancelTasks), before or after the cursor
    blocked: int = 0  #: running tasks that wait for other jobs, see Placement
    attempts: int = 0  #: highest attempt number of a task that was placed
    spec_bytes: int = 0  #: size of `spec`
    #: in a workflow: the step of each task. The cursor is at the end; a task that needs a step has no `Retry`
    steps: tuple[int, ...] = ()
    awaits: int = 0  #: the step for which the job master of a workflow is held, or ANY
    need: Need | None = None  #: with `awaits`: the job master also continues when its project has this room
    crash: Crash | None = None  #: the last step during which the job master of a workflow has died
    #: the buckets that the job master of a workflow acquired with its first placement, and holds until the job ends
    holds: tuple[Bucket, ...] = ()
    #: the CONTINUE step with which the next round of a workflow begins, once none of its tasks is running
    continues: int = 0
    skipped_steps: int = 0  #: the `revoked` tasks that count as skipped, because a step that they need has failed

    @property
    def waiting(self) -> int:
        """Number of tasks that wait for their first attempt, for a retry, or for other groups."""
        if self.closed or self.was_skipped:
            return 0
        return self.count - self.succeeded - self.failed - self.running - self.revoked

    @property
    def queued(self) -> int:
        """Like `waiting`, but without the job master of a suspended workflow, which needs no resources."""
        return 0 if self.awaits else self.waiting

    @property
    def canceled(self) -> int:
        if self.closed and not self.was_skipped:
            return self.count - self.succeeded - self.failed - self.running - self.skipped_steps
        return self.revoked - self.skipped_steps

    @property
    def skipped(self) -> int:
        return self.count - self.revoked if self.was_skipped else self.skipped_steps

    @property
    def fresh(self) -> int:
        """Number of tasks after the cursor, which were never placed; revoked ones are included."""
        return 0 if self.closed or self.was_skipped else self.count - self.cursor

    @property
    def ended(self) -> bool:
        """Whether all tasks have ended. An empty group has ended as soon as it is not held."""
        return not (self.held or self.running or self.waiting)


class Ended(Record, frozen=True):
    """The ended tasks among [n * CHUNK_TASKS, (n + 1) * CHUNK_TASKS) of a group, by outcome. The first three
    bit sets are disjoint."""

    succeeded: int = 0
    failed: int = 0
    revoked: int = 0
    skipped: int = 0  #: a subset of `revoked`; see `Group.skipped_steps`


class Placement(Record, frozen=True):
    """Tasks [start, stop) of a group that are placed on an executor, all with the same attempt number. The row is
    deleted when the last of them has ended.

    Invariants: `started` is a subset of `left`, and `left` is not empty.
    """

    id: int  #: also the fencing token of its tasks, see `tiflow.spec.keys`
    uid: int  #: uid of the job
    job_id: str
    group: str
    start: int
    stop: int
    attempt: int
    executor: str  #: uid of the executor
    incarnation: int
    left: int  #: bit set of the tasks that have not ended; bit i is task start + i
    started: int = 0  #: bit set of the tasks that the executor has started
    failures: int = 0  #: number of earlier attempts that failed; the same for all tasks of the placement
    lost_on: tuple[str, ...] = ()  #: see Retry; the same for all tasks of the placement
    placed_at_ms: Millis = 0
    revoked: int = 0  #: bit set, a subset of `left`: tasks that are being canceled (CancelTasks)
    blocked: int = 0  #: bit set, a subset of `left`: tasks that wait for other jobs and hold no slot (BlockTasks)
    stalled: bool = False  #: whether the blocked tasks wait for room for their values instead
    buckets: tuple[Bucket, ...] = ()  #: what each of its tasks has acquired from limits
    #: the spec with which the tasks were placed, without items, if the job has moved to another version since then
    spec: GroupSpec | None = None
    #: name of the process that the tasks share with other calls, see `shared_workers`; "": each task has a slot
    worker: str = ""
    is_alone: bool = False  #: see Retry
    preempted: int = 0  #: bit set, a subset of `left`: tasks that are being stopped for others (PreemptTasks)
    preempted_for: str = ""  #: the reason for the history of these tasks

    def has(self, index: int) -> bool:
        """Whether the task with this index belongs to the placement, and has not ended."""
        return self.start <= index < self.stop and bitsets.has_bit(self.left, index - self.start)

    @property
    def suspect(self) -> bool:
        """See `Retry.suspect`."""
        return len(self.lost_on) >= SUSPECT_LOSSES


class Retry(Record, frozen=True):
    """Tasks [index, stop) of a group that wait to be placed again. Tasks that wait for a limit also get such a row
    for their first attempt, when the cursor moves past them."""

    index: int
    attempt: int  #: number of the next attempt
    due_at_ms: Millis  #: log time at which they may be placed
    failures: int = 0  #: number of earlier attempts that failed
    #: uid of the executor of each attempt that was lost, or that failed through the executor's fault
    lost_on: tuple[str, ...] = ()
    stop: int = 0
    #: whether these calls no longer share a process, because they may have crashed or blocked one
    is_alone: bool = False

    @property
    def has_own_rules(self) -> bool:
        """Whether these tasks may be placed differently from the others of their group."""
        return bool(self.lost_on) or self.is_alone

    @property
    def suspect(self) -> bool:
        """Whether these tasks may be the cause of their executors' crashes."""
        return len(self.lost_on) >= SUSPECT_LOSSES

    def apart(self, now_ms: Millis) -> bool:
        """Whether these tasks avoid the executors that they were lost on, and suspects avoid each other."""
        return bool(self.lost_on) and now_ms < self.due_at_ms + APART_MS


class Project(Record, frozen=True):
    """Jobs that share quotas and a weight. A quota of 0 means unlimited."""

    name: str
    slots_max: int = 0  #: tasks that run at the same time; others wait
    tasks_max: int = 0  #: waiting tasks, including the tasks of a new job; a submission beyond this quota is rejected
    jobs_max: int = 0  #: jobs that have not ended; a submission beyond it is rejected
    weight: int = 1  #: share of the slots, relative to other projects
    mod_revision: int = 0
    data_bytes_max: int = 0  #: needed blobs without copies, and files of checkpoints; 0: `data.quota` of the masters
    memory_bytes_max: int = 0  #: its records in the state; 0: see `quota.memory_quota`


class Limit(Record, frozen=True):
    """A limit of a project. `apply.limits` explains where its values come from."""

    id: str  #: PROJECT:NAME
    declared: LimitSpec  #: as declared by its apps, or else by the newest job that uses it
    apps: tuple[str, ...] = ()  #: the apps that declare it
    set_concurrency: int | None = None  #: overrides the declared value; 0 means unlimited
    set_rate: Rate | None = None  #: overrides the declared value; NO_RATE means unlimited
    paused: bool = False  #: whether no attempts start
    used_at_ms: Millis = 0  #: approximate log time of the newest group that uses it
    #: whether a key has ever come from an argument that users must not see. Keys outlive their calls, so this is
    #: never reset
    hides_keys: bool = False
    #: the parameters from which keys have come; some of these names may require masking the keys
    key_names: tuple[str, ...] = ()

    @property
    def project(self) -> str:
        return self.id.partition(":")[0]

    @property
    def name(self) -> str:
        return self.id.partition(":")[2]

    @property
    def concurrency(self) -> int:
        """The concurrency that applies; 0 means unlimited."""
        return self.declared.concurrency if self.set_concurrency is None else self.set_concurrency

    @property
    def rate(self) -> Rate | None:
        """The rate that applies; None means unlimited."""
        if self.set_rate is None:
            return self.declared.rate
        return self.set_rate if self.set_rate.count else None

    @property
    def is_set(self) -> bool:
        """Whether a user has overridden or paused it."""
        return self.paused or self.set_concurrency is not None or self.set_rate is not None


class Starts(Record, frozen=True):
    """The recent starts in a bucket of a limit that has a rate; see `grants`."""

    bucket: Bucket
    times_ms: tuple[Millis, ...]  #: ascending, not empty; log time without `State.skipped_ms`


class ArchivedJob(Record, frozen=True):
    """A short description of a job in the archive."""

    id: str
    uid: int
    state: str  #: "": unknown, because the archive has lost the job
    submitted_at_ms: Millis = 0
    ended_at_ms: Millis = 0
    expired: bool = False  #: whether the job has left the masters; the metadata database may still have it
    is_notification: bool = False

    @property
    def counted_as(self) -> str:
        """See `ArchivedJobs.counts`."""
        return NOTIFICATION if self.is_notification else self.state


class Backfill(Record, frozen=True):
    """Starts the runs for past times of a schedule, oldest first. It stays as a report until the next backfill.

    Each period in `pending` begins at a scheduled time. The command that starts the run for the earliest time also
    moves the start of that period to the following time, so no time runs twice, even if the leader changes.
    """

    uid: int  #: revision of its StartBackfill
    token: str
    pending: tuple[tuple[Millis, Millis], ...]  #: sorted periods [start, stop) whose times still need their run
    until_ms: Millis  #: end of the requested times; later ones are regular times that were postponed
    total: int  #: number of its times
    concurrency: int
    skips_succeeded: bool  #: whether a time is skipped if a run for it has succeeded since the request
    started: int = 0
    is_stopped: bool = False
    error: str = ""  #: why the next run could not start, or why a deploy has stopped the backfill
    retry_at_ms: Millis = 0  #: log time of the next try after an error
    #: How many periods at the end of `pending` are regular times that had to wait. Each of these periods gets exactly
    #: one run, even if the backfill is stopped or the cron line changes.
    postponed: int = 0


class Schedule(Record, frozen=True):
    """A job that is started periodically. Its times are wall clock times that the leader computed: the state machine
    does not interpret cron lines or time zones."""

    name: str
    uid: int  #: revision of its PutSchedule
    spec: JobSpec  #: spec of its runs, except the id
    cron: str
    timezone: str
    token: str  #: generated by the client; the same token returns the same schedule
    overlap: str  #: what to do if the last run has not ended: skip (the new one), allow, replace (cancel the old one)
    missed: str  #: for times at which there was no leader: skip, run-once (one run for all of them)
    next_at_ms: Millis  #: time of the next run; 0: none
    created_at_ms: Millis
    paused: bool = False
    last_at_ms: Millis = 0  #: time of the last run that was due; 0: none yet
    outcome: RunOutcome | None = None  #: what happened at that time
    runs: tuple[int, ...] = ()  #: uids of the newest runs, oldest first; some may be deleted
    mod_revision: int = 0
    spec_bytes: int = 0
    #: sorted periods [start, stop) whose times have been handled. The times between them were missed, and can still
    #: run if the clock is set back to them.
    handled_ms: tuple[tuple[Millis, Millis], ...] = ((0, 0),)
    archived_runs: tuple[ArchivedJob, ...] = ()  #: the entries of `runs` that were archived
    follow_up: FollowUp | None = None  #: the newest one for a run that could not start
    app: str = ""  #: key of the app that declares it; only a deploy of that app can change or delete it
    backfill: Backfill | None = None
    #: Sorted periods (start, stop, state) that record whether the last run for each time "succeeded" or "failed". The
    #: history outlives the runs. If there are too many periods, the oldest are merged into one with the state
    #: "unknown".
    history: tuple[tuple[Millis, Millis, str], ...] = ()
    outcome_revision: int = 0  #: revision at which `outcome` was decided
    #: When `cron` or `timezone` was last changed, or when a deleted schedule was created again; 0: never. For earlier
    #: times of the present `cron`, `history` does not tell whether their work was done.
    cron_since_ms: Millis = 0

    @property
    def note(self) -> str:
        """The outcome of the last time as a sentence; "" if no run was due yet."""
        return self.outcome.message if self.outcome else ""

    @property
    def is_blocked(self) -> bool:
        """Whether the schedule is active, but could not start its last run."""
        return not self.paused and self.outcome is not None and self.outcome.is_blocked

    @property
    def problem(self) -> str:
        """Why the schedule or its backfill cannot start runs; "" if nothing needs attention."""
        if self.is_blocked:
            return self.note
        if self.backfill and self.backfill.pending and self.backfill.error:
            return f"backfill: {self.backfill.error}"
        return ""


class DeletedSchedule(Record, frozen=True):
    """A note that a schedule has existed. A new schedule with this name cannot tell which earlier times have run."""

    name: str
    paused: bool


class Release(Record, frozen=True):
    """A version of an app, and the last deploy or rollback that made it current."""

    version: AppVersion
    revision: int  #: revision of that DeployApp
    at_ms: Millis  #: wall clock of the leader
    token: str
    by: str = ""
    spec_bytes: int = 0  #: size of `version`


class App(Record, frozen=True):
    """A deployed app; see `tiflow.spec.deployed.apps`."""

    name: str  #: its key
    releases: tuple[Release, ...]  #: the current one first, then the newest; each version is listed once
    mod_revision: int = 0

    @property
    def project(self) -> str:
        return names.project_in(self.name)

    @property
    def current(self) -> Release:
        return self.releases[0]

    def version(self, id: str) -> AppVersion | None:
        """Return the version with this id, if it is still kept."""
        return next((release.version for release in self.releases if release.version.id == id), None)


class Deleted(Record, frozen=True):
    """A note that a job was deleted, for copies of the jobs outside the state."""

    job_id: str
    uid: int
    mod_revision: int = 0


class Executor(Record, frozen=True):
    """A process that runs tasks. Each registration is a new incarnation."""

    uid: str  #: generated once, and kept in the data directory of the executor
    name: str
    address: str  #: host:port of its gRPC server (results, logs)
    slots: int
    incarnation: int  #: revision of its RegisterExecutor
    labels: dict[str, str] = field(default_factory=dict)
    version: str = ""
    registered_at_ms: Millis = 0
    alive: bool = True  #: whether its lease is valid and it has not shut down; a new registration sets it again
    ended_at_ms: Millis = 0  #: when `alive` became False
    mod_revision: int = 0
    boot_id: str = ""  #: generated by the process when it starts
    #: resources that its running tasks may use together; cpu and memory are unlimited if missing
    capacity: dict[str, int] = field(default_factory=dict)
    location: str = ""  #: see `RegisterExecutor`
    key_id: str = ""  #: see `RegisterExecutor`


class AccessToken(Record, frozen=True):
    """A token of a person or a program, without its secret. Times are wall clock; 0 means never."""

    id: str
    digest: bytes  #: SHA-256 of the secret
    name: str
    role: str
    projects: tuple[str, ...] = ()  #: (): all
    by: str = ""
    created_at_ms: Millis = 0
    expires_at_ms: Millis = 0
    revoked_at_ms: Millis = 0
    used_by: bytes = b""  #: digest of the key of the executor that has joined with it
    is_in_file: bool = False  #: whether a master reads it from a file, and accepts it unless it is revoked
    #: whether it was deleted with its only project. It stays for a while as a revoked token, so that its streams end
    is_deleted: bool = False
    authority: str = ""  #: fingerprint of the CA, with which the text of the token ends; "": none, or unknown
    master: str = ""  #: address of the master that uses this token as its own administrator token


class Secret(Record, frozen=True):
    """A secret of jobs. Its key is not a part of the state."""

    name: str  #: PROJECT/NAME
    key_id: str
    sealed: bytes  #: the nonce, and the value in AES-256-GCM
    by: str = ""
    changed_at_ms: Millis = 0


class JoinedExecutor(Record, frozen=True):
    """An executor that has joined without a token."""

    name: str
    host: str  #: the host from which it connected
    key_digest: bytes  #: SHA-256 of its public key


class OpenJoin(Record, frozen=True):
    """The time in which a new cluster can be joined without a token.

    The period ends as soon as either clock reaches its limit. Both clocks are needed, because only the wall clock
    runs while all masters are down, and only log time cannot be set back. Once `closed` is set, no command clears it.
    """

    until_ms: Millis = 0  #: wall clock; 0: joining was closed before it had opened
    log_until_ms: Millis = 0  #: log time
    closed: str = ""  #: why joining was closed; "": it was not
    masters: tuple[str, ...] = ()  #: addresses of the masters that have joined without a token
    executors: tuple[JoinedExecutor, ...] = ()

    def has_expired(self, wall_ms: Millis, log_ms: Millis) -> bool:
        return wall_ms >= self.until_ms or log_ms >= self.log_until_ms


class Access(Record, frozen=True):
    """What the masters need to authenticate callers, and the secrets of jobs."""

    tokens: tuple[AccessToken, ...] = ()
    #: by name: certificates issued up to this time are refused. A key NAME/ID means that token ID cannot join as NAME
    revoked_names: dict[str, Millis] = {}
    revoked_revision: int = 0  #: revision of the last command that revoked any rights
    secrets: dict[str, Secret] = {}  #: by name
    open_join: OpenJoin | None = None  #: None: joining without a token was never opened or closed
    #: when each project was last deleted, by the wall clock. Older certificates that name the project are refused
    deleted_projects: dict[str, Millis] = {}
    #: deleted projects that may still have ended jobs. Their names cannot be used until these jobs are deleted, too
    deleting_projects: tuple[str, ...] = ()
    retired_keys: tuple[str, ...] = ()  #: ids of keys that no secret may use again; each master deletes them

    def token(self, id: str) -> AccessToken | None:
        return next((one for one in self.tokens if one.id == id), None)


NO_ACCESS = Access()


class Failures(Record, frozen=True):
    """Recent failures of the executors with this name, across uids and incarnations."""

    name: str
    count: int = 0
    reason: str = ""  #: reason of the newest failure
    at_ms: Millis = 0  #: log time of the newest failure
    excluded_until_ms: Millis = 0  #: log time; no tasks before, unless no other executor can take them; 0: none
    jobs: tuple[int, ...] = ()  #: uids of jobs whose tasks could not start there since a task last succeeded there


class Drain(Record, frozen=True):
    """Executors with this name get no new tasks, whatever their uid and incarnation, until UndrainExecutor."""

    name: str
    since_ms: Millis  #: wall clock, for display
    deadline_at_ms: Millis = 0  #: log time at which tasks that still run there are moved to other executors; 0: never
    mod_revision: int = 0


class Acknowledgement(Record, frozen=True):
    """Records that a user has seen the failures of a subject up to a revision. It uses revisions because clocks can
    go back, whereas a later failure always has a higher revision. The state machine only stores these rows; see
    `master.views.problems`."""

    subject: Subject
    revision: int
    by: str
    at_ms: Millis  #: wall clock, for display


class Hold(Record, frozen=True):
    """A period in which executors keep their tasks without a leader, and their leases do not expire."""

    revision: int  #: revision at which it began or was last extended
    left_ms: Millis  #: time for which a new leader must not expire any lease
    masters: tuple[str, ...] = ()  #: further addresses at which executors look for masters


class ResultRow(Record, frozen=True):
    """The outcome of tasks [start, stop) of a group. The rows of a job are numbered in order of arrival, so the
    position of a reader is one number."""

    group: str
    start: int
    stop: int
    attempt: int
    executor: str  #: uid of the executor
    incarnation: int
    outcome: str  #: succeeded or failed
    results: bytes = b""  #: see commands.TaskEvent.results
    error: str = ""
    ended_at_ms: Millis = 0
    rerun: bytes = b""  #: bit set, little endian, of the tasks that run again because their result was lost
    cpu_us: int = 0  #: CPU time of the whole range
    memory_bytes: int = 0  #: highest resident memory of a task
    exception: bytes = b""  #: see commands.TaskEvent.exception

    @property
    def rerun_bits(self) -> int:
        return bitsets.from_bytes(self.rerun)


class PackedRows(Record, frozen=True):
    """A block of result rows, see `tiflow.sched.state.result_table`."""

    uid: int  #: uid of the job
    block: int
    count: int  #: number of rows
    groups: tuple[str, ...]
    data: bytes  #: msgpack of the rows
    failed: int = 0  #: number of failed rows. If it is 0, any failed rows in `data` count as deleted
    failed_groups: tuple[str, ...] = ()  #: the entries of `groups` that have only failed rows in this block
    size_bytes: int = 0  #: see `result_table.size_of`
    failed_bytes: int = 0  #: the same for the failed rows


class Progress(Record, frozen=True):
    """Number of tasks of a job by state. `total` is the sum of the others."""

    total: int = 0
    waiting: int = 0
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    canceled: int = 0
    skipped: int = 0


def progress(groups: Iterable[Group]) -> Progress:
    """Return the sums over `groups`, which belong to the same job."""
    total = waiting = running = succeeded = failed = canceled = skipped = 0
    for group in groups:
        total += group.count
        waiting += group.waiting
        running += group.running
        succeeded += group.succeeded
        failed += group.failed
        canceled += group.canceled
        skipped += group.skipped
    return Progress(total, waiting, running, succeeded, failed, canceled, skipped)


def job_state(job: Job, groups: Iterable[Group]) -> JobState:
    """Return the state of a job, which follows from the progress of its groups.

    Args:
        job: The submission.
        groups: All of its groups.
    """
    if job.cancel_order and not job.closed:
        return JobState.CANCELING
    if job.takes_groups and not job.paused:  # as below, but without reading up to a thousand groups of a pool
        return _running_or_created(job, groups)
    groups = tuple(groups)
    sums = progress(groups)
    if job.done:
        return JobState.RUNNING if sums.running else JobState.SUCCEEDED
    whole = job.sealed or not job.spec.open
    if whole and not job.dropped_failed and sums.succeeded == sums.total:
        return JobState.SUCCEEDED
    if job.closed and sums.running:
        return JobState.CANCELING
    if job.closed:
        return JobState.FAILED if job.failure else JobState.CANCELED
    if sums.waiting or sums.running or not whole:
        if job.paused:
            return JobState.PAUSING if sums.running else JobState.PAUSED
        return _running_or_created(job, groups)
    return JobState.FAILED if sums.failed or job.dropped_failed else JobState.SUCCEEDED


def _running_or_created(job: Job, groups: Iterable[Group]) -> JobState:
    if job.dropped or any(group.cursor for group in groups):
        return JobState.RUNNING
    return JobState.WAITING


def new_groups(job: Job) -> Iterator[Group]:
    """Yield the groups of a new job in their initial state."""
    for position, group in enumerate(job.spec.groups):
        yield Group(job.uid, group.name, position, group.count, held=bool(group.after))


def group_spec(job: Job, group: Group) -> GroupSpec:
    """Return the spec of a group of the job."""
    return group.spec or job.spec.groups[group.position]


class JobEvents(Record, frozen=True):
    """The newest events of a job in the state. Older events are in the archive."""

    uid: int
    events: tuple[JobEvent, ...]  #: oldest first
    omitted: int = 0  #: number of older events that were dropped because the limit was reached
    archived: bool = False  #: whether the archive of the masters has older events


class Saved(Record, frozen=True):
    """A checkpoint that the masters store."""

    key: str
    size: int  #: size of the value, in bytes
    attempt: int  #: the attempt that wrote it
    at_ms: Millis  #: wall clock of the leader
    value: bytes = b""
    file: str = ""  #: name of the file that has the value, on a majority of the masters; "": it is in `value`


class Signal(Record, frozen=True):
    """A signal to a workflow. The record is kept after a step has received its value, so that a repeat is
    recognized."""

    token: str
    name: str
    data: bytes = b""
    is_taken: bool = False


class TaskStep(Record, frozen=True):
    """An event of tasks [start, stop) of a group. Merged steps keep the `revision` and `at_ms` of the first step."""

    revision: int
    at_ms: Millis  #: wall clock of the leader
    kind: str  #: placed, started, succeeded, failed, lost, released, preempted, canceled, result-lost
    group: str
    start: int
    stop: int
    attempt: int
    executor: str = ""  #: name of the executor; "": none
    reason: str = ""
    again: bool = False  #: whether this attempt has ended and another one follows


class AttemptLog(Record, frozen=True):
    """The steps of the tasks of a job, see `tiflow.sched.state.attempt_log`."""

    uid: int
    blocks: tuple[bytes, ...] = ()  #: older steps, encoded
    newest: tuple[TaskStep, ...] = ()
    omitted: int = 0  #: number of even older steps that were dropped because the limit was reached
    chars: int = 0  #: size of the steps in `blocks` (`attempt_log.size`)


class Mark(Record, frozen=True):
    """The digest of the state at a revision, see `tiflow.sched.state.digest`."""

    revision: int
    digest: int


class History(Record, frozen=True):
    """A period of a cluster, from its creation or from a restore until the next restore.

    A restored cluster assigns uids that the original may have assigned, too. So a job is identified by its uid and
    the history in which it was submitted. Executors store the data of each history separately
    (`exec.data.lineage`)."""

    #: "" until the next `MarkState`. Two restores of one backup need different ids, but the masters of one restore
    #: must agree
    id: str
    after: int = 0  #: its jobs have greater uids than this
    lacks_jobs: bool = False  #: whether the restore has left out archived jobs, whose data must stay
    first_placement: int = 0  #: placements with lower ids were made before the restore


class Submission(Record, frozen=True):
    """The newest submission of a client, see `tiflow.sched.apply.submissions`."""

    client: str
    number: int  #: with an idempotency key: the digest of the request
    id: str  #: `id` and `uid` identify the job
    uid: int
    at_ms: Millis  #: log time
    joined_id: str = ""  #: if it has joined a job by `unique`: the id of that job, to which `uid` then refers
