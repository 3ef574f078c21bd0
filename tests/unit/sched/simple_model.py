"""A simple reference model of the state machine: one object per task and no indexes, so it is slow but short.

`ReferenceModel` gets each command and the reply of the machine. It computes the expected state of each task, and
checks each state change against the tables in `tiflow.sched.state.model`.
"""

from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.sched.simple_gangs import End, cause_of, follow, hold
from tests.unit.sched.simple_jobs import PLACED, RUNNING, WAITING, ModelJob, ModelSchedule, Row, Task, selects
from tests.unit.sched.simple_limits import ModelLimits, Need, needs_of
from tiflow.errors import NotFound, Rejected, ResourceExhausted
from tiflow.sched.apply.admission import BOUNDS
from tiflow.sched.apply.machine import Reply
from tiflow.sched.query.tasks import Tasks, job_state, results, task_state
from tiflow.sched.query.tasks import tasks as show_tasks
from tiflow.sched.state.attempt_log import last_steps
from tiflow.sched.state.commands import (
    Acknowledge,
    AddGroup,
    AnyCommand,
    AppendCalls,
    BlockTasks,
    CancelJob,
    CancelTasks,
    CloseGroups,
    DeleteJob,
    DeleteProject,
    DeleteSchedule,
    DrainExecutor,
    ExpireExecutor,
    ExpireJob,
    FireSchedule,
    PauseJob,
    PauseSchedule,
    PlaceTasks,
    PreemptTasks,
    PutSchedule,
    RegisterExecutor,
    RerunLost,
    ResumeJob,
    RetryTasks,
    SetHold,
    SetLimit,
    SetProject,
    SubmitJob,
    TaskEvent,
    TaskEvents,
    TriggerSchedule,
    UndrainExecutor,
)
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import (
    APART_MS,
    JOB_TERMINAL,
    SUSPECT_LOSSES,
    AttemptLog,
    Executor,
    Job,
    Placement,
    TaskState,
    TaskStep,
)
from tiflow.spec.follow_ups import all_specs
from tiflow.spec.model import NOT_STARTED, TASK_FAILED, GroupSpec, JobSpec, RetryPolicy


def _fits(task: Task, step: TaskStep | None) -> bool:
    """Whether the newest step in the attempt log of a task can have led to its state."""
    if step is None:
        return not task.placed
    if task.ended_on:
        return step.kind in ("placed", "started")
    match task.state:
        case TaskState.PLACED | TaskState.RUNNING:
            return step.kind == {PLACED: "placed", RUNNING: "started"}[task.state] and step.attempt == task.attempt
        case TaskState.SUCCEEDED:
            return step.kind == "succeeded"
        case TaskState.FAILED:
            return step.kind in ("failed", "lost", "result-lost") and not step.again
        case _:  # it waits, or was canceled while it waited
            return step.kind not in ("placed", "started")


