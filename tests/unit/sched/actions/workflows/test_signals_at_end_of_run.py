"""Signals that arrive while a run ends: plain ones, and those of `start`, which pass to the next run."""

import pytest
from msgspec.structs import replace

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import Cluster, own
from tiflow.errors import FailedPrecondition
from tiflow.sched.actions import workflows
from tiflow.sched.actions.workflows import signals
from tiflow.sched.state.calls import Code, Event, Outcome, Phase
from tiflow.sched.state.cluster import Project, Template
from tiflow.spec.steps import CONTINUE, END, REPLY, TIMEOUT, StepSpec


def send_with_start(run: Run, *values: bytes) -> None:
    for value in values:
        run.cluster.run(workflows.send_signal, run.job.request.id, 0, value.decode(), "go", value, is_of_start=True)


def inbox_of(run: Run) -> list[str]:
    return [token for *_, token in run.cluster.state.index.inbox.with_prefix((run.uid,))]


def runs_of(cluster: Cluster) -> list[Run]:
    return [Run(cluster, uid) for uid in sorted(cluster.state.workflows)]


@pytest.mark.parametrize("takes_a_step", [False, True])
def test_a_signal_overtakes_the_last_timeout_unless_a_step_may_depend_on_that_timeout(takes_a_step: bool) -> None:
    run = Run.start(cluster_with_workflow())
    run.listen(1)
    run.sleep(2, 0, TIMEOUT)
    if takes_a_step:
        run.local(3)
    run.signal(b"late")
    holder, end = run.holder, StepSpec(len(run.steps) + 1, END, unclaimed=(1,))

    run.ask(workflows.record_step, end, Outcome())

    assert (end.number in run.steps, run.holder == holder) == (takes_a_step, takes_a_step)
    assert (run.steps[2].order < run.steps[1].order) == takes_a_step
    run.ask(workflows.record_step, end, Outcome())  # a replay that ignores the signal ends all the same
    with pytest.raises(FailedPrecondition, match="no longer accepts signals"):
        run.signal(b"too late")


def test_the_next_run_gets_the_signals_in_order_in_a_full_project_and_a_retry_does_not_get_them_too() -> None:
    cluster = cluster_with_workflow(slice_rows=2)
    run = Run.start(cluster, unique="key", arguments=b"ada")
    cluster.run(lambda state: state.projects.put(Project("default", jobs_max=1)))
    run.listen(1)
    send_with_start(run, b"a", b"b", b"c")
    run.signal(b"plain")

    run.fail(unclaimed=(1,))

    _, successor = runs_of(cluster)
    assert (run.job.phase, inbox_of(run), run.codes()[1]) == (Phase.FAILED, ["plain"], None)
    assert (successor.job.phase, inbox_of(successor)) == (Phase.RUNNING, ["a", "b", "c"])
    assert (successor.job.request.unique, successor.job.request.arguments) == ("key", b"ada")
    assert [note.text for note in run.job.notes] == [successor.job.request.id]
    send_with_start(run, b"b")  # a repeated start finds the first run, which must recognize it


def test_a_workflow_that_never_reads_a_signal_runs_only_once_more() -> None:
    cluster = cluster_with_workflow()
    send_with_start(Run.start(cluster, unique="key"), b"a")

    cluster.drain_work()

    assert [inbox_of(run) for run in runs_of(cluster)] == [[], ["a"]]


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_canceled_run_passes_its_signals_only_to_a_run_that_already_waits(has_successor: bool) -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster, unique="key")
    send_with_start(run, b"a")
    if has_successor:
        send_with_start(Run.start(cluster, unique="key", overrides=own(if_exists="queue")), b"b")

    run.cancel(force=True)
    run.stop_calls()

    assert run.job.phase is Phase.CANCELED
    assert [inbox_of(one) for one in runs_of(cluster)] == ([[], ["a", "b"]] if has_successor else [["a"]])


def test_the_signals_stay_with_a_run_whose_workflow_was_removed() -> None:
    cluster = cluster_with_workflow()
    cluster.deploy("v1", Template("app/w", "v1", is_workflow=True))
    run = Run.start(cluster, "app/w", unique="key")
    send_with_start(run, b"a")
    cluster.deploy("v2", Template("app/w", "v2"))

    cluster.report(run.uid)

    assert (run.job.phase, run.job.notes[-1].event) == (Phase.SUCCEEDED, Event.NEXT_RUN_REFUSED)
    assert [inbox_of(one) for one in runs_of(cluster)] == [["a"]]


def test_a_reply_is_final_and_a_new_round_forgets_large_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signals, "REPLY_BYTES_KEPT", 1_500)
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    for number, token in ((1, b"old"), (3, b"new")):
        run.signal(token)
        run.listen(number)
        spec = StepSpec(number + 1, REPLY, needs=(number,))
        run.ask(workflows.reply, spec, bytes(1_000))
    run.ask(workflows.reply, replace(spec, number=5), b"as if repeated by a retry")

    run.ask(workflows.continue_as_new, StepSpec(6, CONTINUE), Outcome(Code.SUCCEEDED))

    assert workflows.find_reply(cluster.state, run.job, "new") == bytes(1_000)
    with pytest.raises(FailedPrecondition, match="no longer remembers"):
        workflows.find_reply(cluster.state, run.job, "old")


def test_signals_do_not_pass_on_to_another_workflow_with_the_same_key() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster, unique="key")
    cluster.deploy("v1", Template("app/w", is_workflow=True))
    other = cluster.start("app/w", unique="key", overrides=own(if_exists="queue"))
    send_with_start(run, b"a")
    run.fail()

    (receiver,) = {uid for uid, _ in cluster.state.signals} - {run.uid}
    assert receiver != other
