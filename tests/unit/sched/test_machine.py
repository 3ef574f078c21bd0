"""Random commands in random order: all invariants hold, and the state of each task matches the reference model.

Rules come in pairs: a command of a healthy cluster, and its stale, duplicate or malicious form. Arguments are taken
from the current state, because random ones would mostly match nothing.
"""

import os
from typing import Any

import pytest
from hypothesis import HealthCheck, event, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    invariant,
    multiple,
    precondition,
    rule,
    run_state_machine_as_test,
)
from msgspec import msgpack
from msgspec.structs import replace

from tests.support.invariants import JOB_TRANSITIONS, check
from tests.unit.sched.machine_base import KINDS, pick
from tests.unit.sched.machine_rules import Rules
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.budget import ScanBudget
from tiflow.sched.plan.duties import next_due_ms
from tiflow.sched.plan.explain import Explanation, explain
from tiflow.sched.plan.planner import plan
from tiflow.sched.query.tasks import job_state
from tiflow.sched.state.commands import (
    CancelJob,
    DeleteJob,
    PauseJob,
    Place,
    PlaceTasks,
    RegisterExecutor,
    RerunLost,
    ResumeJob,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import JOB_TERMINAL, Deleted, JobState


class MachineTest(Rules):
    plans = Bundle("plans")
    sent = Bundle("sent")  #: events that executors have sent

    # Placement.

    def targets(self, extra: int) -> dict[str, int]:
        return {executor.uid: executor.slots + extra for executor in self.alive}

    @rule(extra=st.integers(0, 6), budget=st.sampled_from([1, 7, 100]))
    def place(self, extra: int, budget: int) -> None:
        """A plan that is applied at once is accepted completely. When further plans are empty, no slot is free that
        could be used."""
        state = self.machine.state
        now_ms = max(self.now_ms, state.now_ms)
        targets = self.targets(extra)
        reasons = self.reasons(now_ms, targets)
        places = plan(state, now_ms, targets, budget)
        assert sum(place.stop - place.start for place in places) <= budget
        kept = self.without_backlog(reasons)
        for (uid, name), reason in reasons.items():
            planned = [place for place in places if (place.uid, place.group) == (uid, name)]
            assert not planned or (reason.candidates and not reason.held), reason
            assert places or reason.held or not reason.candidates or uid in kept, reason
        self.check_reasons(reasons, targets, now_ms)
        accepted = self.apply(PlaceTasks(tuple(places)))
        assert len(accepted) == len(places)
        if budget == 100:
            for _ in range(10):  # a plan may leave lost tasks, which avoid each other, to the next one
                if not (more := plan(state, now_ms, targets, budget)):
                    break
                assert len(self.apply(PlaceTasks(tuple(more)))) == len(more)
            else:
                raise AssertionError("the plans never become empty")
            self.check_reasons(left := self.reasons(now_ms, targets), targets, now_ms)
            kept = self.without_backlog(left)
            assert all(reason.held or not reason.candidates or uid in kept for (uid, _), reason in left.items())

    @rule(extra=st.integers(0, 6))
    def place_with_few_looks(self, extra: int) -> None:
        """Several plans with a minimal limit on looks place the same tasks as one plan without a limit."""
        state, scans = self.machine.state, ScanBudget(cost_max=0)
        now_ms = max(self.now_ms, state.now_ms)
        targets = self.targets(extra)
        for _ in range(1_000):
            places = plan(state, now_ms, targets, scans=scans)
            if places:
                assert len(self.apply(PlaceTasks(tuple(places)))) == len(places)
            elif not scans.cut:
                break
        else:
            raise AssertionError("the plans never end")
        assert not plan(state, now_ms, targets)

    parked: tuple[State, ScanBudget] | None = None

    @invariant()
    def parked_jobs_do_not_change_a_plan(self) -> None:
        state = self.machine.state
        if self.parked is None or self.parked[0] is not state:
            self.parked = state, ScanBudget()
        now_ms, targets = max(self.now_ms, state.now_ms), self.targets(0)
        cached, fresh = plan(state, now_ms, targets, scans=self.parked[1]), plan(state, now_ms, targets)
        if state.limit_index.queued:  # the cache relimited warm executors, and may split ranges differently
            assert bool(cached) == bool(fresh)
        else:
            assert cached == fresh

    def without_backlog(self, reasons: dict[tuple[int, str], Explanation]) -> list[int]:
        """Return the jobs that may get no backlog although there is room, because others wait for free slots."""
        limited = [key for key, reason in reasons.items() if self.reference.needs_free_slot(*key) and not reason.held]
        return [uid for uid, name in reasons if not self.reference.needs_free_slot(uid, name)] if limited else []

    def reasons(self, now_ms: int, targets: dict[str, int]) -> dict[tuple[int, str], Explanation]:
        state = self.machine.state
        return {(job.uid, one.group): one for job in self.jobs for one in explain(state, job.uid, now_ms, targets)}

    def check_reasons(
        self, reasons: dict[tuple[int, str], Explanation], targets: dict[str, int], now_ms: int
    ) -> None:
        """Compare the explanations with the reference model, which checks each executor for each group."""
        for (uid, name), reason in reasons.items():
            fitting = [
                one
                for one in self.alive
                if self.reference.fits(one, uid, name, targets[one.uid])
                and not self.reference.avoids(one, uid, name, targets, now_ms)
            ]
            assert reason.candidates == len(fitting), (reason, fitting)
            assert reason.filters[-1].leaves == reason.candidates
            assert sum(one.removes for one in reason.filters) >= reason.executors - reason.candidates
            assert not (reason.held and self.reference.must_be_placed(uid, name, now_ms)), reason

    @rule(target=plans, extra=st.integers(0, 6))
    def make_plan(self, extra: int) -> Any:
        places = plan(self.machine.state, self.now_ms, self.targets(extra))
        return tuple(places) if places else multiple()

    @rule(places=plans)
    def place_late(self, places: tuple[Place, ...]) -> None:
        """Apply an old plan: its executors may be lost, its tasks canceled, its room used."""
        self.apply(PlaceTasks(places))

    @rule(places=plans, off=st.sampled_from([(-1, 0, 0), (1, 1, 0), (0, 1, 0), (0, 0, 1), (0, 0, -1), (0, -1, 0)]))
    def place_wrong_ranges(self, places: tuple[Place, ...], off: tuple[int, int, int]) -> None:
        self.apply(
            PlaceTasks(
                tuple(
                    replace(p, start=max(0, p.start + off[0]), stop=p.stop + off[1], attempt=p.attempt + off[2])
                    for p in places
                )
            )
        )

    @rule(data=st.data(), pieces=st.integers(1, 4))
    @precondition(lambda self: self.jobs)
    def place_everything_on_one_executor(self, data: st.DataObject, pieces: int) -> None:
        """Place all waiting tasks of a job, due or not, on one executor, whatever its room."""
        executor, job = pick(data, self.alive), pick(data, self.jobs)
        places = []
        for group in self.machine.state.groups_of(job):
            retries = self.machine.state.retries.get((job.uid, group.name), {})
            runs = [(row.index, row.stop, row.attempt) for row in retries.values()]
            for start, stop, attempt in [*runs, (group.cursor, group.count, 1)]:
                step = max(1, (stop - start) // pieces)
                for at in range(start, stop, step):
                    end = min(stop, at + step)
                    place = Place(job.uid, group.name, at, end, attempt, executor.uid, executor.incarnation)
                    places.append(place)
        self.apply(PlaceTasks(tuple(places)))

    # Events.

    @rule(target=sent, data=st.data(), kinds=st.lists(st.sampled_from(KINDS), min_size=1, max_size=4))
    @precondition(lambda self: self.placements)
    def send_events(self, data: st.DataObject, kinds: list[str]) -> TaskEvents:
        """An executor reports events of one or more of its placements."""
        first = pick(data, self.placements)
        mine = list(self.machine.state.placements_on(first.executor))
        events = []
        for kind in kinds:
            placement = pick(data, mine)
            start = data.draw(st.integers(placement.start, placement.stop - 1))
            stop = data.draw(st.integers(start + 1, placement.stop))
            events.append(self.event_of(data, placement.id, start, stop, kind))
        command = TaskEvents(first.executor, first.incarnation, tuple(events))
        self.apply(command)
        return command

    def event_of(self, data: st.DataObject, placement: int, start: int, stop: int, kind: str) -> TaskEvent:
        if kind == "failed":
            final = data.draw(st.sampled_from([False, False, False, True]))
            code, run_ms = data.draw(st.sampled_from([(0, 0), (1, 700), (3, 0), (-9, 0)]))
            return TaskEvent(placement, start, stop, kind, error="bang", exit_code=code, final=final, run_ms=run_ms)
        if kind == "succeeded":
            kept = [9_999, "sha"]
            result: Any = data.draw(st.sampled_from([None, b"small", kept, kept, [*kept, "file:///x"]]))
            encoded = b"" if result is None else msgpack.encode([result] * (stop - start))
            return TaskEvent(placement, start, stop, kind, results=encoded)
        return TaskEvent(placement, start, stop, kind)

    @rule(data=st.data(), kind=st.sampled_from(["succeeded", "succeeded", "failed"]))
    @precondition(lambda self: self.placements)
    def end_all_of_a_job(self, data: st.DataObject, kind: str) -> None:
        """Without this rule, few jobs would end."""
        job = self.machine.state.job_of(pick(data, self.placements).uid)
        assert job is not None
        for placement in tuple(self.machine.state.placements_of(job.uid)):
            whole = self.event_of(data, placement.id, placement.start, placement.stop, kind)
            self.apply(TaskEvents(placement.executor, placement.incarnation, (whole,)))

    @rule(command=sent)
    def repeat_events(self, command: TaskEvents) -> None:
        self.apply(command)

    @rule(data=st.data(), older=st.integers(1, 20))
    @precondition(lambda self: self.placements)
    def send_events_of_another_executor(self, data: st.DataObject, older: int) -> None:
        """Events of a placement from another executor, or an older incarnation, are ignored."""
        placement = pick(data, self.placements)
        whole = TaskEvent(placement.id, placement.start, placement.stop, "succeeded")
        other = pick(data, [executor for executor in self.alive if executor.uid != placement.executor] or [None])
        before = self.machine.state.placements[placement.id]
        if other is not None:
            self.apply(TaskEvents(other.uid, placement.incarnation, (whole,)))
            self.apply(TaskEvents(other.uid, other.incarnation, (whole,)))
        self.apply(TaskEvents(placement.executor, placement.incarnation - older, (whole,)))
        assert self.machine.state.placements[placement.id] == before

    @rule(command=sent, off=st.sampled_from([(-1, 0), (0, 1), (1, 0), (0, -1)]))
    def send_events_with_a_wrong_range(self, command: TaskEvents, off: tuple[int, int]) -> None:
        moved = tuple(
            replace(e, start=max(0, e.start + off[0]), stop=e.stop + off[1], results=b"") for e in command.events
        )
        self.apply(replace(command, events=moved))

    # Lost results.

    @rule(data=st.data())
    @precondition(lambda self: self.kept_rows())
    def rerun(self, data: st.DataObject) -> None:
        uid, number = pick(data, self.kept_rows())
        row = self.machine.state.results[uid, number]
        missing = data.draw(st.sampled_from([False, False, True]))
        others_from = data.draw(st.sampled_from([-1, 0, number]))
        index = data.draw(st.integers(row.start, row.stop - 1))
        self.apply(RerunLost(uid, number, index, missing, others_from, is_retry=data.draw(st.booleans())))

    # Time, and entries with several commands.

    @rule(passed_ms=st.sampled_from([1, 900, 5_000, 60_000]))
    def time_passes(self, passed_ms: int) -> None:
        self.now_ms += passed_ms

    @rule()
    def wait_for_the_next_retry(self) -> None:
        state = self.machine.state
        dues = [row.due_at_ms for rows in state.retries.values() for row in rows.values()]
        times = [*dues, *(at for job in self.jobs for at in (job.deadline_at_ms, job.queue_deadline_at_ms) if at)]
        times += [drain.deadline_at_ms for drain in state.drains.values() if drain.deadline_at_ms]
        now_ms = max(self.now_ms, state.now_ms)
        next_ms = next_due_ms(state, now_ms)
        assert next_ms is None or next_ms > now_ms
        for at_ms in times:
            assert at_ms <= now_ms or (next_ms is not None and next_ms < at_ms + 16), "too late"
        self.now_ms = max(self.now_ms, next_ms or 0)

    @rule()
    def the_clock_steps_back(self) -> None:
        self.now_ms -= 300

    @rule(data=st.data(), places=plans)
    @precondition(lambda self: len(self.jobs) > 1)
    def apply_several_commands_in_one_entry(self, data: st.DataObject, places: tuple[Place, ...]) -> None:
        job, executor = pick(data, self.jobs), pick(data, self.alive)
        again = RegisterExecutor(executor.uid, executor.boot_id, executor.name, "h:1", executor.slots)
        self.propose(
            PlaceTasks(places), PauseJob(job.id), PlaceTasks(places), ResumeJob(job.id), CancelJob(job.id), again
        )
        self.propose(DeleteJob(job.id), PlaceTasks(places), PauseJob(job.id))

    # Restart.

    @rule()
    def restart(self) -> None:
        """A master that starts from a snapshot has exactly the same state."""
        data = b"".join(self.machine.snapshot())
        self.snapshot = self.snapshot or (len(self.log), data)
        before = self.machine.state
        self.machine.restore(data)
        assert tables(self.machine.state) == tables(before)
        assert b"".join(self.machine.snapshot()) == data

    # Invariants.

    @invariant()
    def state_is_consistent(self) -> None:
        check(self.machine.state)
        self.reference.check(self.machine.state)

    @invariant()
    def jobs_change_state_as_the_table_allows(self) -> None:
        state = self.machine.state
        states = {job.uid: job_state(state, job) for job in self.jobs}
        for uid, before in self.last_states.items():
            if uid in states and states[uid] is not before:
                # one rule may change the state of a job twice
                assert any(states[uid] in {step, *JOB_TRANSITIONS[step]} for step in JOB_TRANSITIONS[before])
                event(f"job: {before} to {states[uid]}")
        gone = [self.last_states[uid] for uid in self.last_states if uid not in states]
        assert all(before in JOB_TERMINAL or before is not JobState.CANCELING for before in gone)
        self.last_states = states

    @invariant()
    def a_copy_that_is_updated_with_changes_is_complete(self) -> None:
        state = self.machine.state
        while changed := state.changed_since(self.mirrored, 2):
            revisions = [record.mod_revision for record in changed]
            assert revisions == sorted(revisions)
            assert revisions[0] > self.mirrored
            for record in changed:
                if isinstance(record, Deleted):
                    self.mirror.pop(record.uid, None)
                else:
                    self.mirror[record.uid] = record
            self.mirrored = revisions[-1]
        assert self.mirror == {job.uid: job for job in self.jobs}

    def teardown(self) -> None:
        """A replica that applies the log, completely or after a snapshot, has the same encoded state."""
        expected = b"".join(self.machine.snapshot())
        whole = Machine()
        for entry in self.log:
            whole.apply(entry)
        assert b"".join(whole.snapshot()) == expected
        if self.snapshot is not None:
            applied, data = self.snapshot
            later = Machine()
            later.restore(data)
            for entry in self.log[applied:]:
                later.apply(entry)
            assert b"".join(later.snapshot()) == expected


def tables(state: State) -> dict[str, Any]:
    """Return everything that a snapshot must contain."""
    numbers = ("format", "revision", "now_ms", "wall_ms", "next_placement")
    of_jobs = ("jobs", "groups", "placements", "ended", "retries", "results", "deleted", "rounds")
    others = ("executors", "drains", "hold", "projects", "schedules", "limits", "starts", "skipped_ms")
    metadata = (
        "events",
        "submissions",
        "persisted",
        "pruned_total",
        "expired_total",
        "restored_from",
        "restored_at_ms",
    )
    return {name: getattr(state, name) for name in (*numbers, *of_jobs, *others, *metadata)}


EXAMPLES = int(os.environ.get("TIFLOW_HYPOTHESIS_EXAMPLES", "0"))  #: 0: the same 100 examples in each run

TestMachine = pytest.mark.tier(2)(MachineTest.TestCase)
TestMachine.settings = settings(
    max_examples=EXAMPLES or 100,
    stateful_step_count=50,
    deadline=None,
    derandomize=not EXAMPLES,
    database=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much, HealthCheck.data_too_large],
)


def test_a_sample_of_random_commands():
    """A short version of `TestMachine` for the first tier."""
    run_state_machine_as_test(MachineTest, settings=settings(TestMachine.settings, max_examples=15))
