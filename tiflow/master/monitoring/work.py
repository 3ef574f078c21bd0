"""Counts what happens to jobs and tasks.

All masters apply each command, and apply it again after a restart. Only the leader that proposed it counts it, so the
sum over all masters contains an event at most once. Nothing here is a part of the replicated state.
"""

from collections.abc import Callable
from typing import Any

import structlog

from tiflow.daemon.histogram import DURATION_S, Histogram
from tiflow.daemon.metrics import MetricsPage
from tiflow.master.monitoring.activity import Activity, Calls
from tiflow.master.monitoring.projects import OUTCOMES, ProjectMetrics
from tiflow.master.views.functions import function_of, function_of_job, function_of_step
from tiflow.sched.state import commands
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Group, Job, JobState, Placement, job_state
from tiflow.sched.state.tables import GroupKey, Tables
from tiflow.spec.model import MASTER_GROUP

_OLD_JOBS = (commands.RestoreJob, commands.UnarchiveJob)  #: they add jobs whose events were counted before

log = structlog.get_logger()


class WorkMetrics:
    """`is_leader` must be false until the entries of earlier terms are applied."""

    def __init__(self, is_leader: Callable[[], bool]) -> None:
        self._is_leader = is_leader
        self._revision = 0
        self.projects = ProjectMetrics()
        self.activity = Activity()
        self._ready_at_ms: dict[GroupKey, int] = {}  #: for waiting groups that became ready after their submission
        self._placed = 0
        self._attempts = dict.fromkeys(("succeeded", "failed", "canceled", "released", "preempted", "lost"), 0)
        self._lost = dict.fromkeys(("expired", "restarted", "shutdown"), 0)
        self._runs = dict.fromkeys(("started", "skipped", "postponed", "missed", "failed", "rejected"), 0)
        self._expired = 0
        self._cpu_us = 0
        self._memory_bytes = 0
        self._start = Histogram(DURATION_S)
        self._run = Histogram(DURATION_S)
        self._by_command: dict[type, Callable[[Draft, Any], None]] = {
            commands.TaskEvents: self._count_events,
            commands.ExpireExecutor: self._count_expiry,
            commands.RegisterExecutor: lambda draft, _: self._count_lost(draft, "restarted"),
            commands.FireSchedule: self._count_run,
            commands.RecordSteps: self._count_step,
        }

    def count(self, draft: Draft, command: commands.AnyCommand) -> None:
        """Count the changes of a command; see `Machine.before_commit`."""
        kind = type(command)
        if kind is commands.TaskEvents:
            self.activity.count(draft)
        if not self._is_leader():
            self._ready_at_ms.clear()
            self.activity.stop_calls()
            return
        if draft.state.revision <= self._revision or kind in _OLD_JOBS:  # the repair of a state repeats commands
            return
        self._revision = draft.state.revision
        self.activity.start_calls(draft.state.wall_ms)
        try:
            if kind is commands.PlaceTasks:
                self._count_placements(draft)
                return
            handler = self._by_command.get(kind)
            if handler is not None:
                handler(draft, command)
            for key, group in draft.groups.items():
                self._count_group(draft, key, group)
            for job in draft.jobs.values():
                self._count_job(draft, job)
        except Exception:  # a bug in metrics must not stop the master
            log.exception("metrics_failed", throttle="metrics", command=kind.__name__)

    def _count_placements(self, draft: Draft) -> None:
        state = draft.state
        for placement in draft.placements.values():
            assert placement is not None
            job, tasks = state.jobs[placement.job_id], placement.left.bit_count()
            self._placed += tasks
            wait_ms = self._wait_ms(state, job, placement)
            if wait_ms is not None:
                self.projects.of(job.spec.project, state.now_ms).wait.observe(wait_ms / 1_000, tasks)
                self.activity.count_wait(state.wall_ms, wait_ms, tasks)
                if state.app_jobs and (calls := self._calls_of(state, job, placement.group)):
                    calls.waits_ms.add(wait_ms, tasks)

    def _calls_of(self, state: Tables, job: Job, group: str) -> Calls | None:
        """Return where the tasks of a group are counted, if they are calls of a function of an app."""
        if function := function_of(state, job, group):
            return self.activity.calls(function, state.wall_ms)
        return None

    def _count_step(self, draft: Draft, command: commands.RecordSteps) -> None:
        """Count a call that ran in the process of its workflow, and therefore had no task."""
        state = draft.state
        if not (state.app_jobs and command.begin and command.outcome and draft.job_steps):
            return
        if command.outcome.cause or command.outcome.is_canceled:  # it was skipped
            return
        job = state.jobs[state.placements[command.placement].job_id]
        if function := function_of_step(state, job, command.begin[0]):
            calls = self.activity.calls(function, state.wall_ms)
            calls.waits_ms.add(0, 1)
            calls.runs_ms.add(command.run_ms, 1)
            if command.outcome.error:
                calls.failed += 1
            else:
                calls.succeeded += 1

    def _wait_ms(self, state: Tables, job: Job, placement: Placement) -> int | None:
        """Return how long the tasks of a new placement were ready; None: unknown."""
        key = placement.uid, placement.group
        if placement.attempt > 1 or (job.spec.durable and placement.group != MASTER_GROUP):
            retry = state.retries.get(key, {}).get(placement.start)
            # sleeping does not count as waiting
            woken_at_ms = self._ready_at_ms.get(key, 0) if job.spec.durable else 0
            if retry is None:
                return None
            return state.now_ms - max(retry.due_at_ms, woken_at_ms)
        ready_at_ms = self._ready_at_ms.get(key)
        if ready_at_ms is not None:
            return state.now_ms - ready_at_ms
        group = state.groups[key]
        if group.spec is not None:  # it became ready under an earlier leader
            return None
        return state.wall_ms - (job.start_at_ms or job.submitted_at_ms)

    def _count_events(self, draft: Draft, command: commands.TaskEvents) -> None:
        state = draft.state
        for step in draft.attempt_events:
            outcome = step.details[0]
            if outcome in self._attempts:
                self._attempts[outcome] += step.stop - step.start
        for event in command.events:
            if event.placement not in draft.placements:
                continue
            old, tasks = state.placements[event.placement], event.stop - event.start
            if not old.start <= event.start < event.stop <= old.stop or not old.has(event.start):
                continue  # invalid or repeated
            if event.kind in ("succeeded", "failed"):
                self._run.observe(event.run_ms / 1_000, tasks)
                # the start of a short task is not reported, so it is computed from the end
                self._start.observe((state.wall_ms - old.placed_at_ms - event.run_ms) / 1_000, tasks)
                if state.app_jobs and (calls := self._calls_of(state, state.jobs[old.job_id], old.group)):
                    calls.runs_ms.add(event.run_ms, tasks)

    def _count_expiry(self, draft: Draft, command: commands.ExpireExecutor) -> None:
        if draft.executors and not command.goodbye:
            self._expired += 1
        self._count_lost(draft, "shutdown" if command.goodbye else "expired")

    def _count_lost(self, draft: Draft, reason: str) -> None:
        tasks = sum(step.stop - step.start for step in draft.attempt_events if step.details[0] == "lost")
        self._lost[reason] += tasks
        self._attempts["lost"] += tasks

    def _count_run(self, draft: Draft, command: commands.FireSchedule) -> None:
        schedule = draft.schedules.get(command.name)
        if schedule is not None and schedule.outcome is not None and not command.backfill:
            self._runs[schedule.outcome.kind] += 1

    def _count_group(self, draft: Draft, key: GroupKey, new: Group) -> None:
        state = draft.state
        old = state.groups.get(key)
        if old is None or (new.count > old.count and not old.waiting):  # a new group, or appended calls
            if new.spec is not None and new.waiting:
                self._ready_at_ms[key] = state.now_ms
            return
        if self._ready_at_ms and not new.waiting:
            self._ready_at_ms.pop(key, None)
        elif (old.held or old.closed) and not new.held and new.waiting:
            self._ready_at_ms[key] = state.now_ms
        if new.cpu_us > old.cpu_us:
            self._cpu_us += new.cpu_us - old.cpu_us
        if new.memory_bytes > old.memory_bytes:
            self._memory_bytes = max(self._memory_bytes, new.memory_bytes)
        job = state.jobs[state.job_ids[new.uid]]
        has_ended_tasks = new.succeeded > old.succeeded or new.failed > old.failed
        if state.app_jobs and has_ended_tasks and (calls := self._calls_of(state, job, new.name)):
            calls.succeeded += max(0, new.succeeded - old.succeeded)
            calls.failed += max(0, new.failed - old.failed)
        tasks = self.projects.of(job.spec.project, state.now_ms).tasks
        only_successes = not (new.failed or new.closed or new.revoked)
        outcomes = ("succeeded",) if only_successes else OUTCOMES
        for outcome in outcomes:
            more = getattr(new, outcome) - getattr(old, outcome)
            if more > 0:  # a retry of the job lowers the numbers
                tasks[outcome] += more

    def _count_job(self, draft: Draft, new: Job) -> None:
        state = draft.state
        old = state.jobs.get(new.id)
        if new.ended_at_ms:
            if old is None or not old.ended_at_ms:
                groups = draft.groups_of(new)
                outcome = job_state(new, groups)
                self.projects.of(new.spec.project, state.now_ms).jobs[outcome] += 1
                if new.spec.durable or outcome is JobState.FAILED:
                    self._count_call_of_job(state, new, groups, outcome)
        elif old is not None and old.paused and not new.paused:
            waiting = ((new.uid, group.name) for group in draft.groups_of(new) if group.waiting)
            self._ready_at_ms.update(dict.fromkeys(waiting, state.now_ms))

    def _count_call_of_job(self, state: Tables, job: Job, groups: list[Group], outcome: JobState) -> None:
        """Count the end of a workflow, or calls that fail with their job, for example because it has expired."""
        function = function_of_job(job)
        if not function or outcome is JobState.CANCELED:
            return
        calls = self.activity.calls(function, state.wall_ms)
        if not job.spec.durable:
            if not groups[0].failed:
                calls.failed += groups[0].canceled
            return
        if job.started_at_ms:
            calls.runs_ms.add(job.ended_at_ms - job.started_at_ms, 1)
        if outcome is JobState.FAILED:
            calls.failed += 1
        else:
            calls.succeeded += 1

    def write(self, page: MetricsPage, state: Tables) -> None:
        self.projects.write_counters(page, state)
        page.counter("tiflow_tasks_placed_total", "Attempts that were placed", self._placed)
        page.counter("tiflow_task_attempts_total", "Attempts that have ended", self._attempts, "outcome")
        page.counter("tiflow_task_attempts_lost_total", "Attempts lost with their executor", self._lost, "reason")
        page.histogram("tiflow_task_start_seconds", "Time from placed to started", self._start)
        page.histogram("tiflow_task_run_seconds", "Run time of attempts", self._run)
        page.counter("tiflow_task_cpu_seconds_total", "CPU time of ended attempts", self._cpu_us / 1e6)
        page.gauge("tiflow_task_memory_peak_bytes", "Peak memory of an ended attempt", self._memory_bytes)
        page.counter("tiflow_schedule_runs_total", "Times at which a schedule was due", self._runs, "result")
        page.counter("tiflow_sessions_expired_total", "Executors that crashed or lost their lease", self._expired)
