"""Retries and upgrades of workflows."""

from collections.abc import Callable
from functools import partial

import pytest

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import Cluster
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, ResourceExhausted
from tiflow.sched.actions import archive, calls, cancel_and_pause, workflows
from tiflow.sched.actions.repairs import manual_retries, repeated_steps, upgrading, workflow_retries
from tiflow.sched.actions.repairs.workflow_retries import WorkflowRetry
from tiflow.sched.state.calls import CallRequest, Code, Outcome, Phase
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.parts import Rewind
from tiflow.sched.state.state import State
from tiflow.spec.steps import ALL_CALLS, CALL, CANCELED, CONTINUE, END, START, TIMEOUT, Renewal, StepSpec

OK = Code.SUCCEEDED


def _failures(run: Run) -> None:
    run.local(1)
    run.local(2, Code.RAISED)
    run.local(3)
    run.local(4, Code.RAISED)
    run.call(5, needs=(4,))
    run.fail(needs=(2,))


def _interrupted(run: Run) -> None:
    run.local(1, Code.RAISED)
    run.call(2)
    run.sleep(3, 60_000)
    run.sleep(4, 60_000, TIMEOUT)
    run.cancel(force=True)
    run.stop_calls()


def _canceled(run: Run) -> None:
    run.local(1)
    run.call(2)
    run.cancel()
    run.stop_calls()
    run.ask(workflows.record_step, StepSpec(3, CANCELED, is_cleanup=True), Outcome(Code.OWNER_CANCELED))
    run.fail(Code.OWNER_CANCELED, is_cleanup=True)


def _timeouts(run: Run) -> None:
    run.sleep(1, 0, TIMEOUT)
    run.local(2)
    run.sleep(3, 0, TIMEOUT)
    run.fail(needs=(1, 3))


def _canceled_futures(run: Run) -> None:
    run.sleep(1, 60_000)
    run.call(2, needs=(1,))
    run.call(3)
    run.cancel_step(4, 3)
    run.cancel_step(5, 1)
    run.fail(needs=(1, 2, 3))


def _canceled_future_that_was_still_running(run: Run) -> None:
    run.call(1)
    run.cancel_step(2, 1)
    run.fail()


def _second_round(run: Run) -> None:
    run.ask(workflows.continue_as_new, StepSpec(1, CONTINUE), Outcome())
    run.local(2)
    run.fail()


@pytest.mark.parametrize(
    ("function", "path", "kept", "renewed"),
    [
        (_failures, (), [1, 2, 3], []),
        (_failures, (2,), [1], [3]),
        (_interrupted, (), [1, 3], []),
        (_canceled, (), [1], []),
        (_timeouts, (), [1, 2], []),
        (_canceled_futures, (), [1, 2, 3, 4, 5], []),
        (_canceled_futures, (5,), [3, 4], []),
        (_canceled_future_that_was_still_running, (), [1, 2], []),
        (_second_round, (1,), [1], [2]),
    ],
)
def test_a_retry_keeps_the_steps_that_its_preview_has_shown(
    function: Callable[[Run], None], path: tuple[int, ...], kept: list[int], renewed: list[int]
) -> None:
    cluster = cluster_with_workflow(slice_rows=2)
    run = Run.start(cluster)
    function(run)
    (move,) = workflow_retries.plan(cluster.state, run.job, WorkflowRetry(path))
    preview = repeated_steps.preview(cluster.state.workflows[run.uid], list(run.steps.values()), move.rewind)

    run.retry(*path)

    assert list(run.steps) == [step.number for step in preview.kept] == kept
    assert [step.number for step in preview.renewed] == renewed
    assert run.read().renewals == tuple(Renewal(f"call/{number}", 0, 1) for number in renewed)
    assert run.read().cancel_order == 0


