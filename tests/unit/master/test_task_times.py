"""Backlogs from measured run times, and results before their commit."""

import pytest

from tiflow.master.leader.dispatch import assignment
from tiflow.master.leader.task_times import SMALL_BACKLOG, STREAK_MIN, STREAK_MS, TINY_BACKLOG, TaskTimes
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.planner import first_places
from tiflow.sched.state import commands
from tiflow.sched.state.commands import Place, PlaceTasks, RegisterExecutor, SubmitJob, TaskEvent, TaskEvents
from tiflow.sched.state.model import Group
from tiflow.spec.model import GroupSpec, JobSpec, Python


class Stage:
    def __init__(self):
        self.machine, self.times = Machine(), TaskTimes()
        self.state = self.machine.state
        self.executor = self.apply(RegisterExecutor("u1", "b1", "e1", "e1:1", 1))

    def apply(self, command):
        return self.machine.apply(commands.join_commands(1, 1, [commands.encode_command(command)]))[0].value

    def submit(self, count=1, function="m:f", **fields):
        name = f"j{self.state.revision}"
        return self.apply(SubmitJob(JobSpec(name, (GroupSpec("g", Python(function), count),), **fields), name, 1)).uid

    def place(self, uid, count=1):
        return self.apply(PlaceTasks((Place(uid, "g", 0, count, 1, "u1", self.executor.incarnation),)))[0]

    def measure(self, placement, tasks, run_us, kind="succeeded"):
        self.times.record(self.state, [pb.TaskEvent(placement=placement.id, stop=tasks, kind=kind, run_us=run_us)])

    def events(self, *events):
        return TaskEvents("u1", self.executor.incarnation, events)

    def backlog(self, uid):
        return self.times.backlog(self.state, uid, "g")


@pytest.fixture
def stage():
    return Stage()


def test_the_backlog_is_a_tenth_of_a_second_of_work_and_a_slow_batch_counts_at_once(stage):
    placement = stage.place(stage.submit(100), 100)
    assert stage.backlog(placement.uid) == 0

    for tasks, run_us, backlog in ((100, 1, 4_096), (10, 10_000, 64), (1, 10_000_000, 0), (100, 1_000, 0)):
        stage.measure(placement, tasks, run_us)
        assert stage.backlog(placement.uid) == backlog


@pytest.mark.parametrize("end", ["a long task", "a pause", "a release"])
def test_a_job_of_one_task_has_a_backlog_while_its_function_is_short_in_other_jobs(stage, end):
    waiting = stage.submit()
    for _ in range(STREAK_MIN):
        assert stage.backlog(waiting) == 0
        stage.measure(stage.place(stage.submit()), 1, 100)

    assert stage.backlog(waiting) == TINY_BACKLOG
    stage.measure(stage.place(stage.submit()), 1, 20_000)
    assert stage.backlog(waiting) == SMALL_BACKLOG
    assert stage.backlog(stage.submit(function="m:other")) == stage.backlog(stage.submit(2)) == 0
    assert stage.backlog(stage.submit(queue_timeout_ms=1_000)) == 0
    if end == "a long task":
        stage.measure(stage.place(stage.submit()), 1, 0, "started")
    elif end == "a pause":
        stage.state.now_ms += STREAK_MS + 1
    else:
        placement = stage.place(waiting)
        assert assignment(stage.state, placement).tentative
        stage.apply(stage.events(TaskEvent(placement.id, 0, 1, "released")))
    assert stage.backlog(waiting) == 0


def test_new_short_calls_fill_a_backlog_at_once_but_never_wait_behind_a_long_task(stage):
    job = stage.state.job_of(stage.apply(SubmitJob(JobSpec("calls", (), open=True), "calls", 1)).uid)
    group = Group(job.uid, "new", 0, 10, spec=GroupSpec("new", Python("m:f"), 10))

    def placed(own_depth):
        places = first_places(stage.state, job, [group], {"u1": 100}, own_depth=own_depth)
        return [(place.start, place.stop) for place in places]

    assert [placed(0), placed(4), placed(64)] == [[(0, 1)], [(0, 5)], [(0, 10)]]
    stage.place(stage.submit())
    assert placed(64) == []
