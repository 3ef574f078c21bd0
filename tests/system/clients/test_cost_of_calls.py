"""Counts what one call costs, so that a change which adds a message, a commit, a pickle or a thread fails here.

Heartbeats and slow moments add to single calls, so each count is that of the cheapest call.
"""

import sys
import threading
from collections import Counter
from types import ModuleType

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster
from tiflow.python.pickling import pickler
from tiflow.rpc import channel, duplex

CALLS = 40
CODE = "@tiflow.task\ndef same(x): return x\n"
WORKFLOWS = """
@tiflow.workflow
def three_steps(x): return same(same(same(x)))

@tiflow.workflow
def submitted_step(x): return same.submit(x).result()

step_without_slot = submitted_step

@tiflow.workflow
def slow_steps(x):
    for _ in range(5):
        tiflow.sleep(0.04)
        same.submit(x).result()
    return x
"""
#: on a slow machine, even the cheapest workflow would run long enough to be reported as started
NO_START_REPORTS = "from tiflow.exec.agent import batches; batches.STARTED_AFTER_S = 60"
COUNTING = """
from tiflow.sched import entries
from tiflow.master.api.watch import Watch
from tiflow.master.executors.task_reports import TaskReports
from tiflow.master.leader.steps import StepRequests
from tiflow.master.replica.proposer import Proposer
from tiflow.master.executors.session import Session

record = open("counts", "ab", buffering=0)

def count(owner, name, word):
    original = getattr(owner, name)
    def counted(*args, **kwargs):
        record.write(word + b" ")
        return original(*args, **kwargs)
    setattr(owner, name, counted)

count(entries, "decode_entry", b"entries")
count(Proposer, "enqueue", b"commands")
count(Session, "queue", b"to_executor")
count(TaskReports, "take", b"from_executor")
count(StepRequests, "_answer", b"step_requests")
count(StepRequests, "_confirm", b"step_requests")
count(Watch, "update", b"updates")
"""
OF_CALL = {"requests": 1, "pickles": 0, "threads": 0, "entries": 2, "commands": 2}
OF_CALL |= {"to_executor": 2, "from_executor": 1, "streams": 0}
#: the outcome of a submitted call shares its entry with the next call
BUDGETS = {"submit": OF_CALL | {"entries": 1}, "start": OF_CALL}
OF_WORKFLOW = {"requests": 1, "pickles": 0, "threads": 0, "updates": 0}
BUDGETS["three_steps"] = OF_WORKFLOW | {"entries": 4, "commands": 5, "step_requests": 2}
BUDGETS["submitted_step"] = OF_WORKFLOW | {"entries": 4, "commands": 4, "step_requests": 1}
BUDGETS["step_without_slot"] = OF_WORKFLOW | {"entries": 5, "commands": 5, "step_requests": 2}
BUDGETS["slow_steps"] = OF_WORKFLOW | {"requests": 2, "updates": 2}


@pytest.mark.parametrize("way", BUDGETS)
def test_a_call_stays_within_its_budget(way, monkeypatch, tmp_path):
    counts = Counter()

    def count(owner, name, word):
        original = getattr(owner, name)

        def counted(*args, **kwargs):
            counts[word] += 1
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, counted)

    count(duplex.Duplex, "send", "requests")
    count(duplex.Duplex, "open", "streams")
    count(channel.ReplyStream, "__init__", "streams")
    count(pickler.Pickler, "__init__", "pickles")
    count(threading.Thread, "start", "threads")
    script = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", script)
    exec(f"import tiflow\n{CODE}{WORKFLOWS}", vars(script))
    costs = []
    slots = 2 if way == "submitted_step" else 1
    calls = 3 if way == "slow_steps" else CALLS
    with (
        Cluster(1, 1, slots, patches={"m1": COUNTING, "e1": NO_START_REPORTS}) as cluster,
        tiflow.connect(cluster.master_addrs) as client,
        open(cluster.directory / "counts") as of_leader,
    ):
        call = script.same.submit
        if way == "start":
            client.apps.deploy(write_app(tmp_path, CODE))
            call = client.function("shop/same").start
        elif way in vars(script):
            call = getattr(script, way).start
        for number in range(calls):
            assert call(number).result() == number
            costs.append(counts + Counter(of_leader.read().split()))
            counts.clear()

    cheapest = {word: min(cost[word] for cost in costs) for word in BUDGETS[way]}
    assert all(cost["entries"] for cost in costs), "nothing was counted"
    assert all(cheapest[word] <= most for word, most in BUDGETS[way].items()), cheapest
