"""A call with `at_most_once` fails wherever another call would run again."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import Cluster, own
from tests.unit.sched.takeover import take_over
from tiflow.errors import FailedPrecondition
from tiflow.master.executors.dispatch import Dispatcher
from tiflow.master.translation.outcomes import cause_text
from tiflow.master.views.jobs import full_error
from tiflow.sched.actions import executors
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.recovery import backups
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import History, Template
from tiflow.sched.state.options import CallOptions, FollowUp
from tiflow.spec.model import UNLIMITED_RETRIES

NOT_AGAIN = "; the task may have run, so it does not run again (at_most_once)"


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.function("plain")
    cluster.function(at_most_once=True, retries=UNLIMITED_RETRIES)
    cluster.join()
    return cluster


def test_a_lost_call_fails_tells_its_handler_why_and_can_be_retried(cluster: Cluster) -> None:
    uid = cluster.start(overrides=own(on_failure=FollowUp("plain")))

    cluster.lose()
    cluster.join()

    (handler,) = cluster.drain_work()
    assert cluster[uid].phase is Phase.FAILED
    assert handler.request.cause.reason == "crash"
    assert cause_text(handler.request.cause) == f"lost with its executor{NOT_AGAIN}"
    cluster.run(manual_retries.retry, cluster.id_of(uid), uid, "token")
    assert [call.uid for call in cluster.running()] == [uid]


@pytest.mark.parametrize("code", [Code.STOPPED, Code.RUN_ALONE, Code.EXECUTOR_FAULT, Code.GIVEN_BACK])
def test_an_interrupted_attempt_is_the_last(cluster: Cluster, code: Code) -> None:
    uid = cluster.start()
    cluster.report(uid, None)

    cluster.report(uid, code)

    assert full_error(cluster.state, cluster[uid]).endswith(NOT_AGAIN)


@pytest.mark.parametrize("code", [Code.RAISED, Code.CRASHED, Code.TIMED_OUT, Code.GIVEN_BACK, Code.NOT_STARTED])
def test_own_failures_and_attempts_that_never_began_are_retried(cluster: Cluster, code: Code) -> None:
    uid = cluster.start()

    cluster.report(uid, code)
    cluster.advance(2_000)

    assert cluster[uid].phase is Phase.RUNNING


def test_a_drain_fails_the_call_even_if_a_deploy_has_removed_the_option(cluster: Cluster) -> None:
    cluster.deploy("v1", Template("app/f", options=CallOptions(at_most_once=True)))
    uid = cluster.start("app/f")
    cluster.deploy("v2", Template("app/f"))
    cluster.run(executors.drain, "e0", 0)

    cluster.report(uid, Code.STOPPED)

    assert full_error(cluster.state, cluster[uid]) == f"its executor was drained{NOT_AGAIN}"


@pytest.mark.parametrize(("lease_ms", "expected_ms"), [(0, 120_000), (10_000, 10_000)])
def test_the_default_lease_lasts_two_minutes_from_the_grant(
    cluster: Cluster, lease_ms: int, expected_ms: int
) -> None:
    uid = cluster.start("plain", overrides=own(at_most_once=True, lease_ms=lease_ms))

    assert cluster[uid].lease.ttl_ms == expected_ms


def test_short_calls_are_not_prefetched(cluster: Cluster) -> None:
    cluster.report(cluster.start("plain"), run_us=100)
    cluster.commit(
        cluster.starting("plain"), *(cluster.starting("plain", overrides=own(at_most_once=True)) for _ in "ab")
    )

    for _ in range(3):
        (running,) = cluster.running()
        cluster.report(running, run_us=100)


def test_a_map_loses_only_its_running_item_and_recomputes_no_result(cluster: Cluster) -> None:
    uid = cluster.start(items=4)
    cluster.report(cluster.running()[0], run_us=100)

    cluster.lose()
    with pytest.raises(FailedPrecondition, match="at_most_once"):
        cluster.run(manual_retries.recompute, uid, [(0, 1)])
    cluster.join()

    assert [call.position for call in cluster.drain_work()] == [2, 3]
    assert full_error(cluster.state, cluster[uid]) == f"lost with its executor{NOT_AGAIN}"
    cluster.run(manual_retries.retry, cluster.id_of(uid), uid, "token")
    assert [call.position for call in cluster.drain_work()] == [1]


def restore_backup(cluster: Cluster) -> Cluster:
    histories = (History("", after=cluster.state.next_uid - 1, lacks_writes=True),)
    cluster.run(lambda state: state.cluster.put(replace(state.cluster_row, histories=histories)))
    for _ in range(2):  # the first leader fails just before the end
        cluster.run(backups.fail_unrepeatable, backups.calls_in_doubt(cluster.state))
    cluster.lose()
    cluster.join(slots=8)
    return cluster


@pytest.mark.parametrize("items", [None, 2])
@pytest.mark.parametrize("recover", [take_over, restore_backup])
def test_a_recovery_fails_the_jobs_that_may_have_run(cluster: Cluster, recover, items: int | None) -> None:
    started, waiting = cluster.start(items=items), cluster.start(items=items)
    plain, delayed = cluster.start("plain"), cluster.start(items=items, delay_ms=3_600_000)

    recovered = recover(cluster)

    assert [call.uid for call in recovered.running()] == [plain]
    assert recovered[delayed].phase is Phase.DELAYED
    assert full_error(recovered.state, recovered[started]).endswith(NOT_AGAIN)
    assert full_error(recovered.state, recovered[waiting]) == f"the cluster was restored or rebuilt{NOT_AGAIN}"
    recovered.run(manual_retries.retry, recovered.id_of(waiting), waiting, "token")
    recovered.drain_work()
    assert recovered[waiting].phase is Phase.SUCCEEDED


@pytest.mark.parametrize("recover", [take_over, restore_backup])
def test_the_search_for_the_failures_of_a_recovery_finds_their_dependents(cluster: Cluster, recover) -> None:
    cluster.start("plain")  # occupies the only slot
    chain = [cluster.start()]
    for _ in range(2):
        chain.append(cluster.start("plain", InputSource(chain[-1])))

    recovered = recover(cluster)

    for uid in chain:
        assert "restored or rebuilt" in full_error(recovered.state, recovered[uid])


def test_a_restore_spends_no_log_entries_on_other_calls(cluster: Cluster) -> None:
    cluster.report(cluster.start())
    _running, _plain, waiting = cluster.start(), cluster.start("plain"), cluster.start()
    by_caller = cluster.start("plain", overrides=own(at_most_once=True))
    cluster.start(delay_ms=3_600_000)

    state = cluster.state
    assert {uid for uid in state.calls if backups.failure_of(state, uid, state.clock.wall_ms)} == {waiting, by_caller}


def test_a_lease_from_a_backup_is_not_granted_again(cluster: Cluster) -> None:
    uid = cluster.start()
    histories = (History("restored", first_fence=cluster.state.next_uid),)
    cluster.run(lambda state: state.cluster.put(replace(state.cluster_row, histories=histories)))
    term = Mock(machine=cluster.machine, number=1, proposer=Mock(enqueue=cluster.run))
    dispatcher = Dispatcher(term, Mock(signing_digest=None), Mock())

    dispatcher.send_all(Mock(executor_uid="e0"), [cluster[uid]], held=set())

    assert full_error(cluster.state, cluster[uid]).endswith(NOT_AGAIN)
