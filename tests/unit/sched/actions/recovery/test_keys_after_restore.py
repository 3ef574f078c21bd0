"""Idempotency keys and fencing tokens in a cluster that was restored or rebuilt. tests/sim/durable checks steps."""

import pytest

from tests.unit.sched.scheduled import HOUR_MS, MINUTE_MS, Scheduled
from tests.unit.sched.support import Cluster, own
from tests.unit.sched.takeover import take_over
from tiflow.config.master import MasterConfig
from tiflow.errors import FailedPrecondition
from tiflow.master.replica.clock_skew import check_clock_for_restore
from tiflow.sched.actions import archive
from tiflow.sched.actions.admin.cluster import set_origin
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.actions.lookup import key_of
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.actions.schedules import due_runs
from tiflow.sched.state.calls import Code
from tiflow.sched.state.options import FollowUp
from tiflow.spec.idempotency_keys import derive_key, first_fence

FOLLOW_UPS = own(on_failure=FollowUp("alert"), on_success=FollowUp("alert"))


def founded(origin: str = "origin", **fields: object) -> Scheduled:
    cluster = Scheduled("allow", **fields)
    cluster.run(set_origin, origin)
    return cluster


def restored(backup: Cluster) -> Scheduled:
    """Return a copy whose uids and times differ from now on."""
    copy = Scheduled(checks=False)
    copy.machine.restore(b"".join(backup.machine.snapshot()))
    copy.now_ms = backup.now_ms + 777
    copy.elect()
    return copy


def key(cluster: Cluster, uid: int) -> str:
    return key_of(cluster.state, cluster[uid])


def newest_key(cluster: Cluster) -> str:
    return key(cluster, max(cluster.state.calls))


def key_of_follow_up(cluster: Cluster, uid: int, code: Code) -> str:
    """Let a job end with this code, after a retry if necessary."""
    if cluster[uid].outcome is not None:
        cluster.run(manual_retries.retry, cluster.id_of(uid), uid, f"retry-{cluster.state.revision}")
    cluster.report(uid, code, is_final=True)
    assert max(cluster.state.calls) != uid
    return newest_key(cluster)


def test_a_job_keeps_its_key_and_its_next_fence_is_above_those_that_the_backup_lacks() -> None:
    cluster = founded()
    uid = cluster.start()
    copy = restored(cluster)
    for one in (cluster, cluster, copy):
        one.lose()
        one.join()

    assert key(copy, uid) == key(cluster, uid)
    assert copy[uid].attempt < cluster[uid].attempt
    assert copy[uid].lease.fence > cluster[uid].lease.fence


def test_a_new_job_never_gets_the_key_of_a_job_that_was_lost_or_deleted() -> None:
    cluster = founded()
    copy = restored(cluster)
    uid = cluster.start(id="job")
    first = key(cluster, uid)
    cluster.report(uid)
    cluster.run(archive.delete_job, "job", uid)

    assert len({first, key(cluster, cluster.start(id="job")), key(copy, copy.start(id="job"))}) == 3


def test_a_run_has_the_key_of_its_time_although_the_schedule_was_replaced() -> None:
    cluster, other = founded(), founded("another origin")
    copy = restored(cluster)
    cluster.put(overlap="allow")
    for one in (cluster, copy, other):
        one.advance(MINUTE_MS)
    first = newest_key(cluster)
    cluster.advance(MINUTE_MS)

    assert newest_key(copy) == first
    assert len({first, newest_key(cluster), newest_key(other)}) == 3


def test_the_notification_of_a_missed_run_has_the_key_of_its_time() -> None:
    cluster = founded(cron="@hourly", alerts=True)
    copy = restored(cluster)
    for one in (cluster, copy):
        one.jump(HOUR_MS + 5 * MINUTE_MS)

    assert cluster.alerts() == copy.alerts() == [Code.MISSED]
    assert newest_key(copy) == newest_key(cluster)


def test_a_trigger_with_an_idempotency_key_has_the_same_key_although_its_run_gets_another_id() -> None:
    def trigger(cluster: Cluster, client: str) -> str:
        token = repeated_starts.Token(client, 1, cluster.now_ms, is_idempotency_key=True)
        return key(cluster, cluster.run(due_runs.trigger, "s", token).uid)

    cluster = founded()
    copy = restored(cluster)

    assert trigger(cluster, "one") == trigger(copy, "one") != trigger(copy, "another")


def test_each_failure_is_one_notification_and_so_is_the_success() -> None:
    cluster = founded()
    uid = cluster.start(overrides=FOLLOW_UPS)
    copy = restored(cluster)

    keys = [key_of_follow_up(cluster, uid, code) for code in (Code.RAISED, Code.RAISED, Code.SUCCEEDED)]

    assert len(set(keys)) == 3
    assert [key_of_follow_up(copy, uid, code) for code in (Code.RAISED, Code.SUCCEEDED)] == [keys[0], keys[2]]


def test_a_rebuild_remembers_how_many_failures_were_reported() -> None:
    lost = founded()
    uid = lost.start(overrides=FOLLOW_UPS)
    key_of_follow_up(lost, uid, Code.RAISED)
    lost.run(manual_retries.retry, lost.id_of(uid), uid, "retry")

    rebuilt = take_over(lost)

    assert key_of_follow_up(rebuilt, uid, Code.RAISED) == key_of_follow_up(lost, uid, Code.RAISED)


def test_the_derivation_of_keys_never_changes() -> None:
    assert derive_key("above", "call/charge/0", 1) == "c8ac7d23f51319727e92f38fad54761e"


def test_fences_stay_exact_in_javascript_whatever_the_clock_shows() -> None:
    assert first_fence(1 << 60) + 10**14 < 1 << 53


def test_a_restore_refuses_a_clock_that_is_behind_its_data() -> None:
    check_clock_for_restore(MasterConfig(), 5_000, 5_000)
    check_clock_for_restore(MasterConfig(restore_ignores_clock=True), 2_000, 5_000)
    with pytest.raises(FailedPrecondition, match=r"3\.0 s behind .* restore-ignores-clock = true"):
        check_clock_for_restore(MasterConfig(), 2_000, 5_000)
