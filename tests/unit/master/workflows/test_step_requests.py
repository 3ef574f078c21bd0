"""The answers to the processes of workflows. Eager mode and tests/sim/durable cover whole runs."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.compat import wire
from tiflow.errors import AlreadyExists, InvalidArgument, Unavailable
from tiflow.exec.data.results import ResultWriter
from tiflow.master.admission import admission, starting
from tiflow.master.translation import steps
from tiflow.master.translation.outcomes import encode_result
from tiflow.master.views.step_pages import StepPager, capture
from tiflow.master.workflows import step_requests
from tiflow.sched.actions.admin.projects import set_project
from tiflow.sched.actions.archive import delete_job
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.state.calls import Call, Outcome, Phase
from tiflow.sched.state.cluster import Project
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import CURRENT_RULES, FIRST_RULES, UNSET_FIELDS, Blob, Command, JobSpec, Python, TaskSpec
from tiflow.spec.steps import (
    AWAIT,
    CALL,
    LINGER_MS_MAX,
    LINGER_MS_MIN,
    SLEEP,
    START,
    FinishedStep,
    RemoteStep,
    StepFilter,
    StepOutcome,
    StepReply,
    StepRequest,
    StepSpec,
)

TASK = TaskSpec(Python("shop:charge", runs_as="step"))
COMMAND = TaskSpec(Command(("true",)))
WAIT = StepSpec(2, AWAIT, "true", needs=(1,))
ITEMS = items_encode([{}])
LARGE = Blob("0" * 64, 100_000)


def start(slots: int = 4, rules: int = FIRST_RULES) -> tuple[Cluster, Call]:
    cluster = Cluster()
    cluster.join(slots=slots)
    task = TaskSpec(Python("shop:order", runs_as="workflow", code=b"code", rules=rules), items=ITEMS)
    admitted = admission.admit(JobSpec("order", task, open=True), "ada")
    return cluster, cluster[cluster.run(starting.start, admitted, Token("client", 1, cluster.now_ms)).uid]


def ask(cluster: Cluster, call: Call, **fields: object) -> StepReply:
    admitted = step_requests.admit_steps(cluster.state, call, StepRequest(task_specs=(TASK,), **fields))
    cluster.run(step_requests.take_steps, admitted)
    return step_requests.reply(cluster.state, admitted)


def remote(number: int, *needs: int) -> RemoteStep:
    return RemoteStep(StepSpec(number, CALL, "charge", line="shop.py:3", needs=needs), 0, ITEMS[0])


def call_of(cluster: Cluster, workflow: Call, number: int) -> Call:
    return cluster[cluster.state.steps[workflow.uid, number].call]


@pytest.mark.parametrize(
    ("slots", "linger_ms", "lingers"),
    [(2, LINGER_MS_MIN, True), (1, LINGER_MS_MIN, False), (1, LINGER_MS_MAX, True), (2, 0, False)],
)
def test_a_short_workflow_gives_its_slot_to_its_step_in_the_same_entry(slots: int, linger_ms: int, lingers: bool):
    cluster, workflow = start(slots)

    reply = ask(cluster, workflow, calls=(remote(1),), awaits=1, linger_ms=linger_ms)

    assert reply.must_exit != lingers
    assert cluster[workflow.uid].phase is (Phase.RUNNING if lingers else Phase.SUSPENDED)


def test_a_workflow_never_lingers_in_a_spare_process():
    cluster, workflow = start(slots=1)
    ask(cluster, workflow, calls=(remote(1),), begin=StepSpec(2, SLEEP, wait_ms=1), awaits=2)
    cluster.advance(1_000)
    workflow = cluster[workflow.uid]

    assert ask(cluster, workflow).is_spare
    assert ask(cluster, workflow, awaits=1, linger_ms=LINGER_MS_MAX).must_exit


def test_a_step_gets_the_code_of_its_workflow_and_the_large_value_of_its_input():
    cluster, workflow = start()
    ask(cluster, workflow, calls=(remote(1), remote(2, 1)))

    ask(cluster, call_of(cluster, workflow, 1), report=StepOutcome(LARGE))

    second = call_of(cluster, workflow, 2)
    task = steps.task_spec_of_step(cluster.state, second, TASK)
    assert (task.work.code, [attachment.blob for attachment in task.attachments]) == (b"code", [LARGE])
    assert [step.outcome for step in ask(cluster, second).steps] == [StepOutcome(LARGE)]
    page = StepPager().page(capture(cluster.state, cluster[workflow.uid]), StepFilter(), 1, 10)
    assert (page.states, page.counts) == ({2: ("running", 1)}, {"succeeded": 1, "running": 1})


def test_a_workflow_keeps_the_calls_that_fit_into_its_quota_and_tries_again_later(monkeypatch):
    monkeypatch.setattr("tiflow.sched.actions.quotas.RESERVE_MIN", 0)  # steps may then exceed the quota by half
    cluster, workflow = start(slots=1)
    cluster.run(set_project, Project("default", tasks_max=2))

    reply = ask(cluster, workflow, calls=tuple(map(remote, (1, 2, 3, 4))))

    assert reply.must_exit
    assert [row.number for row in steps.rows_of(cluster.state, workflow.uid)] == [1, 2, 3]
    assert cluster[workflow.uid].phase is Phase.BACKING_OFF
    assert "its quota is 2 tasks" in cluster[workflow.uid].attempts[-1].message


def start_job(cluster: Cluster, workflow: Call, **fields: Any) -> Call:
    """Let step 1 start a command, and return the job."""
    child = wire.job_to_send(JobSpec("child", COMMAND, is_call=True, **fields))
    ask(cluster, workflow, begin=StepSpec(1, START, "true"), child=child)
    return call_of(cluster, workflow, 1)


def test_a_large_result_that_a_workflow_may_record_never_goes_to_a_shared_store(tmp_path: Path):
    cluster, workflow = start()
    job = start_job(cluster, workflow)
    writer = ResultWriter(str(tmp_path), 1 << 20, "s3://bucket")

    assert job.request.is_replayed
    assert not writer.for_task(steps.task_spec_of_step(cluster.state, job, COMMAND)).results_url
    assert writer.for_task(COMMAND).results_url


def test_a_workflow_waits_for_a_job_that_has_moved_to_the_archive():
    cluster, workflow = start()
    job = start_job(cluster, workflow)
    cluster.report(job, values=(encode_result(b"value"),))
    archived = SimpleNamespace(is_expired=False, calls={job.uid: cluster[job.uid]})
    cluster.run(delete_job, "child")
    admitted = step_requests.admit_steps(cluster.state, workflow, StepRequest(1, begin=WAIT))

    with pytest.raises(Unavailable, match="only just moved to the archive"):
        cluster.run(step_requests.take_steps, admitted)
    source = step_requests.source_in_archive(archived, step_requests.start_of_awaited(cluster.state, admitted))
    cluster.run(step_requests.take_steps, replace(admitted, archived=source))

    assert steps.outcome_of(cluster.state.steps[workflow.uid, 2]) == StepOutcome(b"value")


def test_a_workflow_that_has_joined_a_map_gets_an_error_instead_of_none():
    cluster, workflow = start()
    a_map = admission.admit(JobSpec("map", replace(COMMAND, count=2), unique="key"), "ada")
    cluster.run(starting.start, a_map, Token("other", 1, cluster.now_ms))
    start_job(cluster, workflow, unique="key")

    (step,) = ask(cluster, workflow, after=1, begin=WAIT).steps

    assert step.outcome.error == "job map has no result: it is a map, whose results only a task can read"


@pytest.mark.parametrize(("rules", "joins"), [(UNSET_FIELDS, True), (CURRENT_RULES, False)])
def test_only_a_stored_workflow_joins_a_job_with_other_arguments(rules: int, joins: bool):
    cluster, workflow = start(rules=rules)
    other = JobSpec("other", replace(COMMAND, items=items_encode(["old"])), unique="key", is_call=True)
    cluster.run(starting.start, admission.admit(other, "ada"), Token("other", 1, cluster.now_ms))

    assert (start_job(cluster, workflow, unique="key").request.id == "other") == joins


@pytest.mark.parametrize("digest", [7, 8])
def test_a_start_joins_the_same_call_of_a_lost_cluster(digest: int):
    cluster, workflow = start()
    request = StepRequest(begin=StepSpec(1, START, "true"), child=JobSpec("child", COMMAND, is_call=True))
    admitted = step_requests.admit_steps(cluster.state, workflow, request)
    lost = Call(1, replace(admitted.child.request, digest=7), 0, outcome=Outcome(), phase=Phase.SUCCEEDED)
    admitted = replace(admitted, child=step_requests.with_digest(admitted.child, digest), lost_job=lost)

    if digest == lost.request.digest:
        cluster.run(step_requests.take_steps, admitted)
        assert step_requests.reply(cluster.state, admitted).steps[0].has_joined
    else:
        with pytest.raises(AlreadyExists, match="different arguments"):
            cluster.run(step_requests.take_steps, admitted)
    assert "child" not in cluster.state.index.jobs


def test_a_refusal_names_its_step():
    cluster, workflow = start()
    request = StepRequest(calls=(remote(1),), task_specs=(replace(TASK, secrets={"KEY": "default/missing"}),))

    with pytest.raises(InvalidArgument, match=r"step 1, call charge at shop\.py:3: .*missing"):
        cluster.run(step_requests.take_steps, step_requests.admit_steps(cluster.state, workflow, request))


@pytest.mark.parametrize(
    "fields",
    [
        {"report": StepOutcome(b"a forged result")},
        {"begin": StepSpec(1, CALL)},
        {"begin": StepSpec(1, SLEEP)},
        {"begin": WAIT},
        {"finished": (FinishedStep(StepSpec(1, SLEEP, wait_ms=1), StepOutcome()),)},
        {"calls": (replace(remote(1), task_spec=1),)},
        {"calls": (replace(remote(1), item=items_encode([1, 2])[0]),)},
        {"calls": (remote(1, 7),)},
    ],
)
def test_a_request_that_no_replay_sends_changes_nothing(fields: dict[str, object]):
    cluster, workflow = start()

    with pytest.raises(InvalidArgument):
        ask(cluster, workflow, **fields)

    assert not cluster.state.steps


def test_a_step_cannot_take_steps():
    cluster, workflow = start()
    ask(cluster, workflow, calls=(remote(1),))

    with pytest.raises(InvalidArgument):
        ask(cluster, call_of(cluster, workflow, 1), calls=(remote(2),))
