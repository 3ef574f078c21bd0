"""A description becomes templates and a request, and the rows give the same description back."""

from itertools import count
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import WALL_MS, Cluster
from tiflow.base.ids import new_id
from tiflow.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
)
from tiflow.master.admission import admission, starting
from tiflow.master.translation import options, payloads
from tiflow.sched.actions import jobs
from tiflow.sched.actions.admin.projects import set_project
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.machine import rows_of_job
from tiflow.sched.state.calls import Call, Code, Kind
from tiflow.sched.state.cluster import Project
from tiflow.spec import validate
from tiflow.spec.data.items import items_encode
from tiflow.spec.follow_ups import changed
from tiflow.spec.job_file import parse_job
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import (
    Attachment,
    Blob,
    Command,
    Files,
    FollowUpEvent,
    JobSpec,
    Program,
    Python,
    ScheduledTime,
    TaskSpec,
)

TASK = TaskSpec(Command(("true",)))
ALARM = JobSpec("", TASK)
CODE, VALUE = Blob("a" * 64, 1), Blob("b" * 64, 2)
KEY = "0" * 32
_numbers = count(1)


def start(cluster: Cluster, spec: JobSpec, token: str = "", archived: Call | None = None) -> Call:
    parsed = starting.token_of(token or f"token-{next(_numbers)}", cluster.now_ms, spec.id)
    receipt = cluster.run(starting.start, admission.admit(spec, "ada"), parsed, archived=archived)
    return cluster.state.calls.get(receipt.uid, archived)


def job_file(**keys: Any) -> JobSpec:
    return parse_job({"id": "job", "argv": ["echo", "{item}"], **keys}, "file", None)


def completed(spec: JobSpec) -> JobSpec:
    return changed(spec, lambda job: replace(job, task=options.with_retry_defaults(job.task)))


SPECS = {
    "command": JobSpec("job", TASK),
    "empty map": JobSpec("job", replace(TASK, count=0)),
    "map of one item": job_file(items=["a"]),
    "map without items": job_file(count=1_000, gang=True),
    "all kinds of options": job_file(
        items=["a", "b"],
        priority=7,
        labels={"team": "x"},
        deadline="1h",
        expires="1m",
        delay="5s",
        keep=0,
        unique="key",
        retries=3,
        timeout=9,
        cpu=2,
        env={"A": "b"},
        selectors=["zone=a"],
        concurrency=2,
        limit={"name": "per-item", "rate": "1/s", "key": "{item}"},
    ),
    "follow-ups": job_file(
        **{"on-failure": {"argv": ["a"], "items": [1, 2], "delay": 3, "priority": 1, "on-success": ["b"]}}
    ),
    "call": JobSpec(
        "job",
        TaskSpec(
            Python("m:f", code=CODE),
            items=items_encode([1]),
            attachments=(Attachment(CODE), Attachment(VALUE, "value", 0, 1)),
        ),
        is_call=True,
        arguments="x=1",
    ),
    "workflow": JobSpec("job", TaskSpec(Python("m:f", runs_as="workflow"), items=items_encode([1])), open=True),
}


@pytest.mark.parametrize("name", SPECS)
def test_the_rows_of_a_job_give_its_description_back(name: str):
    cluster = Cluster()
    job = start(cluster, SPECS[name])
    assert payloads.spec_of(cluster.state, job) == completed(SPECS[name])


@pytest.mark.parametrize(
    ("name", "kind"),
    [("command", Kind.CALL), ("call", Kind.CALL), ("map of one item", Kind.MAP), ("workflow", Kind.WORKFLOW)],
)
def test_the_kind_follows_from_the_description(name: str, kind: Kind):
    assert start(Cluster(), SPECS[name]).kind is kind


def test_the_scheduler_acts_on_the_options():
    cluster = Cluster()
    job = start(cluster, SPECS["all kinds of options"])
    found = options_of(cluster.state, job)
    assert (job.priority, found.retries, found.timeout_ms, found.resources) == (7, 3, 9_000, (("cpu", 2_000),))
    assert sorted(cluster.state.limits) == ["default:job:job", "default:per-item"]


