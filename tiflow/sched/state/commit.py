"""Writes the tables of the replicated state, and keeps their indexes up to date.

A handler works on a `Draft`, which reads from the state and collects the changes. If the handler succeeds,
`State.commit` writes all of them; if it raises, nothing is written.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from itertools import islice, takewhile
from math import ceil
from operator import itemgetter
from typing import Any, TypeVar

from msgspec.structs import replace

from tiflow.base.values import elided
from tiflow.sched.state import quota
from tiflow.sched.state.attempt_log import add_steps, without_steps
from tiflow.sched.state.deferred import (
    TEMPLATE_BYTES,
    Deferred,
    Row,
    Template,
    app_version_of,
    is_single_call,
    keyed_buckets,
    lane_of,
)
from tiflow.sched.state.draft import AttemptEvent, Draft
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.model import (
    CHUNK_TASKS,
    Acknowledgement,
    App,
    AttemptLog,
    Bucket,
    Deleted,
    DeletedSchedule,
    Executor,
    Failures,
    Group,
    Job,
    JobEvents,
    JobState,
    Limit,
    Placement,
    Retry,
    Schedule,
    Secret,
    Starts,
    Submission,
    TaskStep,
    group_spec,
    job_state,
)
from tiflow.sched.state.schema import PLAIN_TABLES, Values, values_of
from tiflow.sched.state.shared_workers import SharedWorker, sharing_key
from tiflow.sched.state.step_table import share_parts
from tiflow.sched.state.tables import GroupKey, Summary, Tables, Usage
from tiflow.spec.deployed.calls import app_key, name_and_version
from tiflow.spec.model import MASTER_GROUP, NOTIFICATION, GroupSpec, Millis
from tiflow.spec.names import project_in
from tiflow.spec.record import Record

TRIM_MAX = 1_000  #: old rows that one command deletes per table, apart from jobs
ALARM_STEP_MS = 16  #: retry times are rounded up to multiples of this, so that the leader wakes up less often
_STALE_DUES_MAX = 64  #: stale entries of a heap, beyond the number of valid ones, after which it is rebuilt

_uid_of = itemgetter(0)  #: returns the job uid in the key of a group or a retry


class State(Tables):
    """The replicated state."""

    def commit(self, draft: Draft) -> None:
        """Write the changes of a command, with its revision as `mod_revision`."""
        revision = self.revision = max(self.revision, draft.revision)
        if draft.access.secrets is not self.access.secrets:
            self._charge_secrets(self.access.secrets, draft.access.secrets)
        Values.__init__(self, *values_of(draft))
        self.unarchiving = draft.unarchiving
        jobs, groups = self._write_deferred(draft)
        for job in jobs:
            self._write_job(replace(job, mod_revision=revision))
            if draft.unarchived:
                self._write_unarchived(draft, job)
        for key in draft.closed:
            self._charge_job(key[0], -quota.ROW_BYTES * len(self.retries.pop(key, ())))
            self.due.pop(key, None)
            self.lost.pop(key, None)
            self.retry_order.pop(key, None)
        for (uid, name, index), retry in draft.retries.items():
            self._write_retry((uid, name), index, retry)
            if retry is not None and (uid, name, index) not in draft.split_retries:
                self.limit_index.note_waiting((uid, name), index, retry.stop)
        for id, placement in draft.placements.items():
            self._write_placement(id, placement)
        for key, group in groups.items():
            self._write_group(key, replace(group, mod_revision=revision))
        for uid in dict.fromkeys(map(_uid_of, (*groups, *draft.retries))):
            self._note_queue_change(uid)
        for uid, _ in draft.closed:
            if uid in self.of_job:
                self.closing[uid] = None
        for chunk in draft.ended:
            if chunk not in self.ended:
                self._charge_job(chunk[0], quota.CHUNK_BYTES)
        self.ended.update(draft.ended)
        if draft.job_steps or draft.signals:
            self._write_job_steps(draft)
        if draft.retried:
            self._charge_job(draft.retried, -self.results.drop_failed(draft.retried, self.group_names[draft.retried]))
        if draft.results:
            for uid, more_bytes in self.results.write(draft.results).items():
                self._charge_job(uid, more_bytes)
        if draft.dropped:
            for uid in dict(draft.dropped):
                self._drop_groups(uid, [name for owner, name in draft.dropped if owner == uid])
        for job in jobs:  # a job is written whenever its state changes
            self._index_state(job)
            if job.spec.durable:
                self._index_orphans(job)
        for table in draft.changed_tables():
            for row_key, row in getattr(draft, table).items():
                self._write_row(table, row_key, row)
        if draft.attempt_events:
            self._log_attempts(draft.attempt_events)
        for job in draft.deleted_jobs:
            self._remove_job(job)
            self._note_deletion(job.id, job.uid)
        for archived in draft.deleted_archived:
            if not archived.expired:
                self.archived_jobs.remove(archived.id, archived.uid, archived.counted_as)
            self._note_deletion(archived.id, archived.uid)
        for archived in draft.expired:
            self.archived_jobs.remove(archived.id, archived.uid, archived.counted_as)
            self.expired_total += 1
        self.archived += len(draft.archived)
        if draft.persisted or draft.pruned or draft.restored_from:
            self._write_persisted(draft)
        self._drop_passed_times()

    # ---- deferred jobs

    def _write_deferred(self, draft: Draft) -> tuple[list[Job], dict[GroupKey, Group]]:
        """Write the jobs that are deferred after a command, and return the other jobs and groups to write. A job
        that is no longer deferred is then written like a new one, with all its records."""
        jobs, groups = {job.uid: job for job in draft.jobs.values()}, draft.groups
        if self.deferred:
            for uid, _ in groups:
                if uid not in jobs and (unchanged := self.deferred.job(uid)):
                    jobs[uid] = unchanged
        for uid, job in list(jobs.items()):
            old = self.deferred.get(uid)
            if old is None and not self._must_defer(draft, job):
                continue
            own = {group.name: group for group in draft.groups_of(job)}
            events = draft.events.pop(uid, None) or self.events[uid]
            groups = {key: group for key, group in groups.items() if key[0] != uid}
            if old is not None:
                self._index_deferred(uid, *self.deferred.remove(uid), sign=-1)
            if uid in draft.released or job.closed or job.ended_at_ms or job.parent:
                groups.update(((uid, name), group) for name, group in own.items())
                draft.events[uid] = events
            else:
                records = Deferred(replace(jobs.pop(uid), mod_revision=self.revision), own, events)
                self._index_deferred(uid, *self.deferred.add(records), sign=1)
        return list(jobs.values()), groups

    def _must_defer(self, draft: Draft, job: Job) -> bool:
        """Whether a job is new, and far from running."""
        if job.ended_at_ms or job.uid in self.job_ids:
            return False
        if job.start_at_ms > self.wall_ms:
            return True
        if not is_single_call(job) or any(one and job.uid in one.runs for one in draft.schedules.values()):
            return False
        if job.paused:  # a rebuild pauses whole queues, and paused jobs would never fill the front of their lane
            return self.usage_of(job.spec.project).jobs >= self.bounds.front_jobs_max
        lane = lane_of(job)
        is_full = sum(map(len, self.fronts.get(lane, {}).values())) >= self.bounds.front_jobs_max
        if not is_full and not any(self.deferred.due_in(lane, self.wall_ms)):
            return False
        return not self._may_overtake(job, lane)

    def _may_overtake(self, job: Job, lane: int) -> bool:
        """Whether a new call has an idle key, while most calls in its lane wait for other keys. Such calls may fill
        only a quarter of the front, so they cannot keep the leader from releasing older calls."""
        buckets, front = keyed_buckets(job), self.fronts.get(lane, {})
        grants = Grants(self, self.now_ms)
        if not buckets or buckets in front or not grants.room_in_all(buckets):
            return False
        most = ceil(self.bounds.front_jobs_max / 4)
        ready_keys = list(islice(filter(grants.room_in_all, front), most + 1))
        return len(ready_keys) <= most and not any(self.deferred.due_like(job, lane, self.wall_ms))

    def _index_deferred(self, uid: int, row: Row, template: Template, size_bytes: int, *, sign: int) -> None:
        """Add (1) or remove (-1) a deferred job in the indexes that cover all jobs."""
        usage = self._account(template.project)
        usage.jobs += sign
        usage.follow_ups += sign * template.is_follow_up
        self._count_app_job(template.app_version, sign)
        self.limit_index.count_deferred(template.limits, row.tasks, sign)
        usage.waiting += sign * row.tasks
        usage.deferred += sign * row.tasks
        self._charge(template.project, sign * size_bytes)
        self._index_unfinished(uid, template.project, row.unique, _deadlines(row), sign)
        if sign > 0:  # otherwise the job is written again at once
            status = JobState.PAUSED if template.is_paused else JobState.WAITING
            self._summarize(uid, template.project, status, template.is_notification)

    def _index_unfinished(self, uid: int, project: str, unique: str, deadlines: set[Millis], sign: int) -> None:
        """Add (1) or remove (-1) the key and the deadlines of a job that has not ended."""
        change = self.deadlines.add if sign > 0 else self.deadlines.remove
        for at_ms in deadlines:
            change(at_ms, uid)
        if unique and sign > 0:
            self.unique.setdefault(project, {})[unique] = uid
        elif unique:
            del self.unique[project][unique]
            if not self.unique[project]:
                del self.unique[project]

    def _index_job(self, job: Job | None, sign: int) -> None:
        """Add (1) or remove (-1) a job that is not deferred in the indexes of unfinished jobs."""
        if job is None or job.ended_at_ms:
            return
        self._index_unfinished(job.uid, job.spec.project, job.spec.unique, _deadlines(job), sign)
        if job.uid in self.lanes:
            lane = self.lanes.pop(job.uid)
            _remove(self.fronts[lane], keyed_buckets(job), job.uid)
            if not self.fronts[lane]:
                del self.fronts[lane]
        if sign > 0 and not (job.started_at_ms or job.paused or job.closed) and is_single_call(job):
            lane = self.lanes[job.uid] = lane_of(job)
            self.fronts.setdefault(lane, {}).setdefault(keyed_buckets(job), {})[job.uid] = None

    # ---- the other tables

    def _write_row(self, table: str, key: object, row: Record | None) -> None:
        """Write or delete (None) a row of a plain table."""
        old = PLAIN_TABLES[table].write(getattr(self, table), key, row, self.revision)
        if table in AFTER_WRITE:
            AFTER_WRITE[table](self, old, row)

    def _limit_submissions(self, _old: Submission | None, _new: Submission | None) -> None:
        if len(self.submissions) > self.bounds.clients_max:
            self.submissions_from_ms = self.submissions.pop(next(iter(self.submissions))).at_ms + 1

    def _limit_joins(self, _old: Submission | None, _new: Submission | None) -> None:
        if len(self.joins) > self.bounds.joins_max:
            del self.joins[next(iter(self.joins))]

    def _limit_deleted_schedules(self, _old: DeletedSchedule | None, _new: DeletedSchedule | None) -> None:
        if len(self.deleted_schedules) > self.bounds.deleted_schedules_max:
            del self.deleted_schedules[next(iter(self.deleted_schedules))]

    def _limit_acknowledgements(self, _old: Acknowledgement | None, _new: Acknowledgement | None) -> None:
        if len(self.acknowledgements) > self.bounds.acknowledgements_max:
            del self.acknowledgements[next(iter(self.acknowledgements))]

    def _write_unarchived(self, draft: Draft, job: Job) -> None:
        for part in draft.unarchived:
            for packed in part.packed:
                self.results.add_packed(packed)
                self._charge_job(job.uid, packed.size_bytes)
            if part.attempt_log is not None:
                self._write_attempt_log(part.attempt_log)
        self.archived_jobs.remove(job.id, job.uid, _counted_as(job, job_state(job, draft.groups.values())))

    def _write_job(self, job: Job) -> None:
        old = self.jobs.pop(job.id, None)  # moves it to the end
        self.jobs[job.id] = job
        self.job_ids[job.uid] = job.id
        if old is None or old.spec is job.spec:
            self._count_job(job, _is_active(job) - _is_active(old))
        else:
            self._count_job(old, -_is_active(old))
            self._count_job(job, _is_active(job))
            self._index_constraints(job)
        self._index_following(old, job)
        if old is None:
            self._charge(job.spec.project, quota.job_bytes(job))
            if job.spec.durable:
                share_parts(job.spec)
        else:
            self._charge(job.spec.project, quota.job_bytes(job) - quota.job_bytes(old))
        if old is not None and old.ended_at_ms:
            self._unindex_end(old)
        if job.ended_at_ms:
            insort(self.finished, (job.ended_at_ms, job.uid))
            if job.kept_until_ms:
                insort(self.kept, (job.kept_until_ms, job.uid))
        self._index_job(old, -1)
        self._index_job(job, 1)

    def _index_following(self, old: Job | None, job: Job) -> None:
        if old is not None and old.follows_app:
            _remove(self.following, _version_key(old), old.uid)
        if job.follows_app:
            self.following.setdefault(_version_key(job), {})[job.uid] = None

    def _index_constraints(self, job: Job) -> None:
        """Update `constrained` for a job whose spec has changed."""
        for spec in job.spec.groups:
            if _constrained(spec):
                self.constrained[job.uid, spec.name] = None
            else:
                self.constrained.pop((job.uid, spec.name), None)

    def _unindex_end(self, job: Job) -> None:
        del self.finished[bisect_left(self.finished, (job.ended_at_ms, job.uid))]
        if job.kept_until_ms:
            del self.kept[bisect_left(self.kept, (job.kept_until_ms, job.uid))]

    def _index_state(self, job: Job) -> None:
        groups = (self.groups[job.uid, name] for name in self.group_names.get(job.uid, ()))
        self._summarize(job.uid, job.spec.project, job_state(job, groups), job.spec.is_notification)
        if job.spec.client_ttl_ms:
            self.with_client[job.uid] = None

    def _write_job_steps(self, draft: Draft) -> None:
        for (uid, number), step in sorted(draft.job_steps.items(), key=lambda one: one[1].order if one[1] else 0):
            self._charge_job(uid, self.steps.write(uid, number, step))
        for (uid, token), signal in draft.signals.items():
            if signal is None:
                self._charge_job(uid, self.steps.remove_signal(uid, token))
            else:
                self._charge_job(uid, self.steps.write_signal(uid, signal))

    def _index_orphans(self, job: Job) -> None:
        jobs = [self.jobs[job.id]]
        if job.closed or job.retry_token:
            children = (self.job_of(step.child_uid) for step in self.steps.of(job.uid).open_steps())
            jobs += filter(None, children)
        for one in jobs:
            parent = self.job_of(one.parent[0]) if one.parent else None
            if one.parent and not (one.closed or one.cancel_order) and (parent is None or parent.closed):
                self.orphans.add(one.uid)
            else:
                self.orphans.discard(one.uid)

    def _charge(self, project: str, memory_bytes: int) -> None:
        """Change the account of a project. `quota.recount` must arrive at the same sums."""
        if memory_bytes:
            usage = self._account(project)
            usage.memory_bytes += memory_bytes
            self.memory_bytes += memory_bytes
            if not usage.memory_bytes:  # every job uses some memory, so the other numbers are 0, too
                del self.usage[project]

    def _charge_job(self, uid: int, memory_bytes: int) -> None:
        self._charge(self._project_of(uid), memory_bytes)

    def _charge_secrets(self, old: dict[str, Secret], new: dict[str, Secret]) -> None:
        growth = quota.secret_bytes(new.values())
        growth.subtract(quota.secret_bytes(old.values()))
        for project, more_bytes in growth.items():
            self._charge(project, more_bytes)

    def _charge_events(self, old: JobEvents | None, new: JobEvents | None) -> None:
        record = old or new
        if record is not None and record.uid in self.job_ids:
            self._charge_job(record.uid, quota.events_bytes(new) - quota.events_bytes(old))

    def _project_of(self, uid: int) -> str:
        return self.jobs[self.job_ids[uid]].spec.project

    def _account(self, project: str) -> Usage:
        return self.usage.get(project) or self.usage.setdefault(project, Usage())

    def _summarize(self, uid: int, project: str, state: JobState | None, notifies: bool) -> None:
        """Record the state of a job; None removes it."""
        old = self.job_states.get(uid)
        if old == state:
            return
        new = None
        if state is None:
            del self.job_states[uid]
        else:
            new = self.job_states[uid] = state.value  # the garbage collector skips a dict of plain strings
        self.summary.move(uid, old, new)
        _move_in_project(self.summary_of, project, uid, old, new)
        if notifies:
            _move_in_project(self.notifications, project, uid, old, new)

    def _write_group(self, key: GroupKey, group: Group) -> None:
        old = self.groups.get(key)
        self.groups[key] = group
        if old is None:
            self._index_group(key, group)
            self._charge_job(group.uid, quota.GROUP_BYTES)
        self._update_usage(group, old)
        self._update_queue(group)

    def _index_group(self, key: GroupKey, group: Group) -> None:
        self.group_names.setdefault(group.uid, {})[group.name] = None
        if _constrained(self.spec_of(group)):
            self.constrained[key] = None

    def _index_executor(self, old: Executor | None, executor: Executor | None) -> None:
        if old is not None:
            self.dead.pop(old.uid, None)
        if old is not None and self.names.get(old.name) == old.uid:
            del self.names[old.name]
        if executor is None:
            return
        if executor.alive:
            self.names[executor.name] = executor.uid
            return
        self.dead[executor.uid] = None
        if len(self.dead) > self.bounds.executors_dead_max:
            oldest = next(iter(self.dead))
            del self.dead[oldest], self.executors[oldest]

    def _limit_failures(self, _old: Failures | None, _new: Failures | None) -> None:
        for oldest in list(islice(self.failures.values(), 2)):  # deletes up to two old rows for each new row
            if len(self.failures) > self.bounds.failures_max or self.are_forgotten(oldest):
                del self.failures[oldest.name]

    def _index_schedule(self, old: Schedule | None, schedule: Schedule | None) -> None:
        if old is not None:
            self._charge(old.spec.project, -quota.JOB_BYTES - old.spec_bytes)
            self.backfills.discard(old.name)
            for uid in old.runs:
                self.schedule_of.pop(uid, None)
            if time := _fire_time(old):
                del self.fires[bisect_left(self.fires, time)]
        if schedule is not None:
            self._charge(schedule.spec.project, quota.JOB_BYTES + schedule.spec_bytes)
            self._index_runs_and_time(schedule)

    def _index_limit(self, old: Limit | None, new: Limit | None) -> None:
        self.limit_index.write_limit(old, new)
        if new is not None:
            self._charge(new.project, quota.LIMIT_BYTES)
        if old is not None:
            self._charge(old.project, -quota.LIMIT_BYTES)

    def _index_starts(self, old: Starts | None, new: Starts | None) -> None:
        self.limit_index.write_starts(old, new)
        if row := old or new:
            self._charge(project_in(row.bucket[0]), quota.starts_bytes(new) - quota.starts_bytes(old))

    def _index_buckets(self, old: Placement | None, new: Placement | None) -> None:
        row = new or old
        if row is not None and row.buckets:
            is_workflow = row.group == MASTER_GROUP and self.jobs[row.job_id].spec.durable
            self.limit_index.write_placement(old, new, is_workflow=is_workflow)

    def _index_runs_and_time(self, schedule: Schedule) -> None:
        self.schedule_of.update(dict.fromkeys(schedule.runs, schedule.name))
        if schedule.backfill and schedule.backfill.pending:
            self.backfills.add(schedule.name)
        if time := _fire_time(schedule):
            insort(self.fires, time)

    def _log_attempts(self, events: list[AttemptEvent]) -> None:
        """Append events to the attempt logs of their jobs, and drop the oldest logs if the total size is too
        large."""
        bounds = self.bounds
        by_job: dict[int, list[TaskStep]] = {}
        for event in events:
            kind, group, attempt, executor_uid, reason, again = event.details
            executor = self.executors.get(executor_uid)
            name = executor.name if executor else ""
            reason = elided(reason, bounds.reason_chars_max)
            step = TaskStep(
                self.revision, self.wall_ms, kind, group, event.start, event.stop, attempt, name, reason, again
            )
            by_job.setdefault(event.uid, []).append(step)
        for uid, steps in by_job.items():
            log = self.attempt_logs.get(uid) or AttemptLog(uid)
            ended = self.jobs[self.job_ids[uid]].ended_at_ms > 0
            self._write_attempt_log(add_steps(log, steps, bounds.attempt_log_chars_max, ended=ended))
        trimmed = 0
        while self.attempt_log_chars > bounds.attempt_logs_chars_max and trimmed < TRIM_MAX:
            oldest = next(iter(self.attempt_logs.values()))
            self._write_attempt_log(without_steps(oldest))
            trimmed += 1

    def _write_attempt_log(self, log: AttemptLog) -> None:
        """Like `_write_row`, but faster, because almost every command writes an attempt log."""
        old = self.attempt_logs.pop(log.uid, None)
        self.attempt_logs[log.uid] = log
        self._count_attempt_log(old, log)

    def _count_attempt_log(self, old: AttemptLog | None, new: AttemptLog | None) -> None:
        if old is not None:
            self.attempt_log_chars -= old.chars
        if new is not None:
            self.attempt_log_chars += new.chars

    def _write_placement(self, id: int, placement: Placement | None) -> None:
        old = self.placements.get(id)
        row = placement or old
        if row is None:  # created and ended by the same command
            return
        change = blocked = 0
        if placement is not None:
            change, blocked = placement.left.bit_count(), placement.blocked.bit_count()
        if old is not None:
            change -= old.left.bit_count()
            blocked -= old.blocked.bit_count()
        if change or blocked:
            self._count_tasks(row, change, blocked)
        self._index_buckets(old, placement)
        if stalled := _stalled(placement) - _stalled(old):
            self._account(self._project_of(row.uid)).stalled += stalled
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
        if placement.worker:
            self._count_calls(placement, change, blocked)
        elif change != blocked and (placement.spec or (placement.uid, placement.group) in self.constrained):
            resources = self.placed_spec(placement).resources
            self._add_load(executor, resources, change - blocked)

    def _count_calls(self, placement: Placement, change: int, blocked: int) -> None:
        """Change the call counts of a shared worker. The slot and the load belong to the worker, not to its calls."""
        executor = placement.executor
        workers = self.workers.setdefault(executor, {})
        if placement.worker not in workers:
            spec = self.placed_spec(placement)
            workers[placement.worker] = SharedWorker(spec.resources)
        worker = workers[placement.worker]
        slots_before = worker.slots
        worker.calls += change
        worker.blocked += blocked
        more_slots = worker.slots - slots_before
        if more_slots:
            self._add_load(executor, worker.resources, more_slots)
        more_sharing = change - blocked - more_slots
        self._account(self._project_of(placement.uid)).sharing += more_sharing
        self.tasks_sharing[executor] = self.tasks_sharing.get(executor, 0) + more_sharing
        if not self.tasks_sharing[executor]:
            del self.tasks_sharing[executor]
        if not worker.calls:
            _remove(self.workers, executor, placement.worker)

    def _add_load(self, executor: str, resources: dict[str, int], change: int) -> None:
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
            if index not in self.retries.setdefault(key, {}):
                self._charge_job(key[0], quota.ROW_BYTES)
                if key in self.retry_order:
                    insort(self.retry_order[key], index)
            self.retries[key][index] = retry
            if retry.has_own_rules:
                self.lost.setdefault(key, {})[index] = None
            heappush(self.due.setdefault(key, []), (retry.due_at_ms, index))
            self._set_alarm(retry.due_at_ms)
            return
        rows = self.retries.get(key)
        if rows is None or index not in rows:
            return
        self._charge_job(key[0], -quota.ROW_BYTES)
        if key in self.retry_order:
            del self.retry_order[key][bisect_left(self.retry_order[key], index)]
        if rows.pop(index).has_own_rules:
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
        """Remove alarms that have passed. Each alarm is added and removed once, so the amortized cost is small."""
        while self.alarms and self.alarms[0] <= self.now_ms:
            self.alarm_set.discard(heappop(self.alarms))

    def _update_usage(self, group: Group, old: Group | None) -> None:
        waiting, running = group.queued, group.running - group.blocked
        if old is not None:
            waiting -= old.queued
            running -= old.running - old.blocked
        if waiting or running:
            usage = self._account(self._project_of(group.uid))
            usage.waiting += waiting
            usage.running += running
        if _is_in_need(group) and not _is_in_need(old):
            self.in_need.setdefault(self._project_of(group.uid), {})[group.uid] = None
        elif _is_in_need(old) and not _is_in_need(group):
            _remove(self.in_need, self._project_of(group.uid), group.uid)

    def _count_job(self, job: Job, change: int) -> None:
        if change:
            usage = self._account(job.spec.project)
            usage.jobs += change
            if job.spec.groups and job.spec.groups[0].cause:
                usage.follow_ups += change
            self._count_app_job(app_version_of(job), change)

    def _count_app_job(self, app_version: tuple[str, str] | None, change: int) -> None:
        if app_version is None:
            return
        app, version = app_version
        counts = self.app_jobs.setdefault(app, {})
        counts[version] = counts.get(version, 0) + change
        if not counts[version]:
            del counts[version]
        if not counts:
            del self.app_jobs[app]

    def _charge_app(self, old: App | None, new: App | None) -> None:
        app = old or new
        if app is not None:
            self._charge(app.project, quota.app_bytes(new) - quota.app_bytes(old))

    def _update_queue(self, group: Group) -> None:
        """Update `queues` and `waiting` for the new version of a group."""
        names = self.waiting.get(group.uid)
        waits = group.waiting > 0 and not group.held and not self.jobs[self.job_ids[group.uid]].paused
        if waits and group.steps:  # its tasks may all wait for other steps
            waits = (group.uid, group.name) in self.retries
        waits = self._update_limit_queue(group, waits=waits)
        self._index_joiner(group, waits=waits)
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

    def _update_limit_queue(self, group: Group, *, waits: bool) -> bool:
        """Update `limit_index` for the new version of a group. Return whether it waits without needing a limit."""
        key, index = (group.uid, group.name), self.limit_index
        job = self.jobs[self.job_ids[group.uid]]
        spec = group_spec(job, group)
        if group.name == MASTER_GROUP and group.holds != index.holders.get(group.uid, ()):
            index.write_holder(group.uid, group.holds)
        if not (spec.limits or key in index.groups):
            return waits
        needs_limits = bool(spec.limits) and not group.holds
        index.write_group(job, spec, group, waits=waits and needs_limits)
        if key not in index.groups:
            self.retry_order.pop(key, None)
        elif key not in self.retry_order:
            self.retry_order[key] = sorted(self.retries.get(key, ()))
        return waits and not needs_limits

    def _index_joiner(self, group: Group, *, waits: bool) -> None:
        key, new = (group.uid, group.name), None
        if waits:
            spec = self.spec_of(group)
            if spec.calls_per_worker > 1:
                job = self.jobs[self.job_ids[group.uid]]
                new = job.spec.priority, sharing_key(job, spec)
        if new == self.joiner_keys.get(key):
            return
        if key in self.joiner_keys:
            _remove(self.joiners, self.joiner_keys.pop(key), key)
        if new is not None:
            self.joiner_keys[key] = new
            self.joiners.setdefault(new, {})[key] = None

    def _note_queue_change(self, uid: int) -> None:
        spec = self.jobs[self.job_ids[uid]].spec
        self.queue_changes.append(((spec.priority, spec.project), uid))
        self.queue_changes_total += 1

    def _drop_groups(self, uid: int, names: list[str]) -> None:
        """Delete ended groups of a job, and their rows."""
        size_bytes = self.results.drop(uid, names) + quota.GROUP_BYTES * len(names)
        for name in names:
            group = self.groups.pop((uid, name))
            self.constrained.pop((uid, name), None)
            self.limit_index.drop_group((uid, name))
            self.retry_order.pop((uid, name), None)
            del self.group_names[uid][name]
            if not self.group_names[uid]:
                del self.group_names[uid]
            for chunk in range((group.count - 1) // CHUNK_TASKS + 1):
                if self.ended.pop((uid, name, chunk), None) is not None:
                    size_bytes += quota.CHUNK_BYTES
        self._charge_job(uid, -size_bytes)

    def _remove_job(self, job: Job) -> None:
        self._drop_groups(job.uid, list(self.group_names.get(job.uid, ())))
        self.with_client.pop(job.uid, None)
        self._write_row("events", job.uid, None)
        self._charge_job(job.uid, self.steps.remove(job.uid) - quota.job_bytes(self.jobs[job.id]))
        del self.jobs[job.id], self.job_ids[job.uid]
        self._summarize(job.uid, job.spec.project, None, job.spec.is_notification)
        if job.ended_at_ms:
            self._unindex_end(job)
        self._write_row("attempt_logs", job.uid, None)

    def _note_deletion(self, job_id: str, uid: int) -> None:
        self.deleted[uid] = Deleted(job_id, uid, self.revision)
        if len(self.deleted) > self.bounds.deleted_max:
            del self.deleted[next(iter(self.deleted))]

    def _write_persisted(self, draft: Draft) -> None:
        if draft.restored_from:
            self.restored_from, self.restored_at_ms = draft.restored_from, self.now_ms
        self.persisted = max(self.persisted, draft.persisted)
        for job in draft.pruned:
            counted_as = _counted_as(job, self.job_states[job.uid])
            self.archived_jobs.add(job.id, job.uid, counted_as, self.bounds.archived_ids_max)
            self._remove_job(job)
            self.pruned_total += 1
        _trim(self.deleted, lambda gone: gone.mod_revision <= self.persisted)

    def rebuild_indexes(self) -> None:
        """Compute all indexes from the tables, after these were replaced."""
        self._clear_indexes()
        self.job_ids.update(sorted((job.uid, job.id) for job in self.jobs.values()))
        for key, group in self.groups.items():
            self._index_group(key, group)
        self.finished = sorted((job.ended_at_ms, job.uid) for job in self.jobs.values() if job.ended_at_ms)
        self.kept = sorted((job.kept_until_ms, job.uid) for job in self.jobs.values() if job.kept_until_ms)
        in_order = [self.jobs[job_id] for job_id in self.job_ids.values()]
        for executor in self.executors.values():
            if executor.alive:
                self.names[executor.name] = executor.uid
            else:
                self.dead[executor.uid] = None
        for id, placement in self.placements.items():
            self.on_executor.setdefault(placement.executor, {})[id] = None
            self.of_job.setdefault(placement.uid, {})[id] = None
            self._count_tasks(placement, placement.left.bit_count(), placement.blocked.bit_count())
            self._account(self._project_of(placement.uid)).stalled += _stalled(placement)
            self._index_buckets(None, placement)
        for limit in self.limits.values():
            self.limit_index.write_limit(None, limit)
        for starts in self.starts.values():
            self.limit_index.write_starts(None, starts)
        self.due = {key: _heap(rows) for key, rows in self.retries.items()}
        for key, rows in self.retries.items():
            if lost := {index: None for index, retry in rows.items() if retry.has_own_rules}:
                self.lost[key] = lost
        for heap in self.due.values():
            for due_at_ms, _ in heap:
                self._set_alarm(due_at_ms)
        for uid, row, template, size_bytes in self.deferred.all_rows():
            self._index_deferred(uid, row, template, size_bytes, sign=1)
        for template in self.deferred.templates.values():
            self._charge(template.project, TEMPLATE_BYTES + len(template.data))
        self.closing = {job.uid: None for job in self.jobs.values() if job.closed and job.uid in self.of_job}
        for job in in_order:
            self._index_state(job)
            self._count_job(job, _is_active(job))
            self._index_following(None, job)
            self._index_job(job, 1)
            if job.spec.durable:
                self._index_orphans(job)
        for schedule in self.schedules.values():
            self._index_runs_and_time(schedule)
        for project, memory_bytes in quota.recount(self):
            self._charge(project, memory_bytes)
        self.attempt_log_chars = sum(attempt_log.chars for attempt_log in self.attempt_logs.values())
        for group in self.groups.values():
            self._update_usage(group, None)
            self._update_queue(group)


#: The function that runs after each write to a plain table, to update its indexes or remove rows beyond its limit. It
#: receives the old and the new row. `rebuild_indexes` must compute the same indexes.
AFTER_WRITE: dict[str, Callable[[State, Any, Any], None]] = {
    "executors": State._index_executor,
    "failures": State._limit_failures,
    "schedules": State._index_schedule,
    "deleted_schedules": State._limit_deleted_schedules,
    "limits": State._index_limit,
    "starts": State._index_starts,
    "apps": State._charge_app,
    "submissions": State._limit_submissions,
    "joins": State._limit_joins,
    "events": State._charge_events,
    "attempt_logs": State._count_attempt_log,
    "acknowledgements": State._limit_acknowledgements,
}

_Key = TypeVar("_Key", int, str, tuple[str, str], GroupKey, tuple[Bucket, ...])
_Id = TypeVar("_Id")


def _trim(table: dict[_Key, Any], is_old: Callable[[Any], bool]) -> None:
    """Delete old records from the beginning of a table."""
    for key, _ in list(takewhile(lambda item: is_old(item[1]), islice(table.items(), TRIM_MAX))):
        del table[key]


def _remove(index: dict[_Key, dict[_Id, Any]], key: _Key, id: _Id) -> None:
    ids = index[key]
    del ids[id]
    if not ids:
        del index[key]


def _move_in_project(summaries: dict[str, Summary], project: str, uid: int, old: str | None, new: str | None) -> None:
    own = summaries.pop(project, None) or Summary()
    own.move(uid, old, new)
    if own.uids:
        summaries[project] = own


def _counted_as(job: Job, state: str) -> str:
    """See `ArchivedJobs.counts`."""
    return NOTIFICATION if job.spec.is_notification else state


def _is_active(job: Job | None) -> bool:
    return job is not None and not job.ended_at_ms


def _version_key(job: Job) -> tuple[str, str]:
    return app_key(job.spec), name_and_version(job.spec)[1]


def _is_in_need(group: Group | None) -> bool:
    return group is not None and group.need is not None and not group.closed


def _stalled(placement: Placement | None) -> int:
    return placement.blocked.bit_count() if placement is not None and placement.stalled else 0


def _fire_time(schedule: Schedule) -> tuple[Millis, str] | None:
    return (schedule.next_at_ms, schedule.name) if schedule.next_at_ms and not schedule.paused else None


def _deadlines(job: Job | Row) -> set[Millis]:
    return {job.deadline_at_ms, job.queue_deadline_at_ms} - {0}


def _constrained(spec: GroupSpec) -> bool:
    return bool(spec.resources or spec.placement.max_per_executor or spec.gang or spec.preemptible)


def _valid(rows: dict[int, Retry], entry: tuple[Millis, int]) -> bool:
    row = rows.get(entry[1])
    return row is not None and row.due_at_ms == entry[0]


def _heap(rows: dict[int, Retry]) -> list[tuple[Millis, int]]:
    heap = [(row.due_at_ms, row.index) for row in rows.values()]
    heapify(heap)
    return heap
