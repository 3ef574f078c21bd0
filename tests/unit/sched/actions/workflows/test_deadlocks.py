"""Workflows that hold limits and wait for each other."""

from collections.abc import Callable

import pytest

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import own
from tiflow.sched.actions import workflows
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.workflows import deadlocks
from tiflow.sched.state.calls import CallRequest, Code, Outcome, Phase
from tiflow.spec.limits import LimitSpec
from tiflow.spec.steps import ANY, CALL, JOB, StepSpec


def _limited(name: str, concurrency: int = 1):
    return own(limits=(LimitSpec(f"default:{name}", concurrency),))


def _step(run: Run, number: int, limit, *sources: InputSource) -> None:
    run.ask(workflows.begin_call, StepSpec(number, CALL, str(number)), CallRequest("f", overrides=limit), sources)


def _directly(run: Run, limit) -> None:
    _step(run, 1, limit)
    run.suspend(1)


def _through_an_input(run: Run, limit) -> None:
    _step(run, 1, limit)
    run.call(2, needs=(1,))
    run.suspend(ANY, after=run.steps[2].order)


def _through_a_child(run: Run, limit) -> None:
    _directly(run.child(1), limit)
    run.suspend(1)


def _through_a_job(run: Run, limit) -> None:
    run.ask(workflows.await_job, StepSpec(1, JOB), InputSource(run.cluster.start(overrides=limit)))
    run.suspend(1)


def _with_a_timeout(run: Run, limit) -> None:
    _step(run, 1, limit)
    run.sleep(2, 60_000)
    run.suspend(ANY, after=run.steps[2].order)


def _without_suspending(run: Run, limit) -> None:
    _step(run, 1, limit)


@pytest.mark.parametrize(
    ("wait", "is_deadlock"),
    [
        (_directly, True),
        (_through_an_input, True),
        (_through_a_child, True),
        (_through_a_job, True),
        (_with_a_timeout, False),
        (_without_suspending, False),
    ],
)
def test_the_younger_workflow_of_a_definite_deadlock_fails(wait: Callable[..., None], is_deadlock: bool) -> None:
    cluster = cluster_with_workflow(slice_rows=1)
    older, younger, bystander = (Run.start(cluster, overrides=_limited(name)) for name in "bca")
    _directly(bystander, _limited("b"))
    _directly(younger, _limited("b"))
    cluster.advance(2_000)
    wait(older, _limited("c"))

    cluster.advance(2_000)

    assert younger.job.outcome == (Outcome(Code.DEADLOCK, message="default:b") if is_deadlock else None)
    assert older.job.outcome is bystander.job.outcome is None


def test_a_limit_with_a_holder_that_can_still_end_is_no_deadlock() -> None:
    cluster = cluster_with_workflow()
    first, helper = (Run.start(cluster, overrides=_limited("a", 2)) for _ in range(2))
    second = Run.start(cluster, overrides=_limited("b"))
    _directly(first, _limited("b"))
    _directly(second, _limited("a", 2))
    helper.listen(1)
    helper.suspend(1)
    cluster.advance(1_000)
    assert {run.job.phase for run in (first, second, helper)} == {Phase.SUSPENDED}
    assert cluster.leader.idle_ms(cluster.clock) > 60_000

    helper.signal(b"a")
    _step(helper, 2, _limited("b"))
    helper.suspend(2)
    cluster.advance(1_000)

    assert [run.job.phase for run in (first, helper, second)] == [Phase.SUSPENDED, Phase.SUSPENDED, Phase.FAILED]


def test_nothing_is_searched_while_no_workflow_holds_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(deadlocks, "search_slice")
    cluster = cluster_with_workflow()
    cluster.start(overrides=_limited("a"))
    _directly(Run.start(cluster), _limited("a"))

    assert cluster.leader.idle_ms(cluster.clock) > 60_000