def test_jobs_that_differ_in_their_tasks_and_job_options_share_a_template_that_is_checked_once(monkeypatch):
    cluster = Cluster()
    first = start(cluster, job_file(items=["a"], env={"TEST": "once"}))
    monkeypatch.setattr(validate, "check_task_spec", None)
    second = start(cluster, job_file(id="other", items=["b", "c"], env={"TEST": "once"}, labels={"a": "b"}))

    assert len(cluster.state.templates) == 1
    assert payloads.task_spec_of(cluster.state, first) is payloads.task_spec_of(cluster.state, second)
    spec = job_file(items=["a"], env={"TEST": "once"})
    with pytest.raises(InvalidArgument, match="count = 2: differs from the number of items"):
        admission.admit(replace(spec, task=replace(spec.task, count=2)), "ada")


def test_projects_share_no_template():
    cluster = Cluster()
    cluster.run(set_project, Project("team"))
    start(cluster, JobSpec("job", TASK))
    start(cluster, JobSpec("team:job", TASK, project="team"))
    assert sorted(template.project for template in cluster.state.templates.values()) == ["default", "team"]


def test_rows_list_their_blobs():
    cluster = Cluster()
    job = start(cluster, replace(SPECS["call"], on_failure=replace(SPECS["call"], id="")))
    follow_up = cluster.state.index.current[options_of(cluster.state, job).on_failure.function]
    assert (cluster.state.index.current[job.request.function].blobs, job.request.blobs) == ((CODE,), (VALUE,))
    assert follow_up.blobs == (CODE, VALUE)


def test_a_client_cannot_set_what_only_the_cluster_sets():
    task = replace(
        TASK, cause=FollowUpEvent("failed"), scheduled=ScheduledTime("2030", "UTC", "job", 1), keys_by_item=True
    )
    cluster = Cluster()
    job = start(cluster, JobSpec("job", task))

    request = job.request
    assert (request.by, request.key, request.schedule, request.client) == ("ada", "", "", "")
    assert (request.cause, request.scheduled) == (None, None)
    assert payloads.spec_of(cluster.state, job) == completed(JobSpec("job", TASK))


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (JobSpec("job", TASK, open=True), "applies only to workflows"),
        (JobSpec("job", open=True), "applies only to workflows"),
        (JobSpec("a b", TASK), "id = "),
        (JobSpec("job", replace(TASK, count=0, items_glob="/*")), "must be read by the client"),
        (JobSpec("job", replace(TASK, files=Files("/home"))), "have not been sent"),
        (JobSpec("job", replace(TASK, timeout_ms=-1)), "timeout_ms"),
        (JobSpec("job", replace(TASK, count=-1)), "count"),
    ],
)
def test_an_invalid_job_is_refused(spec: JobSpec, message: str):
    for _ in range(2):  # a refusal leaves nothing in the cache
        with pytest.raises(InvalidArgument, match=message):
            admission.admit(spec, "ada")


def test_a_schedule_may_read_its_items_but_must_start_at_once():
    spec = JobSpec("", replace(TASK, count=0, items_glob="/*"))
    assert admission.admit_schedule(spec, "nightly", "ada").request.id == ""
    with pytest.raises(InvalidArgument, match="delay: does not apply to a schedule"):
        admission.admit_schedule(replace(spec, delay_ms=1), "nightly", "ada")


def test_a_task_spec_becomes_a_call_or_a_map_with_its_keys():
    limits = (LimitUse(LimitSpec("mail", 1, key="to"), ("ada", "bob")),)
    task = TaskSpec(Python("m:f", runs_as="step"), 2, items_encode([1, 2]), limits=limits)
    admitted = admission.admit_task_spec(task, "default")
    assert (admitted.request.items, admitted.templates[0].is_workflow) == (2, False)

    cluster = Cluster()
    cluster.join(slots=2)
    cluster.run(starting.store, admitted)
    cluster.run(jobs.create, replace(admitted.request, id="job"))
    assert {call.position: call.holds[0][1] for call in cluster.running()} == {0: "ada", 1: "bob"}


# ---- follow-ups


def nested(depth: int) -> JobSpec:
    spec = ALARM
    for _ in range(depth - 1):
        spec = replace(ALARM, on_failure=spec)
    return spec


