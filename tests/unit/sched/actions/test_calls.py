"""A call from its start to the archive."""

import pytest

from tests.unit.sched.support import Cluster, own
from tiflow.errors import AlreadyExists
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.state.calls import Code, Outcome, Phase
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions
from tiflow.spec.limits import LimitSpec


def test_a_call_takes_two_log_entries() -> None:
    cluster = Cluster()
    cluster.join()
    cluster.function()
    before = len(cluster.entries)

    uid = cluster.start()
    assert cluster[uid].phase is Phase.RUNNING
    cluster.report(uid, values=(b"42",))

    assert cluster[uid].outcome.values == (b"42",)
    assert len(cluster.entries) - before == 2


def test_the_arguments_enter_the_log_once() -> None:
    cluster = Cluster()
    cluster.function(retries=1, backoff_ms=0)
    uid = cluster.start(arguments=b"the arguments")
    cluster.join()
    cluster.report(uid, Code.RAISED)
    cluster.report(uid)

    assert b"".join(cluster.entries).count(b"the arguments") == 1


def test_a_repeated_start_is_recognized_after_its_job_was_archived() -> None:
    cluster = Cluster()
    cluster.join()
    cluster.function()
    start = cluster.starting(id="nightly")
    receipt = cluster.run(start)
    cluster.report(receipt.uid)
    cluster.advance(302_000)
    assert [update.rows["calls"][0].uid for update in cluster.archive] == [receipt.uid]

    assert cluster.run(start) == receipt
    assert not cluster.state.calls
    with pytest.raises(AlreadyExists):
        cluster.start(id="nightly")


def test_a_call_waits_for_its_input_and_keeps_the_result() -> None:
    cluster = Cluster()
    cluster.join(slots=2)
    cluster.function()
    first = cluster.start()
    second = cluster.start("f", InputSource(first))
    assert cluster[second].phase is Phase.AWAITING_INPUTS

    cluster.report(first, values=(b"pdf",))

    assert cluster[second].phase is Phase.RUNNING
    assert cluster.state.inputs[second, 0, 0].outcome.values == (b"pdf",)


def test_a_map_ends_after_its_last_item() -> None:
    cluster = Cluster()
    cluster.join(slots=2)
    cluster.function()
    uid = cluster.start(items=300)

    leases = cluster.drain_work(run_us=100)

    assert cluster[uid].phase is Phase.SUCCEEDED
    assert sum(call.count for call in leases) == 300
    assert len(leases) < 20


def test_the_log_has_no_wording_that_a_release_could_change() -> None:
    cluster = Cluster()
    uid = cluster.start(cluster.function(deadline_ms=1_000))

    cluster.advance(1_000)

    assert cluster[uid].outcome == Outcome(Code.DEADLINE_PASSED)


def test_a_deploy_moves_no_waiting_call() -> None:
    cluster = Cluster()
    cluster.deploy("v1", Template("app/f"))
    uids = [cluster.start("app/f", overrides=own(priority=60)) for _ in range(3)]
    limit = LimitSpec("default:one", concurrency=1)
    cluster.deploy("v2", Template("app/f", options=CallOptions(limits=(limit,))))
    assert b"calls" not in cluster.entries[-1]

    cluster.join(slots=3)
    cluster.run(cancel_and_pause.cancel, cluster.id_of(uids[1]))

    assert [(call.uid, call.version) for call in cluster.drain_work()] == [(uids[0], "v2"), (uids[2], "v2")]
