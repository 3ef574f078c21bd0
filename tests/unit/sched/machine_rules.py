"""The rules of `test_machine` for commands of users and executors, and for deadlines. `test_machine` has the rules
for placement and events."""

from hypothesis import strategies as st
from hypothesis.stateful import (
    initialize,
    precondition,
    rule,
)
from msgspec.structs import replace

from tests.unit.sched.machine_base import (
    NAMES,
    Base,
    capacities,
    follow_ups,
    groups,
    job_groups,
    limits,
    pick,
    projects,
    zones,
)
from tests.unit.sched.support import THREE_ATTEMPTS
from tiflow.errors import NotFound
from tiflow.sched.apply.admission import BOUNDS
from tiflow.sched.plan.duties import due, recalled
from tiflow.sched.plan.planner import first_places
from tiflow.sched.query.tasks import job_state
from tiflow.sched.state.commands import (
    FORMAT,
    Acknowledge,
    AddGroup,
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
    Preemption,
    PreemptTasks,
    PruneJobs,
    PutSchedule,
    RegisterExecutor,
    ResumeJob,
    RetryTasks,
    SetFormat,
    SetHold,
    SetLimit,
    SetProject,
    SubmitJob,
    SweepLimits,
    TaskEvent,
    TaskEvents,
    TriggerSchedule,
    UndrainExecutor,
)
from tiflow.sched.state.model import Job, JobState, Schedule, new_groups
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import Command, GroupSpec, JobSpec, Python