@pytest.mark.parametrize(
    ("follow_up", "error", "message"),
    [
        (nested(4), InvalidArgument, "at most 3 jobs can follow"),
        (replace(ALARM, project="other"), InvalidArgument, 'on_failure.project = "other"'),
        (replace(ALARM, priority=101), InvalidArgument, "on_failure.priority = 101"),
        (JobSpec("", replace(TASK, secrets={"A": "other/db"})), PermissionDenied, "other/db"),
        (JobSpec("", replace(TASK, secrets={"A": "default/db"})), NotFound, "default/db"),
        (JobSpec("", replace(TASK, count=0, items_glob="/*")), InvalidArgument, "on_failure.items_glob"),
        (JobSpec("", replace(TASK, count=11)), ResourceExhausted, "its quota is 10 tasks"),
    ],
)
def test_a_follow_up_is_checked_when_its_job_is_submitted(follow_up: JobSpec, error: type, message: str):
    cluster = Cluster()
    cluster.run(set_project, Project("default", tasks_max=10))
    with pytest.raises(error, match=message):
        start(cluster, JobSpec("job", TASK, on_failure=follow_up))
    assert not cluster.state.templates


def test_deep_nesting_is_refused_before_anything_walks_it():
    with pytest.raises(InvalidArgument, match="at most 3 jobs can follow"):
        admission.is_expensive(nested(2_000))


def test_a_follow_up_runs_with_its_own_items_and_options():
    cluster = Cluster()
    cluster.join()
    cluster.report(start(cluster, SPECS["follow-ups"]), Code.RAISED, message="broken")

    (uid,) = (uid for job_id, uid in cluster.state.index.jobs.items() if job_id != "job")
    spec = payloads.spec_of(cluster.state, cluster[uid])
    task = spec.task
    assert (task.cause.state, task.cause.job_id) == ("failed", "job")
    assert "broken" in task.cause.error
    spec = replace(spec, id="", task=replace(task, cause=None))
    assert spec == completed(SPECS["follow-ups"]).on_failure


def test_the_archive_receives_the_templates_of_all_follow_ups():
    cluster = Cluster()
    job = start(cluster, SPECS["follow-ups"])
    assert len(rows_of_job(cluster.state, job.uid)["templates"]) == len(cluster.state.templates) == 3


def test_the_limits_of_a_job_and_its_follow_ups_must_agree():
    def limited(concurrency: int) -> TaskSpec:
        return replace(TASK, limits=(LimitUse(LimitSpec("mail", concurrency)),))

    start(Cluster(), JobSpec("job", limited(0), on_failure=JobSpec("", limited(1))))
    with pytest.raises(FailedPrecondition, match="defines it twice"):
        start(Cluster(), JobSpec("job", limited(2), on_failure=JobSpec("", limited(1))))


# ---- ids and repeats


def test_a_repeat_is_answered_although_its_job_could_not_start_now():
    cluster, spec = Cluster(), JobSpec("job", TASK)
    job = start(cluster, spec, f"{KEY}#1")
    assert start(cluster, replace(spec, task=replace(TASK, secrets={"A": "default/gone"})), f"{KEY}#1") == job
    with pytest.raises(AlreadyExists):
        start(cluster, spec, f"{KEY}#2")


def test_the_id_of_an_archived_job_is_taken():
    archived = start(Cluster(), JobSpec("job", TASK))
    with pytest.raises(AlreadyExists):
        start(Cluster(), JobSpec("job", TASK), archived=archived)


def test_an_idempotency_key_is_recognized_after_its_receipt_was_dropped():
    cluster, spec = Cluster(receipts_max=1), JobSpec("job", TASK)
    job = start(cluster, spec, f"{KEY}=7")
    with pytest.raises(FailedPrecondition, match="already used"):
        start(cluster, spec, f"{KEY}=8")
    start(cluster, JobSpec("other", TASK))
    assert KEY not in cluster.state.receipts

    assert start(cluster, spec, f"{KEY}=7") == job
    assert start(Cluster(), spec, f"{KEY}=7", archived=job) == job
    with pytest.raises(AlreadyExists):
        start(cluster, spec, f"{KEY}=8")


def test_a_repeat_without_its_receipt_does_not_make_the_client_generate_another_id():
    cluster, spec = Cluster(receipts_max=1), JobSpec(new_id("f", Random(1), WALL_MS), TASK)
    start(cluster, spec, f"{KEY}#1")
    start(cluster, JobSpec("other", TASK))

    with pytest.raises(FailedPrecondition, match="cannot tell whether the job has already run"):
        start(cluster, spec, f"{KEY}#1")