def test_a_retry_of_many_steps_takes_small_entries_and_survives_an_election_and_a_kill() -> None:
    cluster = cluster_with_workflow(checks=False)
    run = Run.start(cluster)
    record = partial(workflows.record_step, holder=run.holder, outcome=Outcome())
    cluster.commit(*(partial(record, spec=StepSpec(number + 1, CALL, ordinal=number)) for number in range(2_000)))
    cluster.report(run.uid)
    before = len(cluster.entries)

    cluster.commit(partial(manual_retries.retry, job_id=run.job.request.id, uid=0, token="t", how=run.checked(11)))
    assert (run.job.phase, len(run.steps) > 1_500) == (Phase.SUSPENDED, True)
    cluster.commit(partial(cancel_and_pause.cancel, job_id=run.job.request.id, force=True))
    cluster.elect()
    run.retry()

    assert list(run.steps) == list(range(1, 11))
    assert run.read().renewals == (ALL_CALLS, Renewal("call/", 10, 2_000))
    assert max(map(len, cluster.entries[before:])) < 10_000


def test_too_many_new_keys_are_refused_before_anything_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repeated_steps, "RENEWALS_MAX", 1)
    run = Run.start(cluster_with_workflow())
    _failures(run)

    with pytest.raises(ResourceExhausted):
        repeated_steps.preview(run.cluster.state.workflows[run.uid], list(run.steps.values()), Rewind(1))
    with pytest.raises(FailedPrecondition, match="since the check"):
        run.retry(how=WorkflowRetry((1,)))


@pytest.mark.parametrize("has_end", [False, True])
def test_a_repeated_step_gets_only_the_signal_that_the_function_has_not_seen(has_end: bool) -> None:
    run = Run.start(cluster_with_workflow())
    run.signal(b"seen")
    run.listen(1)
    run.listen(2)
    run.local(3)
    run.signal(b"unseen")
    if has_end:
        run.fail(unclaimed=(2,))
    else:
        run.cluster.report(run.uid, Code.CRASHED)

    run.retry(1)
    run.listen(1)
    run.listen(2)

    assert [step.outcome and step.outcome.values for step in run.steps.values()] == [(b"unseen",), None]


def _undoing(run: Run) -> None:
    """Cancel a workflow, which then undoes its step 1."""
    run.local(1)
    run.cancel()
    run.stop_calls()
    run.local(2, is_cleanup=True)
    run.fail(Code.OWNER_CANCELED, is_cleanup=True)


def test_a_workflow_that_has_undone_its_work_continues_only_from_before_its_cleanup() -> None:
    run = Run.start(cluster_with_workflow())
    _undoing(run)

    for path in ((), (2,), (3,)):
        with pytest.raises(FailedPrecondition, match="has begun to undo its work"):
            run.retry(*path)
    run.retry(1)

    assert (run.job.phase, run.steps) == (Phase.RUNNING, {})


def test_a_retry_that_cannot_work_is_refused_with_its_reason() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    run.local(1)
    child = run.child(2)
    run.ask(workflows.start_job, StepSpec(3, START), CallRequest("f", id="mail"))
    retry = partial(cluster.run, manual_retries.retry, uid=0, token="t")

    with pytest.raises(FailedPrecondition, match="has not ended"):
        run.retry()
    run.fail()
    with pytest.raises(FailedPrecondition, match="still stopping"):
        run.retry()
    child.fail(Code.OWNER_CANCELED)
    with pytest.raises(FailedPrecondition, match="retry that job instead"):
        child.retry()
    with pytest.raises(FailedPrecondition, match="is not a failed child"):
        run.retry(1, 1)
    with pytest.raises(InvalidArgument, match="has no step 9"):
        run.retry(2, 9)
    with pytest.raises(InvalidArgument, match="is a workflow"):
        retry(run.job.request.id, ranges=[(0, 1)])
    with pytest.raises(InvalidArgument, match="only to workflows"):
        retry("mail", how=WorkflowRetry(keeps_version=True))
    with pytest.raises(FailedPrecondition, match="another job with the id mail"):
        workflow_retries.check_ids_are_free(cluster.state, run.job, [run.steps[3]])
    run.retry()
    cluster.report(run.uid)
    with pytest.raises(FailedPrecondition, match="has succeeded"):
        run.retry()


