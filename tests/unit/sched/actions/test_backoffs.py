"""Which failures lengthen the backoff."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.sched.actions.data import published
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.parts import Published
from tiflow.spec.model import UNLIMITED_RETRIES
from tiflow.spec.published import CHECKPOINTS


def test_new_checkpoints_and_own_delays_keep_the_backoff_short_but_use_up_retries():
    cluster = Cluster()
    cluster.function(retries=7, backoff_ms=1_000, backoff_max_ms=300_000)
    cluster.join()
    uid = cluster.start()

    def fail(checkpoint: bytes = b"", **fields) -> int:
        if checkpoint:
            row = Published(uid, CHECKPOINTS, 0, (checkpoint,), 0, fence=cluster[uid].lease.fence)
            cluster.run(published.save, cluster[uid], row)
        cluster.report(uid, Code.RAISED, **fields)
        wait_ms = cluster[uid].retry_at_ms - cluster.state.clock.now_ms
        cluster.advance(wait_ms)
        return round(wait_ms / 1_000)

    assert [fail(), fail(retry_after_ms=9_000), fail(), fail()] == [1, 9, 2, 4]
    assert [fail(b"a"), fail(b"a"), fail(b"b")] == [1, 2, 1]
    cluster.report(uid, Code.RAISED)
    assert cluster[uid].phase is Phase.FAILED


@pytest.mark.parametrize(("retries", "wait_ms"), [(3, 1), (UNLIMITED_RETRIES, 1_000)])
def test_a_call_with_unlimited_retries_cannot_ask_to_spin(retries: int, wait_ms: int):
    cluster = Cluster()
    cluster.function(retries=retries)
    cluster.join()
    uid = cluster.start()

    cluster.report(uid, Code.RAISED, retry_after_ms=1)

    assert cluster[uid].retry_at_ms - cluster.state.clock.now_ms == wait_ms