def test_an_id_that_has_joined_a_job_does_not_start_the_work_again():
    cluster = Cluster()
    cluster.join()
    holder = start(cluster, JobSpec("first", TASK, unique="key"))
    assert start(cluster, JobSpec("first", TASK, unique="key")).uid == holder.uid
    assert start(cluster, JobSpec("second", TASK, unique="key")).uid == holder.uid
    cluster.report(holder.uid)
    assert start(cluster, JobSpec("second", TASK, unique="key")).uid == holder.uid


def test_a_repeated_id_does_not_return_a_canceled_job_that_it_had_joined():
    cluster = Cluster()
    start(cluster, JobSpec("first", TASK, unique="key"))
    start(cluster, JobSpec("second", TASK, unique="key"))
    with pytest.raises(AlreadyExists):  # the id cannot name the new job that "replace" asks for
        start(cluster, JobSpec("first", TASK, unique="key", if_exists="replace"))
    assert start(cluster, JobSpec("third", TASK, unique="key", if_exists="replace")).request.id == "third"
    with pytest.raises(AlreadyExists, match="was canceled"):
        start(cluster, JobSpec("second", TASK, unique="key"))


def test_only_a_newly_generated_id_needs_no_search_of_the_archive():
    generated = new_id("f", Random(1), WALL_MS)
    assert not starting.may_be_archived(generated, WALL_MS + 1_000)
    assert starting.may_be_archived(generated, WALL_MS + 60_000)
    assert starting.may_be_archived("order-7", WALL_MS)


def test_the_tokens_of_two_projects_never_match():
    assert starting.token_of(f"{KEY}#1", 1, "job") != starting.token_of(f"{KEY}#1", 1, "team:job")


def test_a_copy_has_its_own_concurrency():
    cluster = Cluster()
    job = start(cluster, job_file(items=["a"], concurrency=1))
    admitted = admission.admit_copy(job, payloads.spec_of(cluster.state, job), "copy", "bob")
    cluster.run(starting.start, admitted, starting.token_of("copy", cluster.now_ms, "copy"))
    assert sorted(cluster.state.limits) == ["default:job:copy", "default:job:job"]


@pytest.mark.parametrize(
    ("other", "shares"),
    [({"timeout_ms": 3_000}, True), ({"env": {"A": "b"}}, False), ({"preemptible": True}, False)],
    ids=["timeout", "env", "preemptible"],
)
def test_async_calls_of_a_script_share_a_process_unless_its_settings_differ(other: Any, shares: bool) -> None:
    cluster = Cluster()
    cluster.join(slots=2)
    task = TaskSpec(Python("app:fetch", program=Program("0" * 32)), calls_per_worker=10)

    first = start(cluster, JobSpec("first", task))
    second = start(cluster, JobSpec("second", replace(task, **other)))

    assert (first.lease.seat == second.lease.seat) == shares


def test_the_receipts_of_outboxes_and_of_other_starts_do_not_displace_each_other():
    cluster = Cluster(receipts_max=1)
    start(cluster, JobSpec("rest", TASK), f"{KEY}=7")
    start(cluster, JobSpec("first-row", TASK), f"{'1' * 32}@0")
    start(cluster, JobSpec("second-row", TASK), f"{'2' * 32}@0")
    assert {receipt.job_id for receipt in cluster.state.receipts.values()} == {"rest", "second-row"}
    assert cluster.state.cluster_row.receipts_from_ms == 0


def test_another_kind_of_token_cannot_take_over_the_receipt_of_an_outbox():
    """That would corrupt the index of receipts, and evade their bound."""
    cluster = Cluster()
    start(cluster, JobSpec("row", TASK), f"{KEY}@0")
    with pytest.raises(FailedPrecondition, match="already used for job row"):
        start(cluster, JobSpec("other", TASK), f"{KEY}#1")


def test_a_keyed_start_that_has_joined_a_job_is_recognized_without_its_receipt():
    cluster = Cluster()
    first = start(cluster, job_file(unique="u"))
    spec = job_file(id=f"job-{KEY[:20]}", unique="u", **{"if-exists": "join"})
    token = replace(starting.token_of(f"{KEY}=1", cluster.now_ms, spec.id), derives_id=True)
    cluster.run(starting.start, admission.admit(spec, "ada"), token)
    cluster.run(lambda state: state.receipts.delete(token.client))
    other = admission.admit(job_file(id=spec.id), "ada")

    assert cluster.run(starting.start, admission.admit(spec, "ada"), token).uid == first.uid
    with pytest.raises(AlreadyExists):
        cluster.run(starting.start, other, replace(token, number=2))
