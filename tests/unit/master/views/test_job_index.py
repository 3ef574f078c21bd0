"""The index from which jobs are listed and counted."""

from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest
from msgspec import msgpack

from tests.unit.master.views.support import Viewed
from tests.unit.sched.runs import Run
from tiflow.master.views import job_index
from tiflow.master.views.job_index import JobIndex, Shape
from tiflow.master.views.jobs import archived_info, listed_info, pack_info
from tiflow.master.views.naming import with_names
from tiflow.sched.actions import archive, cancel_and_pause
from tiflow.sched.actions.data import published
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import Project, Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.parts import Published
from tiflow.spec.arguments import Arguments, encode_arguments
from tiflow.spec.names import key_of
from tiflow.spec.published import CHECKPOINTS, CONTINUED_AS
from tiflow.views.job_filter import STATES, JobFilter


async def test_the_index_equals_a_scan_of_the_jobs(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(job_index, "SLICE_JOBS", 3)
    cluster, random = Viewed(ended_kept_ms=5_000), Random(1)
    index = JobIndex(cluster.machine)
    cluster.function()
    cluster.join(slots=3)
    for number in range(150):
        cluster.start(items=random.choice((None, 2)), delay_ms=random.choice((0, 0, 3_000)))
        job_id = random.choice(list(cluster.state.index.jobs))
        if random.random() < 0.4:
            cluster.run(cancel_and_pause.set_paused, job_id, is_paused=random.random() < 0.5)
        elif random.random() < 0.3:
            cluster.run(cancel_and_pause.cancel, job_id)
        for call in cluster.running()[:2]:
            cluster.report(call, random.choice((Code.SUCCEEDED, Code.RAISED, None)))
        cluster.advance(500)
        if number == 100:
            cluster.elect()
            await index.catch_up()
        if random.random() < 0.7:
            continue

        infos = [cluster.info(uid) for uid in sorted(cluster.state.index.jobs.values(), reverse=True)]
        assert index.counts() == Counter(info.state for info in infos)
        assert index.newest(JobFilter(), STATES, infos[0].uid, 5) == [info.uid for info in infos[1:6]]
        failed = index.newest(JobFilter(project=("default",)), ["failed"], 0, 99)
        assert failed == [info.uid for info in infos if info.state == "failed"]
        by_function = index._properties.choices(cluster.state, JobFilter(function="f"), STATES)
        assert sorted(uid for uids in by_function[0] for uid in uids) == sorted(info.uid for info in infos)
        due = [info for info in infos if not cluster[info.uid].start_at_ms]
        assert index.tasks_due()["default"] == sum(info.tasks.waiting for info in due)


def test_a_suspended_workflow_is_waiting_once_none_of_its_steps_is_at_work():
    cluster = Viewed()
    index = JobIndex(cluster.machine)
    cluster.join(slots=2)
    run = Run.start(cluster, cluster.function("w", is_workflow=True))

    def listed_as() -> str:
        state = cluster.info(run.uid).state
        assert (index.counts(), index.newest(JobFilter(), [state], 0, 9)) == ({state: 1}, [run.uid])
        assert index.count((), "waiting", Phase.SUSPENDED) == (state == "waiting")
        return state

    step = run.call(1, cluster.function())
    run.listen(2)
    run.suspend(2)
    assert listed_as() == "running"
    cluster.report(step, Code.SUCCEEDED)  # this leaves the row of the workflow as it is
    assert listed_as() == "waiting"
    run.signal(b"\x01")
    assert listed_as() == "running"
    run.sleep(3, 60_000)
    run.suspend(3)
    assert listed_as() == "waiting"


def test_the_waiting_calls_of_an_app_are_counted_by_their_arguments():
    cluster = Viewed()
    index = JobIndex(cluster.machine)
    cluster.deploy("v1", Template("app/f"))
    arguments = encode_arguments(Arguments((b"\x91\x00",), positional=1, keywords=("to",)))
    uids = [cluster.start("app/f", arguments=arguments, items=items) for items in (None, None, 5)]
    assert index.waiting_calls("app") == {Shape("app/f", 1, ("to",)): 7}

    cluster.join()
    cluster.run(cancel_and_pause.cancel, cluster.id_of(uids[2]))
    assert index.waiting_calls("app") == {Shape("app/f", 1, ("to",)): 1}
    assert index.jobs_of_app("app") == {"": 1, "v1": 1}


def test_a_waiting_call_is_found_by_a_label_that_a_later_deploy_declares():
    cluster = Viewed()
    index = JobIndex(cluster.machine)
    cluster.deploy("v1", Template("app/f"), Template("app/g"))
    uid, _ = cluster.start("app/f"), cluster.start("app/g")
    wanted = JobFilter(label=("team=billing",))
    assert index.newest(wanted, STATES, 0, 9) == []

    cluster.deploy("v2", Template("app/f", options=CallOptions(labels=(("team", "billing"),))), Template("app/g"))
    assert index.newest(wanted, STATES, 0, 9) == index.following(wanted, STATES, 0, 9) == [uid]


def test_a_failed_job_is_remembered_until_it_is_retried_or_deleted():
    cluster = Viewed()
    failed = JobIndex(cluster.machine).failed
    cluster.join()
    for job_id in ("retried", "deleted", "kept"):
        cluster.report(cluster.start(cluster.function(), id=job_id), Code.RAISED, message="KeyError")
    cluster.run(manual_retries.retry, "retried", 0, "token")
    cluster.run(archive.delete_job, "deleted")
    cluster.advance(600_000)

    assert "kept" not in cluster.state.index.jobs
    assert [(problem.name, problem.reason) for problem in failed.by_uid.values()] == [("kept", "KeyError")]


@pytest.mark.parametrize("keep_ms", [0, 60_000])
@pytest.mark.parametrize(
    ("checkpoint", "is_problem"),
    [({CONTINUED_AS: "next"}, False), ({CONTINUED_AS: 1}, True), ({"path": "a"}, True), (7, True)],
)
def test_a_job_that_has_continued_as_another_job_is_no_problem(keep_ms, checkpoint, is_problem):
    cluster = Viewed()
    failed = JobIndex(cluster.machine).failed
    cluster.join()
    uid = cluster.start(cluster.function(keep_ms=keep_ms), id="first")
    cluster.run(published.save, cluster[uid], Published(uid, CHECKPOINTS, 0, (msgpack.encode(checkpoint),), 0))
    cluster.report(uid, Code.RAISED)
    cluster.advance(600_000)

    assert (uid in failed.by_uid) == is_problem


@pytest.mark.parametrize(
    ("project", "viewer", "name"),
    [
        ("default", "default", "next"),
        ("red", "red", "next"),
        ("red", "default", "red:next"),
        ("default", "red", "default:next"),
    ],
)
def test_a_continuation_is_named_with_its_project(project, viewer, name):
    cluster = Viewed()
    cluster.run(lambda state: state.projects.put(Project("red")))
    cluster.join()
    uid = cluster.start(cluster.function(project=project), id=key_of(project, "first"), project=project)
    checkpoint = msgpack.encode({CONTINUED_AS: "next"})
    cluster.run(published.save, cluster[uid], Published(uid, CHECKPOINTS, 0, (checkpoint,), 0, project=project))
    cluster.report(uid, Code.RAISED)

    listed = listed_info(cluster.state, cluster[uid], cluster.info(uid))
    row = SimpleNamespace(info=pack_info(cluster.state, cluster[uid], cluster.info(uid)))

    assert with_names(listed, viewer).continued_as == name
    assert with_names(archived_info(row), viewer).continued_as == name