class ReferenceModel:
    """The expected state of all jobs, executors and schedules."""

    def __init__(self) -> None:
        self.schedules: dict[str, ModelSchedule] = {}
        self.projects: dict[str, SetProject] = {"default": SetProject("default")}
        self.fired: set[tuple[int, int]] = set()  #: (uid of the schedule, time) of each run
        self.jobs: dict[int, ModelJob] = {}
        self.placements: dict[int, Placement] = {}  #: all placements, including ended ones
        self.executors: dict[str, Executor] = {}  #: executors that are alive
        self.hold_ms = self.hold_revision = 0
        self.drained: dict[str, int] = {}  #: by name of the executor: deadline of the drain; 0: none
        self.acknowledged: dict[tuple[str, str, str], int] = {}  #: the revision by subject
        self.wall_ms = 0
        self.limits = ModelLimits()
        self.rounds: dict[tuple[int, str], list[End]] = {}  #: the ends so far of each running gang
        self.unstarted: ModelSchedule | None = None  #: the last command could not start its run

    def apply(self, now_ms: int, wall_ms: int, command: AnyCommand, reply: Reply) -> None:
        """Apply a command, and check the reply of the machine."""
        self.wall_ms = wall_ms
        unstarted = [(task, task.placement, needs) for task, needs in self._holders() if task.state is PLACED]
        if isinstance(command, FireSchedule):
            self._fire(command, now_ms, wall_ms, reply)
        else:
            self._apply(now_ms, command, reply)
        self._end_rounds(now_ms)
        for task, placement, needs in unstarted:
            if (task.state, task.placement) != (PLACED, placement):
                self.limits.starts += [(need, now_ms) for need in needs]
        if isinstance(command, DeleteProject) and command.name not in self.projects:
            self.limits.delete_project(command.name)
        self._settle()

    def start_follow_ups(self, state: State, revision: int) -> None:
        """Start the follow-ups that are due. Only their ids and uids are taken from the machine."""

        def start(name: str, cause: str, spec: JobSpec | None, project: str) -> int:
            if spec is None or project not in self.projects:
                return 0
            new = (job for job in state.jobs.values() if job.uid not in self.jobs and job.uid <= revision)
            (job,) = (job for job in new if job.id.rpartition(".on-")[0] == name)
            assert (job.spec.project, job.spec.groups[0].cause.state) == (project, cause)
            assert [replace(group, cause=None) for group in job.spec.groups] == list(spec.groups)
            self._add_job(job, state.now_ms)
            self._settle()
            return job.uid

        schedule, self.unstarted = self.unstarted, None
        if schedule and not (schedule.follow_up in self.jobs and self.jobs[schedule.follow_up].alive):
            spec = schedule.command.spec
            schedule.follow_up = start(schedule.command.name, "not-started", spec.on_failure, spec.project)
        while ended := [job for job in self.jobs.values() if not job.alive and job.followed is not job.status()]:
            for job in ended:
                job.followed, spec = job.status(), job.job.spec
                follow_up = {"failed": spec.on_failure, "succeeded": spec.on_success}.get(job.followed)
                start(job.job.id, job.followed, follow_up, spec.project)

    def _settle(self) -> None:
        for job in self.jobs.values():
            failed = sum(task.state is TaskState.FAILED for task in job.all()) + job.dropped_failed
            if (
                job.job.spec.max_failures
                and failed - job.failed_before >= job.job.spec.max_failures
                and not job.closed
            ):
                job.failed = True
                job.cancel_waiting()
            job.paused = job.paused and job.alive and not job.closed
            job.ended_once = job.ended_once or not job.alive

    def _apply(self, now_ms: int, command: AnyCommand, reply: Reply) -> None:
        match command:
            case SubmitJob() if isinstance(reply.error, ResourceExhausted):
                assert not self.within_quotas(command.spec), "rejected although no quota is reached"
            case AddGroup() if isinstance(reply.error, ResourceExhausted):
                assert not self.can_queue(self.jobs[command.uid].job.spec.project, command.group.count)
            case RetryTasks():
                self._retry(command, now_ms, reply)
            case _ if reply.error is not None:
                assert isinstance(reply.error, Rejected)
            case SubmitJob():
                assert reply.value.token == command.token
                self._start(reply.value, now_ms)
            case CancelJob():
                self._cancel(self._by_id(command.job_id))
            case PauseJob():
                job = self._by_id(command.job_id)
                job.paused = job.alive and not job.closed
            case ResumeJob():
                self._by_id(command.job_id).paused = False
            case ExpireJob():
                self._expire(command, now_ms, reply)
            case DeleteJob():
                for uid, job in list(self.jobs.items()):
                    if job.job.id == command.job_id and command.uid in (0, uid):
                        assert not job.alive
                        del self.jobs[uid]
            case RegisterExecutor():
                executor = reply.value
                old = self.executors.get(command.uid)
                if old is not None and old.incarnation != executor.incarnation:
                    assert old.boot_id != command.boot_id
                    self._lose(old, now_ms)
                assert all(e.name != command.name or e.uid == command.uid for e in self.executors.values())
                self.executors[command.uid] = executor
            case ExpireExecutor():
                executor = self.executors.get(command.uid)
                if executor is not None and executor.incarnation == command.incarnation:
                    del self.executors[command.uid]
                    self._lose(executor, now_ms)
            case PlaceTasks():
                for placement in reply.value:
                    self._place(placement, now_ms)
                for placement in reply.value:
                    if self._spec(placement.uid, placement.group).gang:
                        assert all(task.state is PLACED for task in self.jobs[placement.uid].tasks[placement.group])
            case TaskEvents():
                ignored = sum(not self._event(command, event, now_ms) for event in command.events)
                assert reply.value == ignored
            case BlockTasks():
                self._block(command)
            case PreemptTasks():
                self._preempt(command)
            case RerunLost():
                self._rerun(command, now_ms)
            case DrainExecutor():
                ends_ms = [] if command.deadline_ms is None else [max(1, now_ms + command.deadline_ms)]
                ends_ms += [self.drained[command.name]] if self.drained.get(command.name) else []
                self.drained[command.name] = min(ends_ms, default=0)
            case UndrainExecutor():
                self.drained.pop(command.name, None)
            case SetHold(counts_down=0):
                self.hold_ms, self.hold_revision = max(self.hold_ms, command.left_ms), reply.revision
            case SetHold() if command.counts_down == self.hold_revision:
                self.hold_ms = min(self.hold_ms, command.left_ms)
            case Acknowledge(subject, revision):
                self.acknowledged[subject] = max(self.acknowledged.get(subject, 0), min(revision, reply.revision))
            case SetLimit():
                self.limits.set(command)
            case SetProject():
                self.projects[command.name] = command
                assert reply.value.data_bytes_max == command.data_bytes_max
            case DeleteProject(has_no_jobs=True) if command.name != "default":
                pass  # it only completes a deletion that has begun
            case DeleteProject():
                assert command.name == "default" or not self.usage(command.name)[0]
                if not command.has_no_jobs:
                    self.projects.pop(command.name, None)
                if command.name != "default" and not command.has_no_jobs:
                    self.schedules = {
                        name: one for name, one in self.schedules.items() if one.command.spec.project != command.name
                    }
                self.projects.setdefault("default", SetProject("default"))
            case PutSchedule():
                uid = reply.value.uid
                known = self.schedules.setdefault(
                    command.name, ModelSchedule(uid, command, command.next_at_ms, bool(command.paused))
                )
                assert (known.uid, known.command.token) == (uid, command.token)
            case PauseSchedule():
                schedule = self.schedules[command.name]
                if schedule.paused != command.paused:
                    schedule.paused = command.paused
                    schedule.next_ms = command.next_at_ms and schedule.unhandled_from(command.next_at_ms)
            case DeleteSchedule():
                del self.schedules[command.name]
            case TriggerSchedule():
                if self._start(reply.value, now_ms):
                    self._add_run(self.schedules[command.name], reply.value)
            case AddGroup():
                self._add(command, reply)
            case AppendCalls():
                self._append(command)
            case CloseGroups():
                self._seal(command, reply)
            case CancelTasks():
                self._cancel_tasks(command, reply)

    def _retry(self, command: RetryTasks, now_ms: int, reply: Reply) -> None:
        job = self._by_id(command.job_id)
        if job.retried_by == command.token:
            assert reply.error is None
            return
        indexes = range(*command.tasks[0]) if command.tasks else None
        if not job.can_retry(command.group, indexes):
            assert isinstance(reply.error, Rejected)
        elif job.job.spec.project not in self.projects:
            assert isinstance(reply.error, NotFound)
        elif not self.within_quotas(job.job.spec):
            assert isinstance(reply.error, ResourceExhausted)
        else:
            assert reply.error is None
            job.retry(command.group, indexes, now_ms)
            job.retried_by = command.token

    def _start(self, job: Job, now_ms: int) -> bool:
        """Add a job. Returns: whether it is new."""
        if job.uid in self.jobs:
            return False
        assert self.within_quotas(job.spec)
        self._add_job(job, now_ms)
        return True

    def _add_job(self, job: Job, now_ms: int) -> None:
        spec = job.spec
        assert all(other.job.id != spec.id for other in self.jobs.values())
        tasks = {group.name: [Task() for _ in range(group.count)] for group in spec.groups}
        policies = {group.name: group.retry for group in spec.groups}
        self.jobs[job.uid] = ModelJob(job, tasks, policies, {group.name: group for group in spec.groups}, now_ms)

    def usage(self, project: str) -> tuple[int, int, int]:
        """Return the numbers of active jobs, of waiting tasks, and of running tasks that are not blocked."""
        jobs = [job for job in self.jobs.values() if job.job.spec.project == project]
        tasks = [task for job in jobs for task in job.all()]
        waiting = sum(task.state is WAITING for task in tasks)
        return (
            sum(job.alive for job in jobs),
            waiting,
            sum(bool(task.placement or task.ended_on) and not task.blocked for task in tasks),
        )

    def within_quotas(self, spec: JobSpec) -> bool:
        """Whether the quotas of the project allow the job."""
        project, specs = self.projects[spec.project], [job.job.spec for job in self.jobs.values() if job.alive]
        jobs = sum(one.project == spec.project and not (one.groups and one.groups[0].cause) for one in specs)
        tasks = max(sum(group.count for group in one.groups) for one in all_specs(spec))
        return not (0 < project.jobs_max <= jobs) and self.can_queue(spec.project, tasks)

    def can_queue(self, name: str, tasks: int) -> bool:
        """Whether the quota of the project allows `tasks` more waiting tasks."""
        return not tasks or not 0 < self.projects.get(name, SetProject(name)).tasks_max < self.usage(name)[1] + tasks

    def has_slots(self, project: str) -> bool:
        known = self.projects.get(project, SetProject(project))
        return not 0 < known.slots_max <= self.usage(project)[2]

    def _cancel(self, job: ModelJob) -> None:
        if job.alive and not job.closed:
            job.canceled = True
            job.cancel_waiting()

    def _fire(self, command: FireSchedule, now_ms: int, wall_ms: int, reply: Reply) -> None:
        assert reply.error is None
        schedule = self.schedules.get(command.name)
        if (
            schedule is None
            or (schedule.uid, schedule.next_ms) != (command.uid, command.due_at_ms)
            or schedule.paused
            or not schedule.next_ms
            or not command.due_at_ms <= command.at_ms <= wall_ms
            or 0 < command.next_at_ms <= command.at_ms
        ):
            assert reply.value is None
            return
        schedule.next_ms = command.next_at_ms and schedule.unhandled_from(command.next_at_ms)
        if command.job_id:
            schedule.handled.append((command.at_ms, command.next_at_ms or command.at_ms + 1))
        live = [self.jobs[uid] for uid in schedule.runs if uid in self.jobs and self.jobs[uid].alive]
        taken = any(job.job.id == command.job_id for job in self.jobs.values())
        overlap = schedule.command.overlap
        full = schedule.command.spec.project not in self.projects or not self.within_quotas(schedule.command.spec)
        if not command.job_id or taken or full or (live and overlap == "skip"):
            self.unstarted = None if command.job_id and live and overlap == "skip" else schedule
            assert reply.value is None
            return
        assert (schedule.uid, command.at_ms) not in self.fired, "each time starts at most one run"
        self.fired.add((schedule.uid, command.at_ms))
        assert reply.value.id == command.job_id
        assert self._start(reply.value, now_ms)
        self._add_run(schedule, reply.value)

    def _add_run(self, schedule: ModelSchedule, job: Job) -> None:
        for uid in schedule.runs:
            if uid in self.jobs and self.jobs[uid].alive and schedule.command.overlap != "allow":
                assert schedule.command.overlap == "replace"
                self._cancel(self.jobs[uid])
        schedule.runs.append(job.uid)

    def _add(self, command: AddGroup, reply: Reply) -> None:
        job, group = self.jobs[command.uid], command.group
        assert reply.value.uid == command.uid
        if command.number == job.numbers + 1:
            job.numbers += 1
            for name in command.drop:
                job.drop(name)
            self._insert(job, group)

    def _append(self, command: AppendCalls) -> None:
        job = self.jobs[command.uid]
        if command.number == job.numbers + 1:
            assert job.open
            assert not job.closed
            job.numbers += 1
            for name in command.drop:
                job.drop(name)
            job.tasks[command.group] += [Task() for _ in msgpack.decode(command.items)]

    def _insert(self, job: ModelJob, group: GroupSpec) -> None:
        assert job.open
        assert not job.closed
        job.tasks[group.name] = [Task() for _ in range(group.count)]
        job.policies[group.name] = group.retry
        job.specs[group.name] = group
        job.added.append(group.name)

    def _seal(self, command: CloseGroups, reply: Reply) -> None:
        job = self.jobs.get(command.uid)
        fails = job is not None and job.alive and not job.closed and bool(command.failure)
        assert reply.value is fails
        if job is not None and fails:
            job.failed = True
            job.cancel_waiting()
        elif job is not None and job.open and not job.closed:
            for name in () if job.sealed else command.drop:
                job.drop(name)
            job.sealed = True

    def _cancel_tasks(self, command: CancelTasks, reply: Reply) -> None:
        job = self.jobs.get(command.uid)
        tasks = job.tasks.get(command.group, []) if job is not None and not job.closed else []
        selected = dict(list(enumerate(tasks))[command.start : command.stop])
        revoked = [i for i, task in selected.items() if task.state is WAITING]
        assert [i for start, stop in reply.value for i in range(start, stop)] == revoked
        for task in selected.values():
            if task.state is WAITING:
                task.move(TaskState.CANCELED)
            elif command.force and task.placement:
                task.revoked = True

    def _by_id(self, id: str) -> ModelJob:
        return next(job for job in self.jobs.values() if job.job.id == id)

    def _expire(self, command: ExpireJob, now_ms: int, reply: Reply) -> None:
        job = self.jobs.get(command.uid)
        if job is None or job.closed or not job.alive or job.ended_once:
            assert not reply.value
            return
        spec, waited_ms = job.job.spec, now_ms - job.submitted_ms
        late = bool(spec.job_timeout_ms) and waited_ms >= spec.job_timeout_ms
        late = late or (bool(spec.queue_timeout_ms) and not job.started and waited_ms >= spec.queue_timeout_ms)
        assert bool(reply.value) is late
        if late:
            job.failed = True
            job.cancel_waiting()

    def _place(self, placement: Placement, now_ms: int) -> None:
        executor = self.executors[placement.executor]
        assert executor.incarnation == placement.incarnation
        assert executor.name not in self.drained
        assert placement.id not in self.placements, "the id of a placement is unique"
        self.placements[placement.id] = placement
        job = self.jobs[placement.uid]
        assert not job.paused
        assert not job.closed
        tasks = job.tasks[placement.group]
        job.started = True
        job.attempts[placement.group] = max(job.attempts.get(placement.group, 0), placement.attempt)
        job.cursors[placement.group] = max(job.cursors.get(placement.group, 0), placement.stop)
        for i in range(placement.start, placement.stop):
            task = tasks[i]
            left = placement.left >> (i - placement.start) & 1
            assert bool(left) is (task.state is not TaskState.CANCELED)
            if not left:
                continue
            assert (task.attempt, task.failures, task.lost_on) == (
                placement.attempt,
                placement.failures,
                placement.lost_on,
            )
            assert now_ms >= task.due_ms[0], "placed before it is due"
            assert self.limits_allow(placement.uid, placement.group, i, now_ms), "exceeds a limit"
            task.move(PLACED)
            task.placed = True
            task.placement = placement.id
            known = self.projects.get(job.job.spec.project, SetProject(job.job.spec.project))
            assert not 0 < known.slots_max < self.usage(known.name)[2], "exceeds the quota of the project"
        assert not self.overloads(executor, placement.uid, placement.group, 0)

    def _needs(self, uid: int, group: str, index: int) -> list[Need]:
        return needs_of(self.jobs[uid].job.spec.project, self._spec(uid, group).limits, index)

    def _holders(self) -> list[tuple[Task, list[Need]]]:
        """Return the placed tasks with what they hold."""
        return [
            (task, self._needs(uid, name, index))
            for uid, job in self.jobs.items()
            for name, tasks in job.tasks.items()
            for index, task in enumerate(tasks)
            if task.placement
        ]

    def limits_allow(self, uid: int, group: str, index: int, now_ms: int) -> bool:
        needs = self._needs(uid, group, index)
        holders = self._holders() if needs else []
        held = [need for _, own in holders for need in own]
        unstarted = [need for task, own in holders if task.state is PLACED for need in own]
        return all(self.limits.allows(need, held, unstarted, now_ms) for need in needs)

    def needs_free_slot(self, uid: int, group: str) -> bool:
        return bool(self._spec(uid, group).limits)

    def overloads(self, executor: Executor, uid: int, group: str, more: int) -> str:
        """Return which limit an executor would exceed with `more` tasks of a group; empty: none."""
        spec = self._spec(uid, group)
        most = spec.placement.max_per_executor
        if most and self._tasks_on(executor, blocked=True).count((uid, group)) + more > most:
            return "tasks of the group"
        running = self._tasks_on(executor) + [(uid, group)] * more
        if len(running) > executor.slots * (1 + BOUNDS.backlog_per_slot_max):
            return "tasks"
        for name in spec.resources:
            needs = sorted((self._spec(*key).resources.get(name, 0) for key in running), reverse=True)
            limit = executor.capacity.get(name, 10**30 if name in ("cpu", "memory") else 0)
            if sum(needs[: executor.slots]) > limit:  # the largest needs that can run at the same time
                return name
        return ""

    def _spec(self, uid: int, group: str) -> GroupSpec:
        return self.jobs[uid].specs[group]

    def _tasks_on(self, executor: Executor, *, blocked: bool = False) -> list[tuple[int, str]]:
        """Return the job and group of each task on an executor. `blocked`: include blocked tasks."""
        return [
            (uid, name)
            for uid, job in self.jobs.items()
            for name, tasks in job.tasks.items()
            for task in tasks
            if task.placement and self.placements[task.placement].incarnation == executor.incarnation
            if blocked or not task.blocked
        ]

    def fits(self, executor: Executor, uid: int, group: str, target: int) -> bool:
        """Whether an executor can get one more task of a group, if at most `target` tasks can be placed on it."""
        labels, running = executor.labels, self._tasks_on(executor)
        limited = min(executor.slots, sum(self.needs_free_slot(*task) for task in running))
        depth = 0 if self.needs_free_slot(uid, group) else BOUNDS.backlog_per_slot_max
        room = executor.slots + (executor.slots - limited) * depth  # tasks with limits have no backlog
        wanted = all(selects(selector, labels.get(selector.key)) for selector in self._spec(uid, group).selectors)
        return (
            wanted
            and executor.name not in self.drained
            and len(running) < min(target, room)
            and not self.overloads(executor, uid, group, 1)
        )

    def avoids(self, executor: Executor, uid: int, group: str, targets: dict[str, int], now_ms: int) -> bool:
        """Whether all tasks of the group that are due avoid this executor because they were lost."""
        due = [task for task in self.jobs[uid].tasks[group] if task.state is WAITING and task.due_ms[0] <= now_ms]
        spec = self._spec(uid, group)
        able = [
            other
            for other in self.executors.values()
            if other.name not in self.drained
            and len(self._tasks_on(other)) < targets[other.uid]
            and all(selects(selector, other.labels.get(selector.key)) for selector in spec.selectors)
            and all(
                need <= other.capacity.get(name, 10**30 * (name == "cpu")) for name, need in spec.resources.items()
            )
        ]
        suspects = [
            task
            for job in self.jobs.values()
            for task in job.all()
            if task.placement and len(task.lost_on) >= SUSPECT_LOSSES
        ]

        def avoided_by(task: Task) -> bool:
            if not task.lost_on or now_ms >= task.due_ms[0] + APART_MS:
                return False
            if executor.uid in task.lost_on and any(other.uid not in task.lost_on for other in able):
                return True
            there = [one for one in suspects if self.placements[one.placement].executor == executor.uid]
            return len(task.lost_on) >= SUSPECT_LOSSES and bool(there)

        return bool(due) and all(map(avoided_by, due))

    def must_be_placed(self, uid: int, group: str, now_ms: int) -> bool:
        """Whether a task of the group must be placed now if there is room for it."""
        job = self.jobs[uid]
        due = any(
            task.state is WAITING and task.due_ms[1] <= now_ms and self.limits_allow(uid, group, index, now_ms)
            for index, task in enumerate(job.tasks[group])
        )
        ready = not job.paused and not job.closed
        return due and ready and self.has_slots(job.job.spec.project)

    def _running(self, placement: Placement, start: int, stop: int) -> dict[int, Task]:
        """Return the tasks in [start, stop) that have not ended in this placement, by index."""
        tasks = self.jobs[placement.uid].tasks.get(placement.group, [])
        return {i: task for i, task in enumerate(tasks) if start <= i < stop and task.placement == placement.id}

    def _block(self, command: BlockTasks) -> None:
        placement = self.placements.get(command.placement)
        if placement is not None and placement.uid in self.jobs:
            for index, task in self._running(placement, placement.start, placement.stop).items():
                task.blocked = index in command.tasks

    def _preempt(self, command: PreemptTasks) -> None:
        for preemption in command.preemptions:
            placement = self.placements.get(preemption.placement)
            if placement is not None and placement.uid in self.jobs:
                for index, task in self._running(placement, placement.start, placement.stop).items():
                    task.preempted |= (
                        index in preemption.tasks and self._spec(placement.uid, placement.group).preemptible
                    )

    def _event(self, command: TaskEvents, event: TaskEvent, now_ms: int) -> bool:
        """Apply an event. Returns: whether it changed anything."""
        placement = self.placements.get(event.placement)
        if placement is None or placement.uid not in self.jobs:
            return False
        if (placement.executor, placement.incarnation) != (command.executor, command.incarnation):
            return False
        if not placement.start <= event.start < event.stop <= placement.stop:
            return False
        if event.kind not in ("started", "succeeded", "failed", "canceled", "released"):
            return False
        job = self.jobs[placement.uid]
        tasks = self._running(placement, event.start, event.stop)
        if event.kind == "started":
            tasks = {i: task for i, task in tasks.items() if task.state is PLACED}
            for task in tasks.values():
                task.move(RUNNING)
            return bool(tasks)
        if not tasks or (event.results and len(tasks) < event.stop - event.start):
            return False
        stopped = {i: task for i, task in tasks.items() if task.preempted}
        if stopped and event.results:
            stopped = tasks
        others = {i: task for i, task in tasks.items() if i not in stopped}
        for part, end in ((stopped, TaskEvent(placement.id, event.start, event.stop, "canceled")), (others, event)):
            if part and job.specs[placement.group].gang:
                hold(self.rounds.setdefault((placement.uid, placement.group), []), placement, part, end)
            elif part:
                self._record(job, placement, part, end, now_ms)
        return True

    def _end_rounds(self, now_ms: int) -> None:
        for (uid, name), ends in list(self.rounds.items()):
            job = self.jobs[uid]
            if not all(task.ended_on for task in job.tasks[name]):
                continue
            del self.rounds[uid, name]
            cause = cause_of(ends)
            if cause is None:
                for end in ends:
                    self._record(job, end.placement, end.tasks, end.event, now_ms)
                continue
            if cause.event.kind == "lost":
                self._lose_tasks(job, cause.placement, cause.tasks, now_ms)
            else:
                self._record(job, cause.placement, cause.tasks, cause.event, now_ms)
            for end in [one for one in ends if one is not cause]:
                for task in end.tasks.values():
                    follow(task, cause.tasks[min(cause.tasks)])
                self._failed_rows(job, end.placement, end.tasks)

    def _record(
        self, job: ModelJob, placement: Placement, tasks: dict[int, Task], event: TaskEvent, now_ms: int
    ) -> None:
        for task in tasks.values():
            self._end(job, job.policies[placement.group], task, event, now_ms)
        if event.kind == "succeeded" and event.results:
            result = msgpack.decode(event.results)[0]
            kept = not isinstance(result, bytes)
            row = Row(placement, event.start, event.stop, "succeeded", kept, shared=kept and len(result) == 3)
            job.rows.append(row)
        self._failed_rows(job, placement, tasks)

    def _failed_rows(self, job: ModelJob, placement: Placement, tasks: dict[int, Task]) -> None:
        """Add a result row for each range of failed tasks."""
        for i, task in tasks.items():
            if task.state is not TaskState.FAILED:
                continue
            if i - 1 in tasks and tasks[i - 1].state is TaskState.FAILED:
                job.rows[-1].stop = i + 1
            else:
                job.rows.append(Row(placement, i, i + 1, "failed"))

    def _end(self, job: ModelJob, policy: RetryPolicy, task: Task, event: TaskEvent, now_ms: int) -> None:
        if event.kind == "succeeded":
            task.move(TaskState.SUCCEEDED)
        elif event.kind == "failed":
            is_fault = event.exit_code >= NOT_STARTED and not (event.final or job.closed or task.revoked)
            if is_fault and policy.attempts and len(task.lost_on) < BOUNDS.faults_free:
                task.lost_on += (self.placements[event.placement].executor,)
                task.wait(now_ms, now_ms + BOUNDS.fault_backoff_ms)
                return
            task.failures += 1
            reasons = {event.exit_code} if 0 < event.exit_code < NOT_STARTED else {event.exit_code, TASK_FAILED}
            excluded = policy.retry_on and not event.exception and reasons.isdisjoint(policy.retry_on)
            final = job.closed or event.final or excluded or 0 < policy.attempts <= task.failures
            if task.revoked:
                task.move(TaskState.CANCELED)
            elif final:
                task.move(TaskState.FAILED)
            else:
                task.back_off(policy, now_ms)
        elif job.closed:
            task.move(TaskState.CANCELED)
        else:
            task.wait(now_ms, now_ms)

    def _lose(self, executor: Executor, now_ms: int) -> None:
        for placement in self.placements.values():
            if placement.incarnation != executor.incarnation or placement.uid not in self.jobs:
                continue
            job = self.jobs[placement.uid]
            tasks = self._running(placement, placement.start, placement.stop)
            if tasks and job.specs[placement.group].gang:
                lost = TaskEvent(placement.id, placement.start, placement.stop, "lost")
                hold(self.rounds.setdefault((placement.uid, placement.group), []), placement, tasks, lost)
            else:
                self._lose_tasks(job, placement, tasks, now_ms)

    def _lose_tasks(self, job: ModelJob, placement: Placement, tasks: dict[int, Task], now_ms: int) -> None:
        for task in tasks.values():
            task.lost_on += (placement.executor,)
            if job.closed or task.revoked:
                task.move(TaskState.CANCELED)
            elif len(set(task.lost_on)) < BOUNDS.lost_executors_max and len(task.lost_on) < BOUNDS.losses_max:
                task.wait(now_ms, now_ms)
            elif (policy := job.policies[placement.group]).attempts:
                task.move(TaskState.FAILED)
            else:
                while len(set(task.lost_on)) >= BOUNDS.lost_executors_max or len(task.lost_on) >= BOUNDS.losses_max:
                    task.lost_on = task.lost_on[1:]
                task.failures += 1
                task.back_off(policy, now_ms)
        self._failed_rows(job, placement, tasks)

    def _rerun(self, command: RerunLost, now_ms: int) -> None:
        job = self.jobs[command.uid]
        row = job.rows[command.row]
        assert row.outcome == "succeeded"
        keeper = self.executors.get(row.placement.executor)
        alive = keeper is not None and keeper.incarnation == row.placement.incarnation
        assert not row.dropped
        if job.closed or not row.kept or command.index in row.rerun:
            return
        if job.status() in JOB_TERMINAL and not command.is_retry:
            return
        if (alive or row.shared) and not command.missing:
            return
        lost = {(command.row, command.index)}
        if command.others_from >= 0 and not command.missing:
            for number, other in enumerate(job.rows):
                together = other.placement.incarnation == row.placement.incarnation and other.outcome == "succeeded"
                if number >= command.others_from and together and other.kept and not (other.shared or other.dropped):
                    lost |= {(number, index) for index in range(other.start, other.stop)}
        for number, index in lost:
            name = job.rows[number].placement.group
            if job.specs[name].gang and index not in job.rows[number].rerun:
                self._rerun_gang(job, name, now_ms)
            if index not in job.rows[number].rerun:
                job.rows[number].rerun.add(index)
                task = job.tasks[job.rows[number].placement.group][index]
                task.revoked = False
                task.failures, task.lost_on = 0, ()
                task.wait(now_ms, now_ms)

    def _rerun_gang(self, job: ModelJob, name: str, now_ms: int) -> None:
        for row in job.rows:
            if row.placement.group == name:
                row.rerun.update(range(row.start, row.stop))
        for task in job.tasks[name]:
            task.failures, task.lost_on = 0, ()
            task.wait(now_ms, now_ms)

    def check(self, state: State) -> None:
        """Raise AssertionError if a task, job, schedule or executor of the machine differs from the model."""
        assert {job.uid for job in state.jobs.values()}.union(state.deferred.rows) == set(self.jobs)
        for uid, mine in self.jobs.items():
            job = state.job_of(uid)
            assert job is not None
            assert job_state(state, job) is mine.status()
            for name, tasks in mine.tasks.items():
                self._check_tasks(state, job, name, tasks)
            rows = [row for _, row in results(state, uid, 0, 1_000)]
            kept = [row for row in mine.rows if not row.dropped]
            assert len(rows) == len(kept)
            for row, my in zip(rows, kept, strict=True):
                assert (row.group, row.start, row.stop, row.outcome, row.attempt, row.executor) == (
                    my.placement.group,
                    my.start,
                    my.stop,
                    my.outcome,
                    my.placement.attempt,
                    my.placement.executor,
                )
        alive = {executor.uid: executor.incarnation for executor in state.executors.values() if executor.alive}
        for name, schedule in self.schedules.items():
            mine = state.schedules[name]
            assert (mine.uid, mine.next_at_ms, mine.paused) == (schedule.uid, schedule.next_ms, schedule.paused)
            assert [uid for uid in mine.runs if uid in self.jobs] == [
                uid for uid in schedule.runs if uid in self.jobs
            ]
        assert state.schedules.keys() == self.schedules.keys()
        assert alive == {uid: executor.incarnation for uid, executor in self.executors.items()}
        assert {name: drain.deadline_at_ms for name, drain in state.drains.items()} == self.drained

    def _check_tasks(self, state: State, job: Job, name: str, tasks: list[Task]) -> None:
        shown: dict[int, Tasks] = {}
        for row in show_tasks(state, job, 10_000):
            if row.group == name:
                for index in range(row.start, row.stop):
                    assert index not in shown, f"task {index} is listed twice"
                    shown[index] = row
        steps = last_steps(
            state.attempt_logs.get(job.uid) or AttemptLog(job.uid), [(name, index) for index in range(len(tasks))]
        )
        for index, task in enumerate(tasks):
            row, step = shown[index], steps.get((name, index))
            assert _fits(task, step), (task, step)
            executor = self.placements[task.placement].executor if task.placement else task.ended_on or None
            assert (row.state, row.executor) == (task.state, executor), index
            assert task_state(state, job, name, index) == (row.state, row.attempt, row.executor)
            if task.state in (WAITING, PLACED, RUNNING):
                assert row.attempt == task.attempt, index
            if task.state is WAITING:
                assert task.due_ms[0] <= row.due_at_ms <= task.due_ms[1], index
                task.due_ms = (row.due_at_ms, row.due_at_ms)  # the exact time, including the jitter
