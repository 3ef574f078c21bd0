"""Short calls of different jobs go to a worker process together, and each keeps its own identity and outcome."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.exec.agent.support import leased, reports
from tests.unit.exec.fake_leader import assignment as message_of
from tests.unit.exec.fake_leader import eventually, kind_of
from tests.unit.exec.net.support import shorten
from tiflow.exec.agent.actions import Assignment, DecodedTemplate, Kill, Run, Skip
from tiflow.exec.ends import TaskEnd
from tiflow.master.executors.templates import SentTemplates
from tiflow.security.task_tokens_and_tickets import task_token
from tiflow.spec.causes import Cause
from tiflow.spec.model import Program, Python, TaskSpec

WORK = Python("m:f", program=Program("v1"))


def calls(count, work=WORK, **options):
    template = DecodedTemplate(TaskSpec(work, grace_ms=0, **options), "shop", is_ready=True)
    return [
        Assignment(fence, "j", fence, template.spec, 0, 1, 1, tentative=True, template=template)
        for fence in range(1, count + 1)
    ]


def fences(run):
    return [one.assignment.fence for one in (run, *run.prefetched)]


def succeed(agent, run, *, moves_on):
    agent.tasks_ended(run.slot, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b""]), 0.0)
    if moves_on:
        return agent.moved_on(run.slot, run.number)
    return agent.batch_ended(run.slot, run.number, 0.0)


# ---- the decisions of the agent


def test_a_higher_priority_passes_the_prefetched_calls():
    agent = leased()
    *bulk, urgent = calls(5)
    (run,) = agent.assign(bulk, 0.0)
    held = []
    agent.probes.hold_prefetched = lambda slot: held.append(slot) or run.number

    agent.assign([replace(urgent, priority=1, tentative=False)], 0.0)
    (following,) = succeed(agent, run, moves_on=False)

    assert (held, fences(following)) == ([run.slot], [5])


@pytest.mark.parametrize(("expires_in_s", "sent"), [(0.5, [1]), (3.0, [1, 2])])
def test_a_waiting_call_is_given_back_when_it_expires_but_a_running_call_continues(expires_in_s, sent):
    agent = leased()
    (run,) = agent.assign([replace(call, expires_in_s=expires_in_s) for call in calls(2)], 0.0)
    assert fences(run) == sent

    agent.tick({}, expires_in_s - 0.01)
    assert (reports(agent), agent.next_tick()) == ([], expires_in_s)

    assert agent.tick({}, expires_in_s) == []
    assert reports(agent) == [("released", 2, 0, 1)]


@pytest.mark.parametrize(("allocation", "expected"), [(0, [[1, 2, 3], [4, 5, 6]]), (7, [[1, 2, 3, 4, 5, 6]])])
def test_calls_are_divided_among_the_free_slots_unless_they_share_an_allocation(allocation, expected):
    runs = leased(slots=2).assign([replace(call, allocation=allocation) for call in calls(6)], 0.0)

    assert list(map(fences, runs)) == expected


@pytest.mark.parametrize(
    "difference",
    [{"secrets": {"A": "b"}}, {"project": "bank"}, {"variables": {"A": "b"}}, {"tentative": False}, {"losses": 1}],
)
def test_a_call_that_differs_is_not_prefetched(difference):
    first, second, third = calls(3)

    (run,) = leased().assign([first, replace(second, **difference), third], 0.0)

    assert fences(run) == [1, 3]


@pytest.mark.parametrize(
    "options",
    [{"recycle_after": 1}, {"outputs": ("*",)}, {"work": Python("m:f")}, {"work": replace(WORK, runs_as="step")}],
)
def test_some_templates_have_no_prefetched_calls(options):
    (run,) = leased().assign(calls(2, **options), 0.0)

    assert not run.prefetched


@pytest.mark.parametrize(
    ("reached", "is_killed", "canceled"), [(1, False, [("canceled", 2, 0, 1)]), (2, True, []), (3, False, [])]
)
def test_a_stop_sends_a_signal_only_while_the_process_cannot_get_past_its_call(reached, is_killed, canceled):
    agent = leased()
    (run,) = agent.assign(calls(4), 0.0)
    agent.probes.hold_prefetched = lambda _: reached

    actions = agent.revoke([2], 0.0)

    assert actions == ([Skip(run.slot, 2), Kill(run.slot)] if is_killed else [])
    assert reports(agent) == canceled
    assert agent.leases.waiting_tasks == 4 - max(reached, 2)


def test_a_timeout_does_not_hit_the_prefetched_call_behind_a_call_that_has_just_ended():
    agent = leased()
    (run,) = agent.assign(calls(2, timeout_ms=10), 0.0)
    agent.probes.hold_prefetched = lambda _: run.number + 1

    assert agent.tick({run.slot: (run.number, 0, 0.0)}, 0.02) == []


def test_the_prefetched_calls_behind_a_slow_or_blocked_call_go_elsewhere():
    slow, blocked = leased(), leased()
    (run,) = slow.assign(calls(3), 0.0)
    blocked.assign(calls(3), 0.0)

    slow.tick({run.slot: (run.number, 0, 0.0)}, 0.06)
    (moved,) = blocked.block([(1, 0)], 0.0)

    assert reports(slow) == [("started", 1, 0, 1), ("released", 2, 0, 1), ("released", 3, 0, 1)]
    assert fences(moved) == [2, 3]


def test_an_outdated_prefetched_call_is_released_at_once():
    agent = leased()
    agent.assign(calls(3), 0.0)

    assert agent.release_outdated([2], 0.0) == []
    assert reports(agent) == [("released", 2, 0, 1)]


def test_batches_grow_while_they_are_completed_and_shrink_when_prefetched_calls_come_back():
    agent = leased()
    (first,) = agent.assign(calls(60), 0.0)
    for run in (first, *first.prefetched[:-1]):
        succeed(agent, run, moves_on=True)
    (second,) = succeed(agent, first.prefetched[-1], moves_on=False)
    (third,) = succeed(agent, second, moves_on=False)

    assert [len(run.prefetched) for run in (first, second, third)] == [8, 16, 1]
    assert fences(third) == [11, 12]


class Process:
    """A worker process in the only slot. It runs ahead of what the agent knows, until `tell` is called."""

    def __init__(self, agent):
        self.agent, self.runs, self.ran, self.hit = agent, [], [], set()
        agent.probes.hold_prefetched = self.hold_prefetched
        agent.probes.count_ended = lambda _, number: int(number < self.runs[0].number + self.ended)

    def do(self, actions):
        for action in actions:
            if isinstance(action, Run):
                self.runs, self.ended, self.told = [action, *action.prefetched], 0, 0
                self.is_skipped = self.is_doomed = False
                self.ran.append(action.assignment.fence)
                self.reached = 0
            self.is_skipped |= isinstance(action, Skip)
            self.is_doomed |= isinstance(action, Kill)

    def hold_prefetched(self, _):
        self.is_skipped = True
        return self.runs[self.reached].number

    def step(self):
        """End the running call, or begin the next one."""
        if self.ended == self.reached:
            self.ended += 1
        elif self.ended < len(self.runs) and not self.is_skipped:
            self.reached += 1
            self.ran.append(self.runs[self.reached].assignment.fence)

    def tell(self, *, dies=False):
        for at, run in enumerate(self.runs[: self.ended][self.told :], self.told):
            if at:
                self.agent.moved_on(0, run.number - 1)
            self.agent.tasks_ended(0, run.number, TaskEnd(Cause.SUCCEEDED, 1, results=[b""]), 0.0)
        self.told, last = self.ended, self.runs[self.reached]
        if self.reached:
            self.agent.moved_on(0, last.number - 1)
        if dies or self.is_doomed:
            if self.ended == self.reached and not dies:
                self.hit.add(last.assignment.fence)
            self.runs = []
            self.do(self.agent.worker_died(0, last.number, 0, TaskEnd(Cause.CRASHED, error="crash"), 0.0))
        elif self.ended > self.reached and (self.is_skipped or self.ended == len(self.runs)):
            self.runs = []
            self.do(self.agent.batch_ended(0, last.number, 0.0))


@given(st.lists(st.sampled_from(["step"] * 9 + ["tell", "tell", "crash", *range(1, 9)]), max_size=60))
def test_in_any_order_a_call_runs_at_most_once_and_only_its_own_stop_or_crash_ends_it(events):
    agent, revoked, crashed, ends = leased(), set(), set(), []
    process = Process(agent)
    process.do(agent.assign(calls(8), 0.0))
    for event in [*events, *["step", "tell"] * 20]:
        if not process.runs:
            break
        if event == "step":
            process.step()
        elif event == "tell":
            process.tell()
        elif event == "crash":
            if process.ended == process.reached:
                crashed.add(process.ran[-1])
            process.tell(dies=True)
        else:
            revoked.add(event)
            process.do(agent.revoke([event], 0.0))
        ends += reports(agent)
        agent.report_queue.acknowledge(1 << 60)

    assert sorted(fence for _, fence, _, _ in ends) == list(range(1, 9))
    assert len(process.ran) == len(set(process.ran))
    assert process.hit <= revoked
    for kind, fence, _, _ in ends:
        assert fence in {"succeeded": set(process.ran) - crashed, "canceled": revoked, "failed": crashed}[kind]


# ---- a real executor

#: No batch ends because this machine is slow.
PATIENT = """
from tiflow.exec.agent import batches
batches.STARTED_AFTER_S = 3_600
"""
CALLS = """
import os, pathlib, subprocess, sys, time
import tiflow
from tiflow.exec.worker import batches

