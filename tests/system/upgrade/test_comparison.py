"""Tests that masters detect differences between their states. Here some of them do not delete jobs."""

from collections.abc import Callable

import pytest

from tests.support.cluster import Cluster, eventually
from tests.system.upgrade.releases import lead
from tiflow.errors import NotFound
from tiflow.master.replica.comparison import Difference, compare

OFTEN = "import tiflow.master.leader.scheduling_loop as loop; loop.MARK_EVERY_S = 0.5\n"
KEEPS = """
import tiflow.sched.apply.machine as machine
from tiflow.sched.state.commands import DeleteJob
machine.HANDLERS[DeleteJob] = lambda draft, command: None
"""
#: this master does not delete the job either, and has another counter
COUNTS = KEEPS.replace("lambda draft, command: None", "lambda draft, command: setattr(draft, 'next_placement', 99)")


@pytest.mark.parametrize(
    ("own", "others", "difference"),
    [
        ({1: 5, 2: 6}, [{1: 5, 2: 6}, {1: 5, 2: 6}], None),
        ({1: 5, 2: 6}, [{1: 5, 2: 6}, {}], None),
        ({1: 5, 2: 6}, [{1: 5}, {1: 5}], None),  # the others have not reported revision 2 yet
        ({1: 5, 2: 6}, [{}, {}], None),
        ({1: 5, 2: 6}, [{1: 5, 2: 6}, {1: 5, 2: 7}], None),  # the third master is in the minority
        ({1: 5, 2: 6, 3: 7}, [{1: 5, 2: 8, 3: 9}, {1: 5, 2: 8, 3: 9}], Difference(2, frozenset({"b", "c"}))),
        ({1: 5, 2: 6}, [{1: 5, 2: 7}, {1: 5, 2: 8}], Difference(2, frozenset())),
        ({1: 5, 2: 6}, [{1: 5, 2: 7}, {}], Difference(2, frozenset())),
    ],
)
def test_the_majority_is_right(own: dict[int, int], others: list[dict[int, int]], difference: Difference | None):
    assert compare("a", {"a": own, "b": others[0], "c": others[1]}, 3) == difference


def test_a_leader_that_differs_from_the_majority_resigns_and_adopts_its_state(
    new_cluster: Callable[..., Cluster],
):
    cluster = new_cluster(masters=3, executors=1, patches={"m1": OFTEN, "m2": OFTEN, "m3": OFTEN + KEEPS})
    client = cluster.client()
    assert client.command(["true"], id="gone").wait(timeout=20).state == "succeeded"
    lead(cluster, "m3")

    client.job("gone").delete()

    eventually(lambda: "state_replaced" in cluster.log("m3"), within_s=30)
    eventually(lambda: "its state has differed from the majority since revision" in cluster.log("m3"))
    assert cluster.wait_leader() != "m3"
    eventually(lambda: not any(master.differs for master in client.admin.raft_status()), within_s=30)
    lead(cluster, "m3")
    with pytest.raises(NotFound):
        client.job("gone").info()
    assert client.command(["true"]).wait(timeout=20).state == "succeeded"


@pytest.mark.tier(3)
def test_without_a_majority_nothing_is_replaced_and_scheduling_pauses(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=3, executors=1, patches={"m1": OFTEN, "m2": OFTEN + COUNTS, "m3": OFTEN + KEEPS})
    client = cluster.client()
    assert client.command(["true"], id="gone").wait(timeout=20).state == "succeeded"

    client.job("gone").delete()

    eventually(lambda: all(master.differs for master in client.admin.raft_status()), within_s=30)
    status = cluster.cli("raft", "status")
    assert (status.returncode, "differed since revision" in status.stderr) == (1, True)
    with pytest.raises(TimeoutError):
        client.command(["true"], id="paused").wait(timeout=3)
    assert client.job("paused").info().state == "waiting"
    assert "state_replaced" not in "".join(cluster.log(name) for name in cluster.masters)
