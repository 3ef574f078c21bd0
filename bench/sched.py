"""Measures the scheduler alone with many waiting calls, and fails if a waiting call takes too much memory.

python -m bench.sched            # 200,000 calls in each phase; needs 1 GB of memory
python -m bench.sched 50000

There is no network and no disk. Each call is started with its own id, arguments and preview, as a client sends them.
Keyed calls are queued calls that each have their own key of a limit.
"""

import argparse
import gc
import sys
import time
import tracemalloc
from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import TypeVar

from msgspec import msgpack

from tests.unit.sched.support import WALL_MS, Cluster
from tiflow.base.ids import new_id
from tiflow.sched.actions import jobs, limits
from tiflow.sched.leader import Action, SchedulerLeader
from tiflow.sched.machine import Machine
from tiflow.sched.state.calls import Call, CallRequest, Code, Phase
from tiflow.sched.state.cluster import KeyParameter, Template
from tiflow.sched.state.options import CallOptions
from tiflow.spec.limits import LimitSpec
from tiflow.spec.model import DAY_MS

Value = TypeVar("Value")

CALL_BYTES_MAX = 1_000
STARTS_PER_ENTRY, SLOTS = 100, 64
FUNCTION = "shop/send_invoice"
ERROR = "ConnectionError: the mail service is down"
PHASES = {"queued": Phase.QUEUED, "delayed": Phase.DELAYED, "backoff": Phase.BACKING_OFF, "keyed": Phase.QUEUED}
#: heading, explanation
COLUMNS = (
    ("follower B", f"memory per call, besides its own values (goal: at most {CALL_BYTES_MAX})"),
    ("leader B", "the same, with the planner"),
    ("own B", "the objects of its arguments, their preview and their keys, and the record of its failed attempt"),
    ("turn ms", "the most CPU for making and applying one log entry, while the calls arrive and drain"),
    ("capture ms", "CPU of the turn in which a snapshot begins"),
    ("encode ms", "CPU for all slices of the snapshot"),
    ("restore ms", "CPU for loading the snapshot"),
    ("drain us", "the leader's CPU per call to grant it, record its result and archive it"),
)


class TimedCluster(Cluster):
    """Remembers the CPU time of its longest turn."""

    longest_turn_ms = 0.0

    def commit(self, *requests: Action) -> list:
        replies, turn_ms = timed(partial(super().commit, *requests))
        self.longest_turn_ms = max(self.longest_turn_ms, turn_ms)
        self.entries.clear()
        self.archive.clear()
        for reply in replies:
            assert reply.error is None, reply.error
        return replies


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("calls", type=int, nargs="?", default=200_000)
    calls = parser.parse_args().calls
    print(f"{'calls':>17}" + "".join(f"{heading:>12}" for heading, _ in COLUMNS))
    is_missed = False
    for kind in PHASES:
        row = measure(calls, kind)
        print(f"{calls:9,} {kind:7}" + "".join(f"{value:12,.0f}" for value in row), flush=True)
        is_missed |= max(row[:2]) > CALL_BYTES_MAX
    print()
    for heading, text in COLUMNS:
        print(f"{heading:>13}: {text}")
    return int(is_missed)


def measure(calls: int, kind: str) -> list[float]:
    """Return a row of the table."""
    cluster = cluster_with(calls, kind)
    assert cluster.state.index.counts[FUNCTION, PHASES[kind]] == calls
    slices, capture_ms = timed(cluster.machine.snapshot)
    snapshot, encode_ms = timed(lambda: b"".join(slices))
    _, restore_ms = timed(partial(Machine().restore, snapshot))
    follower_bytes, leader_bytes = memory_of(cluster, snapshot)
    own_bytes = sum(map(own_bytes_of, cluster.state.calls.values()))
    _, drain_ms = timed(partial(drain, cluster))
    memory = [(follower_bytes - own_bytes) / calls, (leader_bytes - own_bytes) / calls, own_bytes / calls]
    return [*memory, cluster.longest_turn_ms, capture_ms, encode_ms, restore_ms, drain_ms * 1_000 / calls]


def cluster_with(calls: int, kind: str) -> TimedCluster:
    """Return a cluster without executors, in which the calls wait."""
    cluster = TimedCluster(checks=False)
    used = (LimitSpec("default:per-customer", 1, key="customer"),) if kind == "keyed" else ()
    options = CallOptions(retries=1, backoff_ms=DAY_MS // 2, limits=used)
    cluster.deploy(
        "3f2a9c41d07b", Template(FUNCTION, "", options, parameters=(KeyParameter("customer", 0),)), app="shop"
    )
    for first in range(0, calls, STARTS_PER_ENTRY):
        cluster.now_ms += 1
        numbers = range(first, min(calls, first + STARTS_PER_ENTRY))
        cluster.commit(*(starting(cluster, number, kind) for number in numbers))
    if kind == "backoff":
        run_all(cluster, Code.RAISED, message=ERROR, run_us=50_000, cpu_us=7_000, memory_bytes=22 << 20)
    return cluster


def starting(cluster: Cluster, number: int, kind: str) -> Action:
    customer = f"customer-{number}"
    request = CallRequest(
        FUNCTION,
        msgpack.encode([customer, number]),
        id=new_id("send_invoice", Random(number), WALL_MS + number * 1_000),
        by="web-shop",
        preview=f"{customer!r}, {number}",
        limit_keys=limits.encode_keys({0: [customer], 1: [str(number)]}),
        delay_ms=DAY_MS if kind == "delayed" else 0,
    )
    return partial(jobs.start, request=request, token=jobs.Token("web-1", number, cluster.now_ms))


def run_all(cluster: Cluster, code: Code, **fields: object) -> None:
    """Give each queued call one attempt, on an executor that is gone afterwards."""
    name = "6d1f0c52a8e94b37"
    cluster.join(name, SLOTS)
    while running := cluster.running():
        cluster.now_ms += 1
        cluster.commit(*(cluster.reporting(call, code, **fields) for call in running[:STARTS_PER_ENTRY]))
        if not cluster.state.index.fences:
            cluster.settle()
    cluster.lose(name)


def drain(cluster: Cluster) -> None:
    cluster.now_ms += DAY_MS
    cluster.settle()
    run_all(cluster, Code.SUCCEEDED, values=(b"sent",), run_us=50_000)
    cluster.now_ms += DAY_MS
    cluster.settle()
    assert not cluster.state.calls, "calls were left behind"


def memory_of(cluster: Cluster, snapshot: bytes) -> tuple[int, int]:
    """Return the bytes that a master allocates for a snapshot, as a follower and after it has become the leader."""
    gc.collect()
    tracemalloc.start()
    machine = Machine()
    machine.restore(snapshot)
    follower_bytes, _ = tracemalloc.get_traced_memory()
    leader = SchedulerLeader(machine.state, cluster.conditions)
    while leader.planner.is_behind:
        leader.next_entry(cluster.clock, deque())
    leader_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return follower_bytes, leader_bytes


def own_bytes_of(call: Call) -> int:
    request = call.request
    values = [request.arguments, request.preview, request.limit_keys, *call.keys]
    for attempt in call.attempts:
        values += [attempt, attempt.granted_at_ms, attempt.ended_at_ms, attempt.run_us, attempt.cpu_us]
        values += [attempt.memory_bytes]
    return sum(map(sys.getsizeof, values))


def timed(call: Callable[[], Value]) -> tuple[Value, float]:
    """Return the result of a function, and the CPU time that it has taken in ms."""
    before_s = time.process_time()
    value = call()
    return value, (time.process_time() - before_s) * 1_000


if __name__ == "__main__":
    sys.exit(main())
