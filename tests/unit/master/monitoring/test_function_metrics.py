"""The metrics of each function: what they count, which functions have labels, and which calls count as waiting."""

import re

import pytest
from msgspec import msgpack

from tests.unit.master.monitoring.support import Counted, calls_in_master
from tests.unit.sched.support import own
from tiflow.master.monitoring import functions, waiting
from tiflow.master.monitoring.projects import IDLE_MS
from tiflow.sched.actions import app_versions, cancel_and_pause, submissions, workflows
from tiflow.sched.state.calls import CallRequest, Code
from tiflow.sched.state.cluster import Project, Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.parts import Published
from tiflow.spec.limits import LimitSpec, Rate
from tiflow.spec.published import CHECKPOINTS, CONTINUED_AS
from tiflow.spec.steps import StepSpec

FLOW = Template("app/flow", is_workflow=True)


def deployed(*templates: Template) -> Counted:
    cluster = Counted()
    cluster.function()
    cluster.deploy("v1", *templates)
    cluster.scrape()
    return cluster


def of(found: dict[str, float], metric: str) -> dict[str, float]:
    """Return the series of a metric that are not 0, by the values of their labels other than the default project."""
    series = {key: value for key, value in found.items() if key.startswith(f"{metric}{{") and value}
    return {" ".join(re.findall(r'="(?!default")([^"]*)"', key)): value for key, value in series.items()}


def queues(cluster: Counted) -> dict[str, tuple[float, float]]:
    cluster.commit(lambda state: state.projects.put(Project(f"tick{cluster.now_ms}")))
    found = cluster.scrape()
    ages = of(found, "tasks_oldest_wait_seconds")
    return {name: (calls, ages.get(name, 0)) for name, calls in of(found, "tasks_waiting").items()}


def labels(cluster: Counted) -> set[str]:
    return set(re.findall(r'retries_total{function="(\w+/\w+)"', "\n".join(cluster.scrape())))


def begin_steps(cluster: Counted, uid: int, *names: str) -> None:
    """As in a real workflow, all steps have the same template."""
    holder = workflows.LeaseHolder(uid, cluster[uid].lease.fence)
    for number, name in enumerate(names, 1):
        cluster.run(workflows.begin_call, holder, StepSpec(number, "call", name), CallRequest("f"))


def test_jobs_items_workflows_and_steps_count_for_their_functions():
    retried = Template("app/retried", options=CallOptions(retries=1, backoff_ms=1))
    cluster = deployed(Template("app/items"), Template("app/step"), Template("app/shop.tasks.mail"), retried, FLOW)
    cluster.join(slots=3)

    cluster.start("app/items", items=3)
    for call, code in zip(cluster.running(), (Code.SUCCEEDED, Code.SUCCEEDED, Code.RAISED), strict=True):
        cluster.report(call, code, run_us=2_000_000)
    uid = cluster.start("app/retried")
    cluster.report(uid, Code.RAISED)
    cluster.advance(10)
    cluster.report(uid)
    uid = cluster.start("app/shop.tasks.mail")  # Celery's `retry` starts another job, and fails this job
    successor = msgpack.encode({CONTINUED_AS: "next"})
    cluster.run(lambda state: state.published.put(Published(uid, CHECKPOINTS, 0, (successor,), 0)))
    cluster.report(uid, Code.RAISED)
    uid = cluster.start("app/flow", overrides=own(deadline_ms=5_000))
    begin_steps(cluster, uid, "step")
    cluster.run(workflows.suspend, workflows.LeaseHolder(uid, cluster[uid].lease.fence), 1)
    cluster.report(cluster.running()[0], run_us=1_000_000)
    cluster.advance(5_000)
    cluster.report(uid, Code.STOPPED)
    cluster.report(cluster.start("f"))

    found = cluster.scrape()
    assert of(found, "tasks_ended_total") == {
        "app/items succeeded": 2,
        "app/items failed": 1,
        "app/retried succeeded": 1,
        "app/step succeeded": 1,
        "app/flow failed": 1,
        "other succeeded": 1,
    }
    assert of(found, "task_retries_total") == {"app/retried": 1, "app/shop.tasks.mail": 1}
    assert of(found, "task_run_seconds_sum") == {"app/items": 6, "app/step": 1, "app/flow": 5}
    assert of(found, "task_run_seconds_count")["app/flow"] == 1


def test_submitted_calls_and_maps_count_once():
    cluster = deployed(Template("app/f"))
    cluster.join(slots=1)
    job = cluster.start(client="laptop", id="calls")
    for position, items in ((0, None), (1, 2), (3, None), (4, 2), (6, None)):
        cluster.run(submissions.submit, job, position, CallRequest("app/f", items=items), ())
    for code in (Code.SUCCEEDED, Code.SUCCEEDED, Code.RAISED, Code.RAISED):
        cluster.report(cluster.running()[0], code, run_us=30_000_000)
    cluster.run(cancel_and_pause.cancel, "calls")
    cluster.report(cluster.running()[0], Code.STOPPED)

    ended = of(cluster.scrape(), "tasks_ended_total")
    assert ended == {"app/f succeeded": 2, "app/f failed": 2, "other canceled": 3}