# ---- children


def test_each_child_of_a_retry_continues_in_the_way_that_suits_it() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    failed, undone, deleted = run.child(1), run.child(2), run.child(3)
    _failures(failed)
    _undoing(undone)
    deleted.fail()
    deleted_key = deleted.job.request.key
    run.fail()
    cluster.run(archive.delete_job, deleted.job.request.id)

    run.retry()
    with pytest.raises(AlreadyExists, match="other arguments"):
        run.child(1, arguments=b"other")
    children = [run.child(1), run.child(2), run.child(3)]

    assert [child.uid for child in children[:2]] == [failed.uid, undone.uid]
    assert (failed.job.phase, list(failed.steps)) == (Phase.RUNNING, [1, 2, 3])
    assert children[2].job.request.key == deleted_key
    cluster.report(failed.uid)
    assert run.codes() == {1: OK, 2: Code.CANCELED, 3: None}


@pytest.mark.parametrize("has_reacted", [False, True])
def test_a_retry_from_a_step_of_a_child_repeats_no_finished_step_of_the_parent(has_reacted: bool) -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    child = run.child(1)
    sibling = run.call(2)
    run.call(3, needs=(1,))
    _failures(child)
    cluster.report(sibling)
    if has_reacted:
        run.local(4)
    run.fail(needs=(1, 3))

    if has_reacted:
        with pytest.raises(FailedPrecondition, match="has taken further steps"):
            run.retry(1, 2)
        return
    run.retry(1, 2)
    assert (list(run.steps), run.read().renewals) == ([2], ())
    run.child(1)

    assert (list(child.steps), child.read().renewals) == ([1], (Renewal("call/3", 0, 1),))


def test_steps_that_an_earlier_retry_has_repeated_count_as_reactions_to_the_failure_of_a_child() -> None:
    run = Run.start(cluster_with_workflow())
    child = run.child(1)
    run.local(2)
    child.fail()
    run.fail(needs=(1,))
    run.retry(2)
    run.local(2)
    run.fail(needs=(1,))

    with pytest.raises(FailedPrecondition, match="has taken further steps"):
        run.retry(1, 1)


def test_a_successful_run_renews_the_key_of_a_last_call_that_was_not_recorded() -> None:
    run = Run.start(cluster_with_workflow())
    child = run.child(1)
    child.fail()
    run.cluster.report(run.uid)

    with pytest.raises(FailedPrecondition, match="choose one of its own steps"):
        run.retry(1, 1)
    run.retry(1)

    assert any(renewal.includes(StepSpec(2, CALL, "unrecorded")) for renewal in run.read().renewals)


# ---- versions


def _deploy(cluster: Cluster, version: str) -> None:
    cluster.deploy(version, Template("app/w", is_workflow=True), Template("app/f"))


def _run_of_app() -> tuple[Cluster, Run, Run]:
    """Return a workflow of version v1 with one step and a child, after v2 was deployed."""
    cluster = Cluster(slice_rows=2)
    cluster.join(slots=3)
    _deploy(cluster, "v1")
    run = Run.start(cluster, "app/w")
    _deploy(cluster, "v2")
    run.local(1)
    return cluster, run, run.child(2, "app/w")


@pytest.mark.parametrize(("keeps_version", "version"), [(False, "v2"), (True, "v1")])
def test_a_retry_moves_the_workflow_and_its_children_to_the_current_version(
    keeps_version: bool, version: str
) -> None:
    cluster, run, child = _run_of_app()
    child.fail()
    run.fail()

    run.retry(how=run.checked(keeps_version=keeps_version))
    run.child(2, "app/w")

    assert [run.job.version, child.job.version, cluster[run.call(3, "app/f")].version] == [version] * 3