class Rules(Base):
    # Executors.

    @initialize(specs=job_groups(), extra=st.integers(0, 6), limits=st.just({}) | limits)
    def start(self, specs: tuple[GroupSpec, ...], extra: int, limits: dict[str, int]) -> None:
        """Start with two executors and a job. Otherwise most runs would spend half of their steps on this."""
        self.apply(SetFormat(FORMAT))
        self.register(NAMES[0], 1, {"gpu": 1, "cpu": 1_000}, {"zone": "a"})
        self.register(NAMES[1], 3, {"gpu": 2}, {})
        self.submit("a", specs, 50, limits)
        self.place(extra, 100)

    @rule(name=st.sampled_from(NAMES), slots=st.integers(1, 3), capacity=capacities, labels=zones)
    def register(self, name: str, slots: int, capacity: dict[str, int], labels: dict[str, str]) -> None:
        """An executor starts. If it was alive, the new process replaces the old one."""
        self.boots += 1
        boot = f"boot-{self.boots}"
        self.apply(RegisterExecutor(f"uid-{name}", boot, name, "h:1", slots, labels, capacity=capacity))

    @rule(data=st.data())
    @precondition(lambda self: self.machine.state.executors)
    def register_again(self, data: st.DataObject) -> None:
        """A process repeats its registration: no effect if it is alive, and a new one if its lease had expired."""
        executor = pick(data, list(self.machine.state.executors.values()))
        registered = self.apply(
            RegisterExecutor(executor.uid, executor.boot_id, executor.name, "h:1", executor.slots)
        )
        assert not executor.alive or registered == executor

    @rule(data=st.data())
    def register_under_a_taken_name(self, data: st.DataObject) -> None:
        executor = pick(data, self.alive)
        assert self.apply(RegisterExecutor("another uid", "b", executor.name, "h:1", 1)) is None

    @rule(data=st.data())
    @precondition(lambda self: len(self.alive) > 1)  # otherwise most runs would end without executors
    def expire(self, data: st.DataObject) -> None:
        executor = pick(data, self.alive)
        self.apply(ExpireExecutor(executor.uid, executor.incarnation))

    @rule(data=st.data(), older=st.integers(1, 20))
    def expire_an_older_incarnation(self, data: st.DataObject, older: int) -> None:
        executor = pick(data, self.alive)
        self.apply(ExpireExecutor(executor.uid, executor.incarnation - older))
        assert self.machine.state.executors[executor.uid] == executor

    @rule(data=st.data(), deadline_ms=st.sampled_from([None, None, 0, 3_000]))
    @precondition(lambda self: self.alive)
    def drain(self, data: st.DataObject, deadline_ms: int | None) -> None:
        """A repeat, for example by a client that got no reply, does not change the deadline."""
        names = [executor.name for executor in self.machine.state.executors.values()]
        command = DrainExecutor(pick(data, names), deadline_ms)
        drain = self.apply(command)
        self.now_ms += 1
        assert self.apply(command).deadline_at_ms == drain.deadline_at_ms

    @rule(data=st.data())
    @precondition(lambda self: self.machine.state.executors)
    def undrain(self, data: st.DataObject) -> None:
        drained = list(self.machine.state.drains)
        self.apply(UndrainExecutor(pick(data, drained or [self.alive[0].name])))

    @rule(left_ms=st.sampled_from([0, 1_000, 9_000]), older=st.sampled_from([None, 0, 1]))
    def hold(self, left_ms: int, older: int | None) -> None:
        """A hold begins or is counted down, perhaps by a leader that has not seen its extension."""
        old = self.machine.state.hold
        self.apply(SetHold(left_ms, counts_down=0 if old is None or older is None else old.revision - older))
        new = self.machine.state.hold
        assert (new.left_ms if new else 0) == self.reference.hold_ms

    @rule(name=st.sampled_from("ab"), revision=st.integers(1, 100))
    def acknowledge(self, name: str, revision: int) -> None:
        self.apply(Acknowledge(("job", name, "failed"), revision))
        rows = self.machine.state.acknowledgements
        assert {subject: row.revision for subject, row in rows.items()} == self.reference.acknowledged

    @rule()
    def drain_an_unknown_executor(self) -> None:
        replies = self.propose(DrainExecutor("unknown"), UndrainExecutor("unknown"))
        assert all(isinstance(reply.error, NotFound) for reply in replies)
        assert "unknown" not in self.machine.state.drains

    @rule()
    @precondition(lambda self: self.machine.state.drains)
    def stop_tasks_of_drained_executors(self) -> None:
        """Drained executors report that they have stopped the recalled tasks."""
        state = self.machine.state
        for uid, ids in recalled(state, max(self.now_ms, state.now_ms)).items():
            deadline_ms = self.reference.drained[state.executors[uid].name]
            assert 0 < deadline_ms <= max(self.now_ms, state.now_ms)
            mine = list(state.placements_on(uid))
            assert ids == tuple(row.id for row in mine)
            for row in mine:
                stopped = TaskEvent(row.id, row.start, row.stop, "canceled")
                self.apply(TaskEvents(row.executor, row.incarnation, (stopped,)))
        assert not recalled(state, max(self.now_ms, state.now_ms))

    # Jobs.

    @rule(
        id=st.sampled_from("abcd"),
        specs=job_groups(),
        priority=st.sampled_from([50, 50, 60]),
        limits=st.just({}) | limits,
        project=projects,
        at_once=st.booleans(),
    )
    def submit(
        self,
        id: str,
        specs: tuple[GroupSpec, ...],
        priority: int,
        limits: dict[str, int],
        project: str = "default",
        at_once: bool = False,
    ) -> None:
        """Submit a job. `at_once`: place its first tasks in the same entry."""
        self.tokens += 1
        spec, token = JobSpec(id, specs, priority, project=project, **limits), f"token-{self.tokens}"
        submit = SubmitJob(spec, token, self.now_ms)
        if not at_once:
            self.apply(submit)
            return
        new, state = Job(id, 0, spec, token, 0), self.machine.state
        first = first_places(state, new, new_groups(new), {executor.uid: 10 for executor in self.alive})
        reply, placed = self.propose(submit, PlaceTasks(first, id, token))
        for placement in placed.value:
            assert placement.uid == reply.value.uid
            assert state.active(placement.executor) <= state.executors[placement.executor].slots
        if reply.error is None and not state.project(project).slots_max:
            assert len(placed.value) == len(first)

    @rule(data=st.data())
    @precondition(lambda self: self.jobs)
    def submit_again(self, data: st.DataObject) -> None:
        job = pick(data, self.jobs)
        repeated = self.apply(SubmitJob(job.spec, job.token, job.submitted_at_ms))
        assert repeated == (job if job.token else None)  # no client has submitted a follow-up

    @rule(project=projects, name=st.sampled_from(["shared", "keyed"]), paused=st.sampled_from([False, False, True]))
    def pause_and_sweep_limits(self, project: str, name: str, paused: bool) -> None:
        self.propose(SetLimit(project, name, paused=paused), SweepLimits())

    @rule(id=st.sampled_from("abcd"))
    def submit_too_late(self, id: str) -> None:
        spec = JobSpec(id, (GroupSpec("g", Command(("true",)), retry=THREE_ATTEMPTS),))
        stale_ms = self.machine.state.now_ms - BOUNDS.submit_window_ms - 1
        assert self.apply(SubmitJob(spec, "late", stale_ms)) is None

    @rule(data=st.data())
    @precondition(lambda self: len(self.jobs) > 1)
    def cancel(self, data: st.DataObject) -> None:
        self.apply(CancelJob(pick(data, self.jobs).id))

    @rule(data=st.data(), exact=st.booleans())
    @precondition(lambda self: self.jobs)
    def pause(self, data: st.DataObject, exact: bool) -> None:
        """Pause a job twice, like a client that got no reply."""
        job = pick(data, self.jobs)
        command = PauseJob(job.id, job.uid if exact else 0)
        self.apply(command)
        paused = self.machine.state.jobs[job.id]
        self.apply(command)
        assert self.machine.state.jobs[job.id] == paused

    @rule(data=st.data(), uid=st.sampled_from([0, 0, 10_000]))
    @precondition(lambda self: self.jobs)
    def resume(self, data: st.DataObject, uid: int) -> None:
        """Resume a job, or use the uid of an older or newer job with the same id."""
        paused = [job for job in self.jobs if job.paused]
        self.apply(ResumeJob(pick(data, paused or self.jobs).id, uid))

    @rule(data=st.data(), scope=st.sampled_from(["", "", "", "group", "tasks"]))
    @precondition(lambda self: any(job.ended_at_ms for job in self.jobs))
    def retry(self, data: st.DataObject, scope: str) -> None:
        """Retry an ended job twice, like a client that got no reply."""
        ended = [job for job in self.jobs if job.ended_at_ms]
        job = pick(data, [job for job in ended if job_state(self.machine.state, job) != JobState.SUCCEEDED] or ended)
        groups = [group for group in self.machine.state.groups_of(job) if group.count]
        group, tasks = "", ()
        if scope and groups:
            group, count = (chosen := pick(data, groups)).name, chosen.count
            start = data.draw(st.integers(0, count - 1))
            tasks = ((start, data.draw(st.integers(start + 1, count))),) if scope == "tasks" else ()
        self.tokens += 1
        command = RetryTasks(job.id, f"token-{self.tokens}", group=group, tasks=tasks)
        if self.apply(command) is not None:
            again = self.machine.state.jobs[job.id]
            self.apply(command)
            assert self.machine.state.jobs[job.id] == again

    @rule(gone=st.booleans())
    def expire_jobs(self, gone: bool) -> None:
        """Apply the commands that the leader proposes for deadlines. Then none are due."""
        now_ms = max(self.now_ms, self.machine.state.now_ms)
        uids = [0, *(job.uid for job in self.jobs)] if gone else []
        for command in due(self.machine.state, (), now_ms, uids):
            fails = self.apply(command)
            assert fails or isinstance(command, CloseGroups), "a deadline may have passed before"
        assert not due(self.machine.state, (), now_ms, uids)

    @rule(data=st.data())
    @precondition(lambda self: self.jobs)
    def expire_a_job_too_early(self, data: st.DataObject) -> None:
        """For example by a leader whose clock was ahead, or that repeats the command."""
        self.apply(ExpireJob(pick(data, self.jobs).uid))

    @rule(data=st.data(), exact=st.booleans())
    @precondition(lambda self: len(self.jobs) > 2)
    def delete(self, data: st.DataObject, exact: bool) -> None:
        job = pick(data, self.jobs)
        self.apply(DeleteJob(job.id, job.uid if exact else 0))

    # Projects.

    @rule(
        name=projects,
        slots=st.sampled_from([0, 1, 5]),
        tasks=st.sampled_from([0, 0, 9]),
        jobs=st.sampled_from([0, 0, 2]),
        weight=st.integers(1, 3),
        data=st.sampled_from([0, 1 << 40]),
    )
    def set_project(self, name: str, slots: int, tasks: int, jobs: int, weight: int, data: int) -> None:
        self.apply(SetProject(name, slots, tasks, jobs, weight, data))

    @rule(name=projects)
    def delete_project(self, name: str) -> None:
        self.apply(DeleteProject(name))
        if name != "default":
            self.apply(DeleteProject(name, has_no_jobs=True))

    # Schedules. They use the wall clock, which is `now_ms` here and may step back.

    @property
    def schedules(self) -> list[Schedule]:
        return list(self.machine.state.schedules.values())

    @rule(
        name=st.sampled_from("st"),
        specs=job_groups(),
        overlap=st.sampled_from(("skip", "allow", "replace")),
        in_ms=st.sampled_from([1, 900]),
        paused=st.sampled_from([False, False, False, True]),
        project=projects,
        on_failure=st.none() | follow_ups,
    )
    def put_schedule(
        self,
        name: str,
        specs: tuple[GroupSpec, ...],
        overlap: str,
        in_ms: int,
        paused: bool,
        project: str,
        on_failure: JobSpec | None,
    ) -> None:
        """Create a schedule twice, like a client that got no reply."""
        self.tokens += 1
        command = PutSchedule(
            name,
            JobSpec("", specs, project=project, on_failure=on_failure),
            "* * * * *",
            "UTC",
            f"token-{self.tokens}",
            overlap,
            "skip",
            self.now_ms + in_ms,
            paused,
        )
        assert self.apply(command) == self.apply(command)

    @rule(data=st.data(), late_ms=st.sampled_from([0, 0, 900]), missed=st.sampled_from([False, False, True]))
    @precondition(lambda self: self.machine.state.fires)
    def fire(self, data: st.DataObject, late_ms: int, missed: bool) -> None:
        """A leader starts the next run, and another leader tries the same with other values."""
        at_ms, name = pick(data, self.machine.state.fires)
        self.now_ms = max(self.now_ms, at_ms + late_ms)
        schedule = self.machine.state.schedules[name]
        job_id = "" if missed else f"{name}-{at_ms + late_ms}"
        next_ms = data.draw(st.sampled_from([at_ms + late_ms + 1_000] * 3 + [0]))
        command = FireSchedule(name, schedule.uid, at_ms, at_ms + late_ms, job_id, next_ms)
        self.propose(command, replace(command, job_id=f"{name}-again", next_at_ms=next_ms + 5))
        assert self.machine.state.schedules[name].next_at_ms == next_ms

    @rule(data=st.data(), off=st.sampled_from([(1, 0, 0), (-1, 0, 0), (0, 1, 0), (0, 0, 1_000_000), (0, 0, -1)]))
    @precondition(lambda self: self.schedules)
    def fire_wrongly(self, data: st.DataObject, off: tuple[int, int, int]) -> None:
        """With the uid of another schedule, for another time, too early, or while the schedule is paused."""
        one = pick(data, self.schedules)
        due_ms = one.next_at_ms or self.now_ms
        command = FireSchedule(
            one.name, one.uid + off[0], due_ms + off[1], due_ms + off[2], "ignored", due_ms + off[2] + 1
        )
        assert self.apply(command) is None
        if one.paused or not one.next_at_ms:
            assert self.apply(FireSchedule(one.name, one.uid, one.next_at_ms, self.now_ms, "ignored", 0)) is None
        assert self.machine.state.schedules[one.name] == one

    @rule(data=st.data(), paused=st.booleans(), in_ms=st.sampled_from([1, 900]))
    @precondition(lambda self: self.schedules)
    def pause_schedule(self, data: st.DataObject, paused: bool, in_ms: int) -> None:
        self.apply(PauseSchedule(pick(data, self.schedules).name, paused, 0 if paused else self.now_ms + in_ms))

    @rule(data=st.data())
    @precondition(lambda self: self.schedules)
    def trigger_schedule(self, data: st.DataObject) -> None:
        self.tokens += 1
        name = pick(data, self.schedules).name
        command = TriggerSchedule(name, f"{name}-t{self.tokens}", f"token-{self.tokens}", self.now_ms)
        job, again = self.apply(command), self.apply(command)
        assert (job and job.uid) == (again and again.uid)

    @rule(data=st.data())
    @precondition(lambda self: len(self.schedules) > 1)
    def delete_schedule(self, data: st.DataObject) -> None:
        name = pick(data, self.schedules).name
        self.propose(DeleteSchedule(name), DeleteSchedule(name))

    # Open jobs.

    @rule(id=st.sampled_from("abcd"), specs=st.lists(groups, max_size=1))
    def submit_open(self, id: str, specs: list[GroupSpec]) -> None:
        self.submit(id, specs, 50, {"open": True})

    @rule(data=st.data(), spec=groups, off=st.sampled_from([1, 1, 1, 1, 0, -1, 2]), drop=st.booleans())
    @precondition(lambda self: any(job.spec.open for job in self.jobs))
    def add_group(self, data: st.DataObject, spec: GroupSpec, off: int, drop: bool) -> None:
        """Add a group with the next number, a used one, or one that is too high. `drop` may name active groups."""
        job = pick(data, [job for job in self.jobs if job.spec.open])
        names = tuple(group.name for group in self.machine.state.groups_of(job)) if drop else ()
        number = job.added + off
        self.apply(AddGroup(job.uid, number, replace(spec, name=f"x{number % 3}"), names))

    @rule(data=st.data(), count=st.integers(1, 3), off=st.sampled_from([1, 1, 1, 0, 2]), drop=st.booleans())
    @precondition(lambda self: any(job.spec.open for job in self.jobs))
    def append_calls(self, data: st.DataObject, count: int, off: int, drop: bool) -> None:
        job = pick(data, [job for job in self.jobs if job.spec.open])
        items, number = items_encode(range(count)), job.added
        if (job.uid, "calls") not in self.machine.state.groups:
            number += 1
            spec = GroupSpec("calls", Python("m:f", attached=True), count, items, retry=THREE_ATTEMPTS)
            self.apply(AddGroup(job.uid, number, spec))
        self.apply(AppendCalls(job.uid, number + off, "calls", items[0], ("x0", "x1") if drop else ()))

    @rule(data=st.data(), failure=st.sampled_from(["", "", "its client is gone"]))
    @precondition(lambda self: self.jobs)
    def seal(self, data: st.DataObject, failure: str) -> None:
        job = pick(data, [job for job in self.jobs if job.spec.open] or self.jobs)
        names = tuple(group.name for group in self.machine.state.groups_of(job))
        self.apply(CloseGroups(job.uid, failure, names[: data.draw(st.integers(0, 2))]))

    @rule(data=st.data(), force=st.booleans(), off=st.sampled_from([0, 0, 1]))
    @precondition(lambda self: any(group.count for group in self.machine.state.groups.values()))
    def revoke(self, data: st.DataObject, force: bool, off: int) -> None:
        """Cancel some tasks of a group, or of an unknown one, or beyond its end."""
        group = pick(data, [group for group in self.machine.state.groups.values() if group.count])
        start = data.draw(st.integers(0, group.count - 1))
        stop = data.draw(st.integers(start + 1, group.count)) + off
        self.apply(CancelTasks(group.uid + off, group.name, start, stop, force))

    @rule(data=st.data(), tasks=st.sets(st.integers(0, 12)))
    @precondition(lambda self: self.placements)
    def preempt(self, data: st.DataObject, tasks: set[int]) -> None:
        """Preempt some tasks of a placement, even if they do not allow it or are not in that placement."""
        self.apply(PreemptTasks((Preemption(pick(data, self.placements).id, tuple(tasks), "to make room"),)))

    # Tasks that wait for other jobs.

    @rule(data=st.data(), tasks=st.sets(st.integers(0, 12)))
    @precondition(lambda self: self.placements)
    def block(self, data: st.DataObject, tasks: set[int]) -> None:
        """Block some tasks of a placement, including tasks that it does not have. A repeat has no effect."""
        command = BlockTasks(pick(data, self.placements).id, tuple(tasks))
        self.apply(command)
        before = self.machine.state.placements.copy()
        self.apply(command)
        assert self.machine.state.placements == before

    @rule()
    @precondition(lambda self: self.machine.state.tasks_blocked)
    def unblock_all(self) -> None:
        """Afterwards there may be more running tasks than slots. No task is placed until enough have ended."""
        self.propose(*(BlockTasks(row.id, ()) for row in self.placements))
        assert not self.machine.state.tasks_blocked

    # Pruning.

    @rule(behind=st.sampled_from([0, 0, 9]), stale=st.booleans())
    def prune(self, behind: int, stale: bool) -> None:
        """Archive ended jobs. The copy in `mirror` stands for the database."""
        persisted = max(0, self.mirrored - behind)
        pairs = tuple((job.uid, job.mod_revision - stale) for job in self.jobs)
        left = self.apply(PruneJobs(persisted, pairs))
        gone = [uid for uid in self.mirror if uid not in self.machine.state.job_ids]
        assert left == len(gone) <= len(pairs) * (not stale)
        for uid in gone:
            assert self.mirror[uid].ended_at_ms
            assert not self.reference.jobs[uid].alive
            del self.mirror[uid], self.reference.jobs[uid]
