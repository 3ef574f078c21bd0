"""Jobs that return from the archive, or from the metadata database after a cluster was lost."""

from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import Cluster, own
from tests.unit.sched.takeover import take_over
from tiflow.errors import AlreadyExists, FailedPrecondition, Unavailable
from tiflow.sched.actions import archive, cancel_and_pause, limits, workflows
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.lookup import key_of
from tiflow.sched.actions.recovery import rebuild, unarchiving
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.actions.schedules import backfills
from tiflow.sched.entries import cluster_of
from tiflow.sched.leader import ARCHIVE_PAUSE_MS, SchedulerLeader
from tiflow.sched.machine import rows_of_job
from tiflow.sched.state.calls import Code, Outcome, Phase
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions, FollowUp
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.limits import LimitSpec
from tiflow.spec.steps import ALL_CALLS, CALL, StepSpec

SOON = {"ended_kept_ms": 1_000, "unused_kept_ms": 5_000}
LIMIT = LimitSpec("default:one", concurrency=1)


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unarchiving, "BATCH_ROWS", 2)


def _archived(cluster: Cluster, uid: int) -> dict[str, list[Any]]:
    return [update.rows for update in cluster.archive if update.change.uid == uid and update.rows][-1]


def _unarchive(cluster: Cluster, uid: int) -> None:
    ticket = cluster.run(unarchiving.begin, uid)
    for batch in unarchiving.batches_of(_archived(cluster, uid)):
        cluster.run(unarchiving.add_batch, ticket, batch)
        cluster.run(unarchiving.add_batch, ticket, batch)


def test_an_archived_map_is_retried_although_its_template_its_follow_up_and_its_limit_were_deleted() -> None:
    cluster = Cluster(**SOON)
    cluster.join()
    cluster.function("alert")
    cluster.function(limits=(LIMIT,), on_success=FollowUp("alert"))
    uid = cluster.start(items=2, id="nightly")
    cluster.report(cluster.running()[0])
    cluster.report(cluster.running()[0], Code.RAISED)
    cluster.advance(20_000)
    assert cluster.state.calls == cluster.state.templates == cluster.state.limits == {}

    _unarchive(cluster, uid)
    cluster.run(manual_retries.retry, "nightly", uid, "token")

    finished = [(call.request.function, call.position, call.holds) for call in cluster.drain_work()]
    assert finished == [("f", 1, (("default:one", ""),)), ("alert", 0, ())]


def test_an_archived_workflow_and_its_child_continue_with_a_version_that_was_deleted() -> None:
    cluster = Cluster(versions_kept=0, **SOON)
    cluster.join(slots=3)
    cluster.deploy("v1", Template("app/w", is_workflow=True), Template("app/f", options=CallOptions(limits=(LIMIT,))))
    run = Run.start(cluster, "app/w")
    child = run.child(1, "app/w")
    child.local(1)
    child.fail()
    run.fail()
    cluster.deploy("v2", Template("app/other"))
    cluster.advance(20_000)
    assert list(cluster.state.releases) == [("app", "v2")]

    _unarchive(cluster, run.uid)
    run.retry(how=run.checked(keeps_version=True))
    _unarchive(cluster, child.uid)
    run.child(1, "app/w")

    assert list(child.steps) == [1]
    assert cluster[child.call(2, "app/f")].lease is not None
    assert list(cluster.state.index.current) == ["app/other"]


def _archived_run() -> Run:
    """Return a workflow that was archived while it had a sleep of 10 s, and a finished step."""
    cluster = cluster_with_workflow(ended_kept_ms=1_000)
    run = Run.start(cluster)
    run.sleep(1, 10_000)
    run.local(2)
    run.fail()
    cluster.advance(3_000)
    return run