def test_a_retry_is_refused_unless_the_current_version_was_checked() -> None:
    cluster, run, child = _run_of_app()
    child.fail()
    run.fail()
    outdated = run.checked()
    _deploy(cluster, "v3")

    for how in (WorkflowRetry(), outdated):
        with pytest.raises(FailedPrecondition, match="since the check"):
            run.retry(how=how)
    cluster.deploy("v4", Template("app/w"))
    with pytest.raises(FailedPrecondition, match="--same-version"):
        run.retry()


def _upgrade(cluster: Cluster, move: workflow_retries.Move) -> None:
    cluster.run(upgrading.upgrade, move.job.request.id, move.job.uid, move.digest)


def test_an_upgrade_moves_a_run_and_its_children_and_keeps_their_steps() -> None:
    cluster, run, child = _run_of_app()
    child.listen(1)
    child.suspend(1)
    run.listen(3)
    run.call(4, "app/f", needs=(3,))
    run.call(5, "app/f", needs=(4,))
    run.ask(workflows.start_job, StepSpec(6, START), CallRequest("app/f", id="mail"))
    with pytest.raises(FailedPrecondition, match="is running"):
        list(upgrading.plan(cluster.state, run.job))
    run.suspend(5)

    for move in list(upgrading.plan(cluster.state, run.job)):
        _upgrade(cluster, move)
        _upgrade(cluster, move)

    assert [(job.version, job.phase) for job in (run.job, child.job)] == [("v2", Phase.RUNNING)] * 2
    assert (run.codes(), child.codes()) == ({1: OK, 2: None, 3: None, 4: None, 5: None, 6: OK}, {1: None})


def _with_waiting_calls() -> tuple[Cluster, Run]:
    cluster = Cluster(checks=False)
    cluster.join()
    _deploy(cluster, "v1")
    run = Run.start(cluster, "app/w")
    begin = partial(workflows.begin_call, holder=run.holder, request=CallRequest("app/f"))
    cluster.commit(*(partial(begin, spec=StepSpec(number + 1, CALL, ordinal=number)) for number in range(300)))
    cluster.connected.clear()
    run.suspend(1)
    _deploy(cluster, "v2")
    cluster.connected.add("e0")
    cluster.leader.planner.wake_all()
    return cluster, run


def test_no_call_of_the_old_version_starts_after_an_upgrade() -> None:
    cluster, run = _with_waiting_calls()

    _upgrade(cluster, *upgrading.plan(cluster.state, run.job))

    assert ([call.uid for call in cluster.running()], len(run.steps)) == ([run.uid], 300)


def test_a_stored_upgrade_that_deletes_the_waiting_calls_is_finished() -> None:
    cluster, run = _with_waiting_calls()

    def begin_as_stored(state: State) -> None:
        workflow_retries.begin_rewind(state, run.uid, Rewind(is_upgrade=True))
        calls.wait(state, workflow_retries.with_version(state, run.job, "v2", ""))

    cluster.run(begin_as_stored)

    assert ([call.uid for call in cluster.running()], run.steps) == ([run.uid], {})


def test_an_upgrade_is_refused_if_a_step_has_changed_since_the_check() -> None:
    cluster, run, child = _run_of_app()
    cluster.report(child.uid)
    run.listen(3)
    run.listen(4)
    run.suspend(4)
    (move,) = upgrading.plan(cluster.state, run.job)

    run.signal(b"a")

    with pytest.raises(FailedPrecondition, match="since the check"):
        _upgrade(cluster, move)
    assert run.job.version == "v1"


def test_a_run_that_has_recorded_its_end_is_not_upgraded() -> None:
    cluster, run, child = _run_of_app()
    cluster.report(child.uid)
    run.ask(workflows.record_step, StepSpec(3, END), Outcome())
    cluster.lose()

    with pytest.raises(FailedPrecondition, match="has reached the end of its function"):
        list(upgrading.plan(cluster.state, run.job))