def test_a_failure_before_the_first_scrape_of_its_function_is_an_increase():
    cluster = Counted()
    cluster.deploy("v1", Template("app/f"))
    cluster.join()
    cluster.report(cluster.start("app/f"), Code.RAISED)

    series = 'tasks_ended_total{function="app/f",outcome="failed",project="default"}'
    assert [cluster.scrape()[series] for _ in range(3)] == [0, 1, 1]


def test_labels_go_to_the_deployed_functions_that_are_called_and_projects_share_them(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(functions, "FUNCTIONS_MAX", 4)
    cluster = deployed(*(Template(f"app/f{number}") for number in range(8)))
    cluster.join()

    def fail(*names: str, project: str = "default") -> None:
        for name in names:
            cluster.report(cluster.start(name, project=project), Code.RAISED)

    fail(*(cluster.function(f"junk{number}") for number in range(5)))
    assert labels(cluster) == {"app/f0", "app/f1", "app/f2", "app/f3"}
    fail("app/f3", "app/f4", "app/f5", "app/f6", "app/f7")
    cluster.scrape()
    assert of(cluster.scrape(), "tasks_ended_total") == {"other failed": 6, "app/f3 failed": 1}
    assert of(cluster.scrape(), "tasks_ended_total") == {"other failed": 6} | {
        f"app/f{number} failed": 1 for number in (3, 4, 5, 6)
    }

    cluster.advance(IDLE_MS + 1)
    fail("app/f4", "app/f5", "app/f6", "app/f7")
    cluster.scrape()
    assert labels(cluster) == {"app/f4", "app/f5", "app/f6", "app/f7"}

    for number in range(3):
        cluster.work.functions.of("shop", f"shop:web/g{number}", cluster.clock.now_ms)
    cluster.scrape()
    assert sorted(name[:3] for name in labels(cluster)) == ["app", "app", "web", "web"]


def test_a_wait_on_purpose_is_no_wait():
    retried = Template("app/retried", options=CallOptions(retries=1, backoff_ms=600_000, backoff_max_ms=600_000))
    cluster = deployed(Template("app/delayed"), Template("app/paused"), retried)
    cluster.join()
    uid = cluster.start("app/retried")
    cluster.commit(cluster.reporting(cluster[uid], Code.RAISED), cluster.starting("f"))  # `f` keeps the slot
    cluster.start("app/delayed", delay_ms=600_000, items=5)
    cluster.start("app/paused", id="paused")
    cluster.run(cancel_and_pause.set_paused, "paused", is_paused=True)
    cluster.advance(200_000)
    assert queues(cluster) == {}

    cluster.advance(400_000)
    cluster.run(cancel_and_pause.set_paused, "paused", is_paused=False)
    cluster.advance(7_000)
    found = queues(cluster)
    assert (found["app/delayed"], found["app/paused"]) == ((5, 7), (1, 7))
    assert found["app/retried"][1] <= 307  # the backoff has jitter

    cluster.run(app_versions.set_paused, "app", is_paused=True)
    cluster.advance(600_000)
    assert queues(cluster) == {}


def test_a_map_that_moves_keeps_its_age_and_the_rate_of_a_limit_has_none():
    limit = LimitSpec("default:api", rate=Rate(1, 86_400_000))
    cluster = deployed(Template("app/items"), Template("app/limited", options=CallOptions(limits=(limit,))))
    cluster.join()
    cluster.report(cluster.start("app/limited"))
    cluster.start("app/limited")
    cluster.start("app/items", items=5)
    for _ in range(2):
        cluster.advance(30_000)
        cluster.report(cluster.running()[0], run_us=30_000_000)

    assert queues(cluster) == {"app/items": (2, 60), "app/limited": (1, 0)}


def test_steps_that_share_a_queue_wait_for_their_own_functions_also_after_a_snapshot():
    cluster = deployed(Template("app/ocr"), Template("app/index"), FLOW)
    cluster.join()
    begin_steps(cluster, cluster.start("app/flow", id="run"), "ocr", "index", "ocr")
    cluster.advance(9_000)
    assert queues(cluster) == {"app/ocr": (2, 9), "app/index": (1, 9)}

    for callback in cluster.machine.on_restored:
        callback()
    cluster.advance(2_000)
    assert queues(cluster) == {"app/ocr": (2, 2), "app/index": (1, 2)}

    cluster.run(cancel_and_pause.cancel, "run", force=True)
    assert (queues(cluster), cluster.work.waiting.ready_at_ms) == ({}, {})


def test_the_queues_of_many_scripts_hide_no_deployed_function_and_cost_little(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(waiting, "CLASSES_MAX", 2)
    cluster = deployed(Template("app/f"))
    cluster.commit(*(cluster.starting(cluster.function(f"junk{number}")) for number in range(40)))
    cluster.commit(*(cluster.starting("app/f") for _ in range(200)))
    cluster.advance(5_000)

    assert queues(cluster) == {"other": (40, 5), "app/f": (200, 5)}
    assert not cluster.work.waiting.ready_at_ms
    with calls_in_master() as calls:
        cluster.work.waiting.backlogs(cluster.clock.wall_ms)
    assert calls.total() < 60