def test_a_sleep_that_ends_while_its_workflow_returns_is_not_lost() -> None:
    run = _archived_run()
    cluster = run.cluster
    ticket = cluster.run(unarchiving.begin, run.uid)

    for batch in unarchiving.batches_of(_archived(cluster, run.uid)):
        cluster.advance(10_000)
        cluster.run(unarchiving.add_batch, ticket, batch)
    run.retry()

    assert run.codes() == {1: Code.SUCCEEDED, 2: Code.SUCCEEDED}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_return_that_is_abandoned_or_overtaken_by_a_deletion_leaves_nothing_behind(is_deleted: bool) -> None:
    run = _archived_run()
    cluster = run.cluster
    first, *_ = unarchiving.batches_of(_archived(cluster, run.uid))
    ticket = cluster.run(unarchiving.begin, run.uid)
    cluster.run(unarchiving.add_batch, ticket, first)

    if is_deleted:
        cluster.run(archive.remove_archived, first.job.request.id, run.uid, "delete")
    else:
        cluster.advance(unarchiving.ABANDONED_AFTER_MS)

    assert cluster.state.workflows == cluster.state.steps == {}
    cluster.run(unarchiving.begin, run.uid)
    with pytest.raises(Unavailable):
        cluster.run(unarchiving.add_batch, ticket, first)


def test_a_job_does_not_return_while_its_old_rows_are_being_deleted_or_after_its_id_was_taken() -> None:
    cluster = cluster_with_workflow(checks=False, ended_kept_ms=0)
    run = Run.start(cluster, id="run")
    record = partial(workflows.record_step, holder=run.holder, outcome=Outcome())
    cluster.commit(*(partial(record, spec=StepSpec(number + 1, CALL)) for number in range(500)))
    cluster.report(run.uid)
    cluster.now_ms += 2_000

    with pytest.raises(Unavailable):
        cluster.run(unarchiving.begin, run.uid)
    cluster.advance(archive.ID_KEPT_MS)
    cluster.start(id="run")
    with pytest.raises(AlreadyExists):
        _unarchive(cluster, run.uid)


def test_an_archived_call_that_was_waiting_gets_the_result_that_its_input_has_produced_since() -> None:
    cluster = cluster_with_workflow(ended_kept_ms=1_000)
    source = cluster.start()
    uid = cluster.start("f", InputSource(source), id="mail")
    cluster.run(cancel_and_pause.cancel, "mail")
    cluster.advance(3_000)
    cluster.report(source, values=(b"pdf",))

    _unarchive(cluster, uid)
    cluster.run(manual_retries.retry, "mail", uid, "token")

    assert cluster[uid].phase is Phase.RUNNING
    assert cluster.state.inputs[uid, 0, 0].outcome.values == (b"pdf",)


def test_the_state_counts_the_jobs_in_the_archive() -> None:
    run = _archived_run()
    cluster = run.cluster
    assert cluster.state.cluster_row.archived == {"failed": 1}

    _unarchive(cluster, run.uid)
    assert cluster.state.cluster_row.archived == {}
    job_id = cluster.id_of(run.uid)
    cluster.advance(5_000)
    cluster.run(archive.remove_archived, job_id, run.uid, "expire", "failed")

    row = cluster_of(b"".join(cluster.machine.snapshot()))
    assert (row.archived, row.archived_total, row.expired_total, row.archive_changes) == ({}, 2, 1, 3)


def test_jobs_stay_in_the_state_while_the_disk_of_the_leader_is_behind() -> None:
    cluster = cluster_with_workflow(ended_kept_ms=0)
    has_room = False
    cluster.leader = SchedulerLeader(cluster.state, cluster.conditions, may_archive=lambda: has_room)
    cluster.report(cluster.start())
    cluster.advance(5_000)
    assert not cluster.archive

    has_room = True
    cluster.advance(ARCHIVE_PAUSE_MS)
    assert len(cluster.archive) == 1


