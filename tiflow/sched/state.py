"""The replicated state: its tables, and the indexes that are computed from them.

`State` holds tables of frozen records. A handler works on a `Draft`, which reads from the state and collects the
changes. If the handler succeeds, `State.commit` writes all of them; if it raises, nothing is written.

Tables are dicts in order of insertion. This order is part of the state and preserved by snapshots, so iteration is
the same on every replica. Indexes are not in snapshots; `commit` keeps them up to date.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.archived_jobs import ArchivedJobs
from tiflow.sched.checkpoint_table import CheckpointTable
from tiflow.sched.commands import UnarchiveJob
from tiflow.sched.limits import ClusterLimits
from tiflow.sched.model import (
    CHUNK_TASKS,
    MASTERS,
    WHOLE_ARCHIVE_FORMAT,
    Deleted,
    Drain,
    Ended,
    Executor,
    Failures,
    Group,
    Hold,
    Job,
    JobEvents,
    Mark,
    Placement,
    Project,
    Pruned,
    Retry,
    Schedule,
    Storage,
    Story,
    Submission,
    TaskStep,
    group_spec,
    job_state,
)
from tiflow.sched.result_table import ResultTable
from tiflow.sched.story import add_steps, without_steps
from tiflow.sched.summary import Summary, TaskCounters
from tiflow.spec.model import GroupSpec, Millis

if TYPE_CHECKING:
    from tiflow.sched.draft import Draft, Step

GroupKey: TypeAlias = tuple[int, str]  #: job uid, group name
ChunkKey: TypeAlias = tuple[int, str, int]  #: job uid, group name, number of the chunk

TRIM_MAX = 1_000  #: old rows that one command deletes per table, apart from jobs
ALARM_STEP_MS = 16  #: retry times are rounded up to multiples of this, so that the leader wakes up less often
_STALE_DUES_MAX = 64  #: stale entries of a heap, beyond the number of valid ones, after which it is rebuilt


class Usage(Struct):
    """The jobs and tasks of a project."""

    jobs: int = 0  #: jobs that have not ended
    waiting: int = 0  #: waiting tasks
    running: int = 0  #: running tasks that are not blocked


class State:
    """The replicated state. Only `commit` and `Machine.apply` write to it.

    Attributes:
        format: Format that all masters support.
        limits: Current limits of the cluster.
        hold: The current hold; None: there is none.
        digest: Digest of all applied commands.
        marks: Digests at the revisions where the masters compare them, oldest first.
        revision: Number of applied commands.
        now_ms: Log time in ms, which never decreases. All durations use it.
        wall_ms: Wall clock of the leader at the newest entry, for display and schedules.
        next_placement: Id of the next placement.
        jobs: By id, in order of last write.
        executors: By uid, in order of last write.
        groups, placements, ended, results: By key.
        retries: By group, then by first index.
        deleted: By uid, in order of deletion.
        drains: By name of the executor.
        failures: Failures of executors, by name, in order of the newest failure.
        schedules: By name, in order of creation.
        projects: By name, in order of creation; projects without settings are missing.
        events: By job uid, in order of the newest event; events that may not be in the metadata database yet.
        stories: By job uid, in order of the newest step.
        pruned: By token, in order of pruning.
        submissions: By client, in order of submission.
        submissions_from_ms: Log time from which on no submission was dropped.
        archived_jobs: Counts and ids of the jobs in the archive.
        unarchiving: The parts so far of a job that returns from the archive.
        persisted: Revision up to which the metadata database is complete.
        storage: Where archived jobs and checkpoints are stored.
        archived: Number of changes to the archive of the masters (`sched.archive`).
        checkpoints, files_from: Checkpoints that the masters store (`sched.checkpoints`).
        pruned_total: Number of jobs that were ever pruned.
        restored_from: Id of the lost cluster whose jobs were restored here; "": none.
        restored_at_ms: Log time at which the restore began. Executors of the lost cluster may still hold leases.
    """

    def __init__(self) -> None:
        self.format = 1
        self.limits = ClusterLimits()
        self.hold: Hold | None = None
        self.digest = 0
        self.marks: tuple[Mark, ...] = ()
        self.revision = 0
        self.now_ms: Millis = 0
        self.wall_ms: Millis = 0
        self.next_placement = 1
        self.jobs: dict[str, Job] = {}
        self.groups: dict[GroupKey, Group] = {}
        self.placements: dict[int, Placement] = {}
        self.ended: dict[ChunkKey, Ended] = {}
        self.retries: dict[GroupKey, dict[int, Retry]] = {}
        self.results = ResultTable()
        self.executors: dict[str, Executor] = {}
        self.deleted: dict[int, Deleted] = {}
        self.drains: dict[str, Drain] = {}
        self.failures: dict[str, Failures] = {}
        self.schedules: dict[str, Schedule] = {}
        self.projects: dict[str, Project] = {}
        self.events: dict[int, JobEvents] = {}
        self.stories: dict[int, Story] = {}
        self.pruned: dict[str, Pruned] = {}
        self.submissions: dict[str, Submission] = {}
        self.submissions_from_ms: Millis = 0
        self.archived_jobs = ArchivedJobs()
        self.unarchiving: tuple[UnarchiveJob, ...] = ()
        self.counters = TaskCounters()
        self.persisted = 0
        self.storage = Storage()
        self.archived = 0
        self.checkpoints = CheckpointTable()
        self.files_from = ""
        self.pruned_total = 0
        self.restored_from = ""
        self.restored_at_ms: Millis = 0
        self._clear_indexes()

    # ---- queries

    def job_of(self, uid: int) -> Job | None:
        """Return the job with this uid."""
        job_id = self.job_ids.get(uid)
        return None if job_id is None else self.jobs[job_id]

    def groups_of(self, job: Job) -> tuple[Group, ...]:
        """Return the groups of a job: those of its spec in order, then those that were added."""
        return tuple(self.groups[job.uid, name] for name in self.group_names.get(job.uid, ()))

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

    def spec_of(self, group: Group) -> GroupSpec:
        """Return the spec of a group."""
        return group_spec(self.jobs[self.job_ids[group.uid]], group)

    def project(self, name: str) -> Project:
        """Return a project; with default settings if there is none with this name."""
        return self.projects.get(name) or Project(name)

    def usage_of(self, project: str) -> Usage:
        """Return the usage of a project, which the caller must not change."""
        return self.usage.get(project) or Usage()

    def running(self, executor: str) -> int:
        """Return the number of tasks that are placed on the executor with this uid."""
        return self.tasks_running.get(executor, 0)

    def active(self, executor: str) -> int:
        """Return how many of these tasks have a slot or wait for one: all except blocked ones."""
        return self.tasks_running.get(executor, 0) - self.tasks_blocked.get(executor, 0)

    def excluded_ms(self, executor: Executor, now_ms: Millis) -> Millis:
        """Return how long the executor is still excluded from placement because it keeps failing; 0: it is not."""
        failures = self.failures.get(executor.name)
        return max(0, failures.excluded_until_ms - now_ms) if failures else 0

    def job_revision(self, job: Job) -> int:
        """Return the revision of the last change to the job or one of its groups."""
        return max(job.mod_revision, *(group.mod_revision for group in self.groups_of(job)), 0)

    def job_counts(self) -> dict[str, int]:
        """Return the number of jobs, with archived ones, in each state that has any, ordered by its name."""
        uids, archived = self.summary.uids, self.archived_jobs.counts
        return {name: len(uids.get(name, ())) + archived.get(name, 0) for name in sorted({*uids, *archived})}

    def copy_of(self, job: Job, from_row: int = 0) -> "State":
        """Return a state with only the records of one job, which other threads can read. Result rows before
        `from_row` may be missing. It has only the indexes that `sched.views` needs."""
        copy, uid = State(), job.uid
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
        if uid in self.stories:
            copy.stories[uid] = self.stories[uid]
        copy.results = self.results.copy_of(uid, copy.group_names[uid], from_row)
        return copy

    def changed_since(self, revision: int, limit: int) -> list[Job | Deleted]:
        """Return the jobs that were written or deleted after `revision`, in order of `mod_revision`.

        Args:
            revision: `mod_revision` of the last record that the caller has received.
            limit: Approximate number of records; those of the same revision are always returned together.
        """
        changed: list[Job | Deleted] = [*_newer(self.jobs, revision, limit), *_newer(self.deleted, revision, limit)]
        changed.sort(key=_mod_revision)
        stop = min(limit, len(changed))
        while 0 < stop < len(changed) and changed[stop].mod_revision == changed[stop - 1].mod_revision:
            stop += 1
        return changed[:stop]

    # ---- writing

    def commit(self, draft: "Draft") -> None:
        """Write the changes of a command, with its revision as `mod_revision`."""
        revision = self.revision = max(self.revision, draft.revision)
        self.format, self.limits, self.marks = draft.format, draft.limits, draft.marks
        self.hold, self.unarchiving = draft.hold, draft.unarchiving
        self.next_placement = draft.next_placement
        if draft.submission is not None:
            self._write_submission(draft.submission)
        for job in draft.jobs.values():
            if job.unarchived and job.uid not in self.job_ids:
                self._write_unarchived(draft, job)
            self._write_job(replace(job, mod_revision=revision))
        for key in draft.closed:
            self.retries.pop(key, None)
            self.due.pop(key, None)
            self.lost.pop(key, None)
        for (uid, name, index), retry in draft.retries.items():
            self._write_retry((uid, name), index, retry)
        for id, placement in draft.placements.items():
            self._write_placement(id, placement)
        for key, group in draft.groups.items():
            self._write_group(key, replace(group, mod_revision=revision))
        self.closing.update((uid, None) for uid, _ in draft.closed if uid in self.of_job)
        self.ended.update(draft.ended)
        if draft.retried:
            self.results.drop_failed(draft.retried, self.group_names[draft.retried])
        if draft.results:
            self.results.write(draft.results)
        for uid in dict(draft.dropped):
            self._drop_groups(uid, [name for owner, name in draft.dropped if owner == uid])
        for job in draft.jobs.values():  # a job is written whenever its state changes
            self._index_state(job)
        for executor in draft.executors.values():
            self._write_executor(replace(executor, mod_revision=revision))
        for failures in draft.failures.values():
            self._write_failures(failures)
        for name, drain in draft.drains.items():
            if drain is None:
                self.drains.pop(name, None)
            else:
                self.drains[name] = replace(drain, mod_revision=revision)
        for name, project in draft.projects.items():
            if project is None:
                self.projects.pop(name, None)
            else:
                self.projects[name] = project
        for name, schedule in draft.schedules.items():
            self._write_schedule(name, replace(schedule, mod_revision=revision) if schedule else None)
        for uid, events in draft.events.items():
            self.events.pop(uid, None)  # moves it to the end
            self.events[uid] = events
        if draft.steps:
            self._write_steps(draft.steps)
        for job in draft.deleted_jobs:
            self._remove_job(job)
            self._note_deletion(job.id, job.uid)
        for archived in draft.deleted_archived:
            self.archived_jobs.remove(archived.id, archived.uid, archived.state)
            self._note_deletion(archived.id, archived.uid)
        self.storage, self.files_from = draft.storage, draft.files_from
        self.archived += len(draft.archived)
        for change in draft.checkpoints:
            self.checkpoints.write(change)
        if draft.persisted or draft.restored_from:
            self._write_persisted(draft)
        self._drop_passed_times()

    def _write_submission(self, submission: Submission) -> None:
        self.submissions.pop(submission.client, None)  # moves it to the end
        self.submissions[submission.client] = submission
        if len(self.submissions) > self.limits.clients_max:
            self.submissions_from_ms = self.submissions.pop(next(iter(self.submissions))).at_ms + 1

    def _write_unarchived(self, draft: "Draft", job: Job) -> None:
        self.archived_jobs.remove(job.id, job.uid, job_state(job, draft.groups.values()))
        for packed in draft.packed:
            self.results.add_packed(packed)
        if draft.story is not None:
            self._write_story(draft.story)

    def _write_job(self, job: Job) -> None:
        old = self.jobs.pop(job.id, None)  # moves it to the end
        self.jobs[job.id] = job
        self.job_ids[job.uid] = job.id
        self._change_usage(job.spec.project, jobs=_is_active(job) - _is_active(old))
        if old is None:
            self._add_spec(job)
        else:
            self.spec_bytes += job.spec_bytes + job.added_bytes - old.spec_bytes - old.added_bytes
        self.finished.pop(job.uid, None)
        if job.ended_at_ms:
            self.finished[job.uid] = None
            self.framework.pop(job.uid, None)
        elif job.spec.framework and job.uid not in self.framework:  # it is new, or runs again
            self.framework[job.uid] = None
            for uid in [uid for uid in self.framework if uid > job.uid] if job.uid < self.revision else ():
                self.framework[uid] = self.framework.pop(uid)  # moves it to the end
        for at_ms in _deadlines(job):
            if old is None or at_ms not in _deadlines(old):
                heappush(self.deadlines, (at_ms, job.uid))

    def _index_state(self, job: Job) -> None:
        groups = (self.groups[job.uid, name] for name in self.group_names.get(job.uid, ()))
        self.summary.set_job(job.uid, job_state(job, groups))
        if job.spec.client_ttl_ms:
            self.with_client[job.uid] = None

    def _add_spec(self, job: Job) -> None:
        self.spec_bytes += job.spec_bytes + job.added_bytes

    def _write_group(self, key: GroupKey, group: Group) -> None:
        old = self.groups.get(key)
        self.groups[key] = group
        if old is None:
            self._index_group(key, group)
        else:
            self.counters.count(old, group)
        self._update_usage(group, old)
        self._update_queue(group)

    def _index_group(self, key: GroupKey, group: Group) -> None:
        self.group_names.setdefault(group.uid, {})[group.name] = None
        if _constrained(self.spec_of(group)):
            self.constrained[key] = None

    def _write_executor(self, executor: Executor) -> None:
        old = self.executors.pop(executor.uid, None)
        self.executors[executor.uid] = executor
        if old is not None and self.names.get(old.name) == old.uid:
            del self.names[old.name]
        self.dead.pop(executor.uid, None)
        if executor.alive:
            self.names[executor.name] = executor.uid
            return
        self.dead[executor.uid] = None
        if len(self.dead) > self.limits.executors_dead_max:
            oldest = next(iter(self.dead))
            del self.dead[oldest], self.executors[oldest]

    def _write_failures(self, failures: Failures) -> None:
        self.failures.pop(failures.name, None)  # moves it to the end
        self.failures[failures.name] = failures
        for old in list(islice(self.failures.values(), 2)):  # deletes up to two old ones for each new one
            if len(self.failures) > self.limits.failures_max or self.are_forgotten(old):
                del self.failures[old.name]

    def are_forgotten(self, failures: Failures) -> bool:
        """Whether the failures are too old to count."""
        return self.now_ms >= max(failures.at_ms, failures.excluded_until_ms) + self.limits.failures_kept_ms

    def _write_schedule(self, name: str, schedule: Schedule | None) -> None:
        old = self.schedules.get(name)
        self.spec_bytes += (schedule.spec_bytes if schedule else 0) - (old.spec_bytes if old else 0)
        if old is not None and (time := _fire_time(old)) is not None:
            del self.fires[bisect_left(self.fires, time)]
        for uid in old.runs if old else ():
            self.schedule_of.pop(uid, None)
        if schedule is None:
            del self.schedules[name]
            return
        self.schedule_of.update(dict.fromkeys(schedule.runs, name))
        self.schedules[name] = schedule
        if (time := _fire_time(schedule)) is not None:
            insort(self.fires, time)

    def _write_steps(self, steps: "list[Step]") -> None:
        by_job: dict[int, list[TaskStep]] = {}
        for step in steps:
            kind, group, attempt, executor, reason, again = step.details
            known = self.executors.get(executor)
            name, reason = known.name if known else "", reason[: self.limits.reason_chars_max]
            by_job.setdefault(step.uid, []).append(
                TaskStep(
                    self.revision, self.wall_ms, kind, group, step.start, step.stop, attempt, name, reason, again
                )
            )
        for uid, added in by_job.items():
            ended = self.jobs[self.job_ids[uid]].ended_at_ms > 0
            most = self.limits.story_chars_max
            self._write_story(add_steps(self.stories.get(uid) or Story(uid), added, most, ended=ended))
        for _ in range(TRIM_MAX):
            if self.story_chars <= self.limits.stories_chars_max:
                break
            self._write_story(without_steps(next(iter(self.stories.values()))))

    def _write_story(self, story: Story) -> None:
        old = self.stories.pop(story.uid, None)  # moves it to the end
        self.stories[story.uid] = story
        self.story_chars += story.chars - (old.chars if old else 0)

    def _write_placement(self, id: int, placement: Placement | None) -> None:
        old = self.placements.get(id)
        row = placement or old
        if row is None:  # created and ended by the same command
            return
        change = (placement.left.bit_count() if placement else 0) - (old.left.bit_count() if old else 0)
        blocked = (placement.blocked.bit_count() if placement else 0) - (old.blocked.bit_count() if old else 0)
        if change or blocked:
            self._count_tasks(row, change, blocked)
        if placement is None:
            del self.placements[id]
            _remove(self.on_executor, row.executor, id)
            _remove(self.of_job, row.uid, id)
            if row.uid not in self.of_job:
                self.closing.pop(row.uid, None)
            return
        self.placements[id] = placement
        if old is None:
            self.on_executor.setdefault(row.executor, {})[id] = None
            self.of_job.setdefault(row.uid, {})[id] = None

    def _count_tasks(self, placement: Placement, change: int, blocked: int) -> None:
        """Change the numbers of running and blocked tasks of an executor, and its loads."""
        executor = placement.executor
        running = self.tasks_running.get(executor, 0) + change
        if running:
            self.tasks_running[executor] = running
        else:
            del self.tasks_running[executor]
        if blocked:
            self.tasks_blocked[executor] = self.tasks_blocked.get(executor, 0) + blocked
            if not self.tasks_blocked[executor]:
                del self.tasks_blocked[executor]
        change -= blocked
        if not change or (placement.uid, placement.group) not in self.constrained:
            return
        resources = self.spec_of(self.groups[placement.uid, placement.group]).resources
        loads = self.loads.setdefault(executor, {})
        for name, amount in resources.items():
            load = loads.setdefault(name, {})
            load[amount] = load.get(amount, 0) + change
            if not load[amount]:
                del load[amount]
            if not load:
                del loads[name]
        if not loads:
            del self.loads[executor]

    def _write_retry(self, key: GroupKey, index: int, retry: Retry | None) -> None:
        if retry is not None:
            self.retries.setdefault(key, {})[index] = retry
            if retry.lost_on:
                self.lost.setdefault(key, {})[index] = None
            heappush(self.due.setdefault(key, []), (retry.due_at_ms, index))
            self._set_alarm(retry.due_at_ms)
            return
        rows = self.retries.get(key)
        if rows is None or (old := rows.pop(index, None)) is None:
            return
        if old.lost_on:
            _remove(self.lost, key, index)
        if not rows:
            del self.retries[key], self.due[key]
            return
        heap = self.due[key]
        while not _valid(rows, heap[0]):
            heappop(heap)
        if len(heap) > 2 * len(rows) + _STALE_DUES_MAX:
            self.due[key] = _heap(rows)

    def _set_alarm(self, at_ms: Millis) -> None:
        at_ms = -(-at_ms // ALARM_STEP_MS) * ALARM_STEP_MS
        if at_ms > self.now_ms and at_ms not in self.alarm_set:
            self.alarm_set.add(at_ms)
            heappush(self.alarms, at_ms)

    def _drop_passed_times(self) -> None:
        """Remove passed alarms and deadlines. Each is added and removed once, so the amortized cost is small."""
        while self.alarms and self.alarms[0] <= self.now_ms:
            self.alarm_set.discard(heappop(self.alarms))
        while self.deadlines and not self.is_deadline(*self.deadlines[0]):
            heappop(self.deadlines)
        if len(self.deadlines) > 4 * len(self.jobs) + _STALE_DUES_MAX:
            self.deadlines[:] = [entry for entry in self.deadlines if self.is_deadline(*entry)]
            heapify(self.deadlines)

    def is_deadline(self, at_ms: Millis, uid: int) -> bool:
        """Whether the job still has this deadline; a closed or ended job has none."""
        job = self.job_of(uid)
        return job is not None and at_ms in _deadlines(job)

    def _update_usage(self, group: Group, old: Group | None) -> None:
        waiting = group.waiting - (old.waiting if old else 0)
        running = group.running - group.blocked - (old.running - old.blocked if old else 0)
        if waiting or running:
            self._change_usage(self.jobs[self.job_ids[group.uid]].spec.project, waiting=waiting, running=running)

    def _change_usage(self, project: str, *, jobs: int = 0, waiting: int = 0, running: int = 0) -> None:
        if not (jobs or waiting or running):
            return
        usage = self.usage.setdefault(project, Usage())
        usage.jobs += jobs
        usage.waiting += waiting
        usage.running += running
        if not (usage.jobs or usage.waiting or usage.running):
            del self.usage[project]

    def _update_queue(self, group: Group) -> None:
        """Update `queues` and `waiting` for the new version of a group."""
        names = self.waiting.get(group.uid)
        waits = group.waiting > 0 and not group.held and not self.jobs[self.job_ids[group.uid]].paused
        if waits == (names is not None and group.name in names):
            return
        spec = self.jobs[self.job_ids[group.uid]].spec
        projects = self.queues.setdefault(spec.priority, {})
        queue = projects.setdefault(spec.project, [])
        if names is None:
            names = self.waiting[group.uid] = {}
            insort(queue, group.uid)
        if waits:
            names[group.name] = None
            return
        del names[group.name]
        if not names:
            del self.waiting[group.uid], queue[bisect_left(queue, group.uid)]
            if not queue:
                del projects[spec.project]
                if not projects:
                    del self.queues[spec.priority]

    def _drop_groups(self, uid: int, names: list[str]) -> None:
        """Delete ended groups of a job, and their rows."""
        self.results.drop(uid, names)
        for name in names:
            group = self.groups.pop((uid, name))
            self.constrained.pop((uid, name), None)
            del self.group_names[uid][name]
            if not self.group_names[uid]:
                del self.group_names[uid]
            for chunk in range((group.count - 1) // CHUNK_TASKS + 1):
                self.ended.pop((uid, name, chunk), None)

    def _remove_job(self, job: Job) -> None:
        self._drop_groups(job.uid, list(self.group_names.get(job.uid, ())))
        self.with_client.pop(job.uid, None)
        known = self.jobs[job.id]
        self.spec_bytes -= known.spec_bytes + known.added_bytes
        del self.jobs[job.id], self.job_ids[job.uid]
        self.summary.set_job(job.uid, None)
        self.finished.pop(job.uid, None)
        self.events.pop(job.uid, None)
        if (story := self.stories.pop(job.uid, None)) is not None:
            self.story_chars -= story.chars

    def _note_deletion(self, job_id: str, uid: int) -> None:
        self.deleted[uid] = Deleted(job_id, uid, self.revision)
        if len(self.deleted) > self.limits.deleted_max:
            del self.deleted[next(iter(self.deleted))]

    def _write_persisted(self, draft: "Draft") -> None:
        if draft.restored_from:
            self.restored_from, self.restored_at_ms = draft.restored_from, self.now_ms
        self.persisted = max(self.persisted, draft.persisted)
        for job, note in draft.pruned:
            if self.format >= WHOLE_ARCHIVE_FORMAT:
                self.archived_jobs.add(job.id, job.uid, self.summary.states[job.uid], self.limits.archived_ids_max)
            self._remove_job(job)
            self.pruned_total += 1
            if note is not None:
                self.pruned[note.token] = note
        if self.storage.place != MASTERS:  # there, events leave with their job
            _trim(self.events, lambda record: record.events[-1].revision <= self.persisted)
        _trim(self.deleted, lambda gone: gone.mod_revision <= self.persisted)
        _trim(self.pruned, lambda note: self.now_ms - note.pruned_at_ms > self.limits.submit_window_ms)

    # ---- indexes

    def _clear_indexes(self) -> None:
        # no index contains empty collections or zeros
        self.job_ids: dict[int, str] = {}  #: job id by uid, in any order
        self.summary = Summary()
        self.spec_bytes = 0  #: size of the specs of all jobs, of groups that were added to them, and of schedules
        self.story_chars = 0  #: size of the older steps of all jobs
        self.constrained: dict[GroupKey, None] = {}  #: groups whose tasks need more than a free slot
        self.group_names: dict[int, dict[str, None]] = {}  #: by job uid, in order of creation
        self.schedule_of: dict[int, str] = {}  #: name of the schedule, by uid of a run
        self.with_client: dict[int, None] = {}  #: uids of the jobs that have a `client_ttl_ms`, in any order
        self.finished: dict[int, None] = {}  #: uids of ended jobs, in order of their end
        self.framework: dict[int, None] = {}  #: uids of framework jobs that have not ended, in order of submission
        self.names: dict[str, str] = {}  #: uid of the alive executor with this name
        self.dead: dict[str, None] = {}  #: uids of executors that are not alive, in order of their end
        self.on_executor: dict[str, dict[int, None]] = {}  #: placement ids by executor uid
        self.of_job: dict[int, dict[int, None]] = {}  #: placement ids by job uid
        self.tasks_running: dict[str, int] = {}  #: number of placed tasks by executor uid
        self.tasks_blocked: dict[str, int] = {}  #: number of these that are blocked
        #: by executor uid and resource: need of a task → number of running, unblocked tasks with this need
        self.loads: dict[str, dict[str, dict[int, int]]] = {}
        self.closing: dict[int, None] = {}  #: uids of closed jobs with running tasks
        #: by priority and project: sorted uids of the jobs with tasks that can be placed
        self.queues: dict[int, dict[str, list[int]]] = {}
        self.usage: dict[str, Usage] = {}  #: by project
        self.waiting: dict[int, dict[str, None]] = {}  #: by job uid: names of groups with tasks that can be placed
        self.alarms: list[Millis] = []  #: heap of the times after `now_ms` at which retries are due, rounded up
        self.alarm_set: set[Millis] = set()  #: the same times; never iterated, because the order of a set varies
        self.deadlines: list[tuple[Millis, int]] = []  #: heap of (at_ms, job uid); any but the first may be stale
        self.fires: list[tuple[Millis, str]] = []  #: sorted (next_at_ms, name) of the schedules that wait for a time
        self.due: dict[GroupKey, list[tuple[Millis, int]]] = {}  #: heaps of (due_at_ms, index); some are stale
        self.lost: dict[GroupKey, dict[int, None]] = {}  #: indexes of the retries with `lost_on`

    def rebuild_indexes(self) -> None:
        """Compute all indexes from the tables, after these were replaced."""
        self._clear_indexes()
        self.job_ids = dict(sorted((job.uid, job.id) for job in self.jobs.values()))
        for key, group in self.groups.items():
            self._index_group(key, group)
        self.schedule_of = {uid: name for name, one in self.schedules.items() for uid in one.runs}
        self.finished = {job.uid: None for job in self.jobs.values() if job.ended_at_ms}
        in_order = [self.jobs[job_id] for job_id in self.job_ids.values()]
        self.framework = {job.uid: None for job in in_order if job.spec.framework and not job.ended_at_ms}
        for executor in self.executors.values():
            if executor.alive:
                self.names[executor.name] = executor.uid
            else:
                self.dead[executor.uid] = None
        for id, placement in self.placements.items():
            self.on_executor.setdefault(placement.executor, {})[id] = None
            self.of_job.setdefault(placement.uid, {})[id] = None
            self._count_tasks(placement, placement.left.bit_count(), placement.blocked.bit_count())
        self.due = {key: _heap(rows) for key, rows in self.retries.items()}
        for key, rows in self.retries.items():
            if lost := {index: None for index, retry in rows.items() if retry.lost_on}:
                self.lost[key] = lost
        for heap in self.due.values():
            for due_at_ms, _ in heap:
                self._set_alarm(due_at_ms)
        self.deadlines = [(at_ms, job.uid) for job in self.jobs.values() for at_ms in _deadlines(job)]
        heapify(self.deadlines)
        self.fires = sorted(time for one in self.schedules.values() if (time := _fire_time(one)) is not None)
        self.closing = {job.uid: None for job in self.jobs.values() if job.closed and job.uid in self.of_job}
        for job in in_order:
            self._index_state(job)
            self._change_usage(job.spec.project, jobs=_is_active(job))
            self._add_spec(job)
        self.spec_bytes += sum(schedule.spec_bytes for schedule in self.schedules.values())
        self.story_chars = sum(story.chars for story in self.stories.values())
        for group in self.groups.values():
            self._update_usage(group, None)
            self._update_queue(group)


_Key = TypeVar("_Key", int, str, GroupKey)
_Changed = TypeVar("_Changed", Job, Deleted)


def _newer(table: "dict[Any, _Changed]", revision: int, limit: int) -> "list[_Changed]":
    """Return the `limit` oldest records after `revision`, and others with the same revision as the last of them."""
    newer = takewhile(lambda record: record.mod_revision > revision, reversed(table.values()))
    records = list(islice(newer, limit + 1))[::-1]
    if len(records) > limit:  # after an outage: copying is much faster than a loop
        records = list(table.values())
    start = bisect_right(records, revision, key=_mod_revision)
    first = records[start : start + limit]
    return records[start : bisect_right(records, first[-1].mod_revision, key=_mod_revision)] if first else []


def _trim(table: dict[_Key, Any], is_old: Callable[[Any], bool]) -> None:
    """Delete old records from the beginning of a table."""
    for key, _ in list(takewhile(lambda item: is_old(item[1]), islice(table.items(), TRIM_MAX))):
        del table[key]


def _mod_revision(record: Job | Deleted) -> int:
    return record.mod_revision


def _remove(index: dict[_Key, dict[int, None]], key: _Key, id: int) -> None:
    ids = index[key]
    del ids[id]
    if not ids:
        del index[key]


def _is_active(job: Job | None) -> bool:
    return job is not None and not job.ended_at_ms


def _fire_time(schedule: Schedule) -> tuple[Millis, str] | None:
    return (schedule.next_at_ms, schedule.name) if schedule.next_at_ms and not schedule.paused else None


def _deadlines(job: Job) -> list[Millis]:
    return [at_ms for at_ms in (job.deadline_at_ms, job.queue_deadline_at_ms) if at_ms]


def _constrained(spec: GroupSpec) -> bool:
    return bool(spec.resources or spec.placement.max_per_executor)


def _valid(rows: dict[int, Retry], entry: tuple[Millis, int]) -> bool:
    row = rows.get(entry[1])
    return row is not None and row.due_at_ms == entry[0]


def _heap(rows: dict[int, Retry]) -> list[tuple[Millis, int]]:
    heap = [(row.due_at_ms, row.index) for row in rows.values()]
    heapify(heap)
    return heap
