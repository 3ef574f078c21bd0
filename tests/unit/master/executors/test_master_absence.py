"""An executor is excused from an absence of the masters until its first new heartbeat."""

import math

import pytest

from tests.unit.sched.support import Cluster
from tiflow.master.executors.master_absence import Absence
from tiflow.master.views.jobs import full_error
from tiflow.sched.actions import executors, retries
from tiflow.sched.state.cluster import Ending


@pytest.mark.parametrize("cause", ["election", "stall", "no majority"])
def test_an_absence_excuses_an_executor_until_it_is_heard_again(cause: str) -> None:
    cluster, absence = Cluster(), Absence()
    if cause != "election":
        absence.note_progress(cluster.state, 0)
    state, incarnation = cluster.state, cluster.join().incarnation
    if cause == "no majority":
        absence.round_began_s = 0
        assert not absence.excuses(state, incarnation, 1.5)

    assert absence.excuses(state, incarnation, 3)
    absence.round_began_s = math.inf
    absence.note_heartbeat(incarnation, 3.1)  # it has waited in a socket
    assert absence.excuses(state, incarnation, 4)
    absence.note_heartbeat(incarnation, 4.5)
    assert not absence.excuses(state, incarnation, 5)


def test_losses_in_outages_are_limited_too_because_a_task_can_bring_down_a_single_server() -> None:
    cluster = Cluster()
    uid = cluster.start(cluster.function())

    for _ in range(retries.LOSSES_MAX):
        cluster.run(executors.expire, "e0", cluster.join().incarnation, Ending.MASTERS_ABSENT)

    assert not cluster.state.faults
    assert full_error(cluster.state, cluster[uid]).endswith("during an outage of the masters")


def test_a_task_may_be_killed_in_any_number_of_outages_that_its_executor_survives() -> None:
    cluster = Cluster()
    uid = cluster.start(cluster.function())

    for _ in range(retries.LOSSES_MAX):
        cluster.run(executors.expire, "e0", cluster.join().incarnation, Ending.LAPSED)

    assert not cluster.state.faults
    assert (cluster[uid].outcome, cluster[uid].lost_on) == (None, ())


@pytest.mark.parametrize("ending", [Ending.LAPSED, Ending.MASTERS_ABSENT])
def test_a_gang_is_excused_only_if_all_its_executors_have_survived(ending: Ending) -> None:
    cluster = Cluster()
    uid = cluster.start(cluster.function(gang=True), items=2)

    for _ in range(retries.LOSSES_MAX):
        survivor, other = cluster.join("e0"), cluster.join("e1")
        cluster.run(executors.expire, "e0", survivor.incarnation, Ending.LAPSED)
        cluster.run(executors.expire, "e1", other.incarnation, ending)

    assert (cluster[uid].outcome is None) == (ending is Ending.LAPSED)
