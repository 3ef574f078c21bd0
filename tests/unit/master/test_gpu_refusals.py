"""When a wait for a GPU through another job is a deadlock."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition
from tiflow.master.leader.gpu_refusals import INDIRECT_DEADLOCK_S, GpuRefusals, Refusal
from tiflow.sched.state.commands import BlockTasks


def test_an_indirect_cycle_is_a_deadlock_only_if_nothing_in_it_works_for_a_while():
    cluster, refusals = Cluster(), GpuRefusals()
    executor = cluster.register(slots=4, capacity={"gpu": 1_000})
    outer = cluster.place(cluster.submit("outer", resources={"gpu": 1_000}), executor, 0, 1)
    cluster.apply(BlockTasks(outer.id, (0,)))
    middle = cluster.place(cluster.submit("middle", count=2), executor, 0, 2)
    leaf = cluster.place(cluster.submit("leaf", resources={"gpu": 1_000}), executor, 0, 1)
    assert refusals.add(cluster.state, leaf, Refusal(((outer.id, 0),), is_blocked=True), [executor.uid])
    cluster.event(leaf, "released")

    def check(blocked: tuple[int, ...], at_s: float) -> None:
        cluster.apply(BlockTasks(middle.id, blocked))
        awaited = {(outer.id, 0): {middle.uid}} | {(middle.id, index): {leaf.uid} for index in blocked}
        refusals.check_deadlock(cluster.state, (outer.id, 0), awaited, at_s)

    check((0, 1), 0)
    check((1,), 100)
    check((1,), 200)
    check((0, 1), 300)
    with pytest.raises(FailedPrecondition, match="deadlock"):
        check((0, 1), 300 + INDIRECT_DEADLOCK_S)