def test_a_workflow_is_archived_although_the_deletion_of_its_project_has_removed_its_release() -> None:
    cluster = Cluster(checks=False, **SOON)
    cluster.join()
    cluster.deploy("v1", Template("app/w", is_workflow=True))
    Run.start(cluster, "app/w").fail()
    cluster.run(lambda state: state.releases.delete(("app", "v1")))

    cluster.advance(3_000)

    assert len(cluster.archive) == 1


# ---- a lost cluster


def test_nothing_runs_or_fails_until_the_cluster_is_resumed() -> None:
    lost = cluster_with_workflow()
    lost.deploy("v1", Template("app/f"))
    uids = [lost.start(), lost.start("app/f")]
    workflow = lost.start("w")
    cluster = take_over(lost, resumes=False)
    uids.append(cluster.run(lost.starting()).uid)

    cluster.leader = SchedulerLeader(cluster.state, cluster.conditions)
    cluster.advance(60_000)
    cluster.deploy("v2", Template("app/f"), Template("app/tick", timing=Timing("* * * * *")))
    cluster.advance(60_000)
    assert [job.phase for job in cluster.state.calls.values() if job.uid != workflow] == [Phase.QUEUED] * 3

    cluster.run(rebuild.resume)
    assert [cluster[uid].phase for uid in uids] == [Phase.RUNNING] * 3
    assert cluster[workflow].phase is Phase.PAUSED


def test_resuming_lifts_the_pause_of_a_limit_only_on_request_and_never_the_pause_of_a_user() -> None:
    lost = cluster_with_workflow()
    specs = [LimitSpec(f"default:{name}", concurrency=1) for name in ("free", "mail", "bare", "of-app")]
    limits_of_jobs = [specs[0], specs[1], LimitSpec("default:bare")]
    lost.run(limits.define, "default", specs)
    uids = [lost.start(overrides=own(limits=(spec,))) for spec in limits_of_jobs]
    cluster = take_over(lost, resumes=False)
    cluster.deploy("v1", Template("app/f", options=CallOptions(limits=(specs[3],))))
    uids.append(cluster.run(lost.starting("app/f")).uid)
    cluster.run(limits.set_limit, "default", "default:mail", is_paused=True)

    cluster.run(rebuild.resume)
    assert [cluster[uid].phase for uid in uids] == [Phase.QUEUED] * 4
    cluster.run(rebuild.resume, with_limits=True)
    assert [cluster[uid].phase for uid in uids] == [Phase.RUNNING, Phase.QUEUED, Phase.QUEUED, Phase.RUNNING]


def test_a_backfill_neither_reuses_the_ids_of_a_lost_cluster_nor_takes_its_times_for_missing() -> None:
    def backfill(cluster: Cluster, token: str, *only: str) -> str:
        (schedule,) = cluster.state.schedules.values()
        times = backfills.select(schedule, "1971-01-02", "1971-01-02", only, cluster.state.clock.wall_ms)
        cluster.run(backfills.start, schedule.name, token, times)
        cluster.advance(1_000)
        uid = max(cluster.state.index.jobs.values())
        cluster.report(uid)
        return cluster.id_of(uid)

    template = Template("app/daily", timing=Timing("0 0 * * *"))
    lost = cluster_with_workflow()
    lost.advance(400 * 86_400_000)
    lost.deploy("v1", template)
    ids = [backfill(lost, token) for token in ("a", "b")]
    cluster = take_over(lost)
    cluster.deploy("v1", template)

    with pytest.raises(FailedPrecondition, match="cannot tell which earlier times have run"):
        backfill(cluster, "c", "missing")
    assert backfill(cluster, "c") not in ids


