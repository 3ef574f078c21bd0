"""A task runs again when its result is lost, but reading never changes the outcome of a job that has ended."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, NotFound
from tiflow.master.api.lost_results import is_replaced, rerun
from tiflow.master.translation.outcomes import encode_result
from tiflow.rpc.api.jobs import RerunLost
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.state.calls import Phase
from tiflow.spec.model import KeptResult

ON_EXECUTOR = encode_result(KeptResult(1_000, "a" * 64))


def with_first_result(items: int | None, value: bytes = ON_EXECUTOR) -> tuple[Cluster, int]:
    cluster = Cluster()
    cluster.join()
    uid = cluster.start(cluster.function(), id="job", items=items)
    cluster.report(cluster.running()[0], values=(value,))
    return cluster, uid


def ask(cluster: Cluster, uid: int, row: int, **fields: bool) -> bool:
    request = RerunLost("job", uid, row, 0, **fields)
    cluster.run(rerun, request, "ada")
    return is_replaced(cluster.state, cluster[uid], request)


def test_an_item_runs_again_once_and_only_if_its_result_is_gone():
    cluster, uid = with_first_result(2)
    assert not ask(cluster, uid, 0)
    cluster.lose()
    assert ask(cluster, uid, 0)

    cluster.join("e1")
    cluster.drain_work(values=(ON_EXECUTOR,))
    assert ask(cluster, uid, 0, missing=True, is_retry=True)
    assert (cluster[uid].phase, cluster.state.maps[uid].succeeded) == (Phase.SUCCEEDED, 2)


def test_a_result_in_the_state_is_never_lost():
    cluster, uid = with_first_result(2, encode_result(b"\x01"))
    assert not ask(cluster, uid, 0, missing=True)
    with pytest.raises(NotFound, match="row 7"):
        ask(cluster, uid, 7)


@pytest.mark.parametrize(("items", "row"), [(1, 0), (None, 1)])
def test_a_job_that_has_ended_runs_again_only_if_a_user_asks(items: int | None, row: int):
    cluster, uid = with_first_result(items)
    assert not ask(cluster, uid, row, missing=True)
    assert ask(cluster, uid, row, missing=True, is_retry=True)

    cluster.drain_work(values=(ON_EXECUTOR,))
    assert ask(cluster, uid, row, missing=True, is_retry=True)
    assert cluster[uid].phase is Phase.SUCCEEDED


def test_a_map_that_was_canceled_must_be_retried_first():
    cluster, uid = with_first_result(2)
    cluster.run(cancel_and_pause.cancel, "job")
    with pytest.raises(FailedPrecondition, match=r"was stopped early \(it was canceled\)"):
        ask(cluster, uid, 0, missing=True)