batches.BATCH_S = 3_600
HERE = pathlib.Path(__file__).parent

def call(what):
    own = tiflow.current()
    batch = next(frame.f_locals["first"].number for frame in frames() if frame.f_code.co_name == "run_message")
    print("out of", own.fence); print("err of", own.fence, file=sys.stderr)
    with open(HERE / "ran", "a") as file: file.write(f"{own.fence} ")
    if what == "crash": os._exit(3)
    if what == "raise": raise ValueError(own.fence)
    if what == "large": return str(own.fence) * 10_000
    if what == "child": subprocess.Popen(["sleep", "60"])
    if what == "meddle": os.environ["MODE"] = "changed"
    if what == "wait":
        (HERE / "waiting").touch()
        while not (HERE / "go").exists(): time.sleep(0.01)
    token = pathlib.Path(os.environ["TIFLOW_TOKEN_FILE"]).read_text()
    names = own.job_id, os.environ["TIFLOW_JOB_KEY"], os.environ["MODE"]
    return {"batch": batch, "pid": os.getpid(), "token": token, "names": list(names)}

def frames():
    frame = sys._getframe()
    while frame := frame.f_back: yield frame
"""


@pytest.fixture
def send(leader, tasks):
    """Return a function that assigns calls with the fences 1, 2, and so on, in one message."""
    (tasks / "calls.py").write_text(CALLS)

    def send(*whats, count=1):
        work, sent, messages = Python("calls:call", (str(tasks),), program=Program("v1")), SentTemplates(), []
        for fence, what in enumerate(whats, 1):
            own = {"job_id": f"j{fence}", "job_key": f"k{fence}", "items": msgpack.encode([what])}
            messages.append(message_of(fence, work, 0, 1, count=count, env={"MODE": "a"}, tentative=True, **own))
            shorten(sent, messages[-1])
        leader.assign(*messages)

    return send


def outcomes(leader):
    return [kind_of(event) for _, event in sorted(leader.ends().items())]


async def test_each_call_keeps_its_identity_and_outcome_around_a_cancel_and_a_crash(start, leader, send, tasks):
    executor = await start(leader, preamble=PATIENT)
    send("meddle", "raise", "", "wait", "", "crash", "", "")
    await eventually((tasks / "waiting").exists)
    leader.revoke(4)
    await leader.until(lambda: len(leader.ends()) == 8)

    done, failed = "succeeded", "failed"
    assert outcomes(leader) == [done, failed, done, "canceled", done, failed, done, done]
    assert leader.ends()[2, 0].error == "ValueError: 2"
    assert leader.ends()[6, 0].error.endswith("code 3: err of 6")
    assert (tasks / "ran").read_text() == "1 2 3 4 5 6 7 8 "
    for fence in range(1, 9):
        logs = executor.logs(fence)
        assert logs["0.1.out"] == f"out of {fence}\n"
        assert re.findall(r"err of \d", logs["0.1.err"]) == [f"err of {fence}"]
    results = {fence: leader.results(fence)[0] for fence in (1, 3, 5, 7, 8)}
    for fence, result in results.items():
        assert result["token"] == task_token(leader.hellos[0].key, fence, 0, 1)
        assert result["names"] == [f"j{fence}", f"k{fence}", "changed" if fence == 1 else "a"]
    assert results[1]["batch"] == results[3]["batch"]
    assert results[7]["batch"] == results[8]["batch"]


async def test_the_cancel_of_a_prefetched_call_leaves_the_running_call_alone(start, leader, send, tasks):
    await start(leader, preamble=PATIENT)
    send("", "wait", "", "")
    await eventually((tasks / "waiting").exists)
    leader.revoke(1, 3)
    await leader.until(lambda: leader.ends(3))
    (tasks / "go").touch()
    await leader.until(lambda: len(leader.ends()) == 4)

    assert outcomes(leader) == ["succeeded", "succeeded", "canceled", "succeeded"]
    assert (tasks / "ran").read_text() == "1 2 4 "
    assert leader.results(1)[0]["batch"] == leader.results(2)[0]["batch"]
    assert leader.results(1)[0]["pid"] == leader.results(4)[0]["pid"]


async def test_the_child_of_a_call_keeps_other_jobs_out_of_its_process(start, leader, send):
    await start(leader, preamble=PATIENT)
    send("", "child", "")
    await leader.until(lambda: len(leader.ends()) == 3)

    first, second, third = (leader.results(fence)[0]["pid"] for fence in (1, 2, 3))
    assert first == second != third


async def test_large_results_do_not_replace_each_other(start, leader, send):
    executor = await start(leader, preamble=PATIENT)
    send("large", "large", "large", count=2)
    await leader.until(lambda: len(leader.ends()) == 3)

    for fence in (1, 2, 3):
        assert str(fence).encode() * 10_000 in (executor.data_dir / f"results/{fence}/0.1").read_bytes()