def test_restored_jobs_start_from_their_beginning_with_their_keys_unless_they_need_a_user() -> None:
    lost = cluster_with_workflow()
    running = lost.start(overrides=own(limits=(LIMIT,)))
    phases = {
        running: Phase.RUNNING,
        lost.start("f", InputSource(running)): Phase.AWAITING_INPUTS,
        lost.start(items=3): Phase.OPEN,
        lost.start(delay_ms=60_000): Phase.DELAYED,
        lost.start("w"): Phase.PAUSED,
        lost.start(client="gone"): Phase.FAILED,
        lost.start(id="canceled"): Phase.CANCELED,
    }
    lost.run(cancel_and_pause.cancel, "canceled")
    newest_start = lost.starting()
    lost.run(newest_start)

    cluster = take_over(lost)

    assert {uid: cluster[uid].phase for uid in phases} == phases
    assert key_of(cluster.state, cluster[running]) == key_of(lost.state, lost[running])
    assert cluster[running].lease.fence > lost[running].lease.fence
    assert cluster.run(newest_start).uid == lost.run(newest_start).uid
    with pytest.raises(FailedPrecondition, match="not taking over"):
        cluster.run(rebuild.restore_job, rows_of_job(lost.state, running))
    with pytest.raises(FailedPrecondition, match="only an empty cluster"):
        lost.run(rebuild.begin, "other", "", 0)


@pytest.mark.parametrize("was_resumed", [False, True])
def test_a_retry_does_not_repeat_lost_steps_unless_a_user_has_resumed_the_workflow(was_resumed: bool) -> None:
    lost = cluster_with_workflow()
    uid = Run.start(lost, id="run").uid
    cluster = take_over(lost)
    if was_resumed:
        cluster.run(cancel_and_pause.set_paused, "run", is_paused=False)
        cluster.report(uid, Code.RAISED)
    else:
        cluster.run(cancel_and_pause.cancel, "run")

    cluster.run(manual_retries.retry, "run", uid, "retry")

    assert cluster[uid].phase is (Phase.RUNNING if was_resumed else Phase.PAUSED)


def test_a_run_that_was_being_repeated_keeps_its_new_keys() -> None:
    lost = cluster_with_workflow()
    uid = Run.start(lost).uid
    lost.run(lambda state: state.workflows.put(replace(state.workflows[uid], renewals=(ALL_CALLS,))))

    assert take_over(lost).state.workflows[uid].renewals == (ALL_CALLS,)


def test_a_restored_workflow_that_is_resumed_adopts_and_resumes_its_child() -> None:
    lost = cluster_with_workflow()
    lost_run = Run.start(lost, id="run")
    child_uid = lost_run.child(1).uid
    cluster = take_over(lost)
    run = Run(cluster, lost_run.uid)

    cluster.run(cancel_and_pause.set_paused, "run", is_paused=False)
    assert cluster[child_uid].phase is Phase.PAUSED
    run.child(1)
    cluster.report(child_uid)

    assert run.codes() == {1: Code.SUCCEEDED}


@pytest.mark.parametrize("has_parent_ended", [False, True])
def test_the_child_of_a_canceled_workflow_is_not_restored_as_paused(has_parent_ended: bool) -> None:
    lost = cluster_with_workflow()
    run = Run.start(lost)
    child_rows = rows_of_job(lost.state, run.child(1).uid)  # the database has missed the cancellation of the child
    run.cancel()
    cluster = Cluster()
    cluster.run(rebuild.begin, "lost", "", lost.state.next_uid)
    if not has_parent_ended:
        cluster.run(rebuild.restore_job, rows_of_job(lost.state, run.uid))

    assert cluster.run(rebuild.restore_job, child_rows).phase is Phase.CANCELED


def test_a_child_that_is_older_than_its_parent_is_restored_to_continue() -> None:
    lost = cluster_with_workflow()
    run = Run.start(lost)
    first_parent = run.child(1)
    child = first_parent.child(1)
    child.fail()
    first_parent.fail()
    run.fail()
    lost.run(archive.delete_job, first_parent.job.request.id)
    run.retry()
    assert run.child(1).child(1).uid == child.uid < child.job.owner

    assert take_over(lost)[child.uid].phase is Phase.PAUSED
