"""Why the tasks of a job wait."""

from typing import Any

import pytest

from tests.unit.master.views.support import Viewed
from tiflow.sched.actions import cancel_and_pause, executors
from tiflow.sched.state.calls import Code
from tiflow.sched.state.cluster import Project
from tiflow.spec.limits import LimitSpec, Rate
from tiflow.spec.model import Selector


@pytest.fixture
def cluster() -> Viewed:
    cluster = Viewed()
    cluster.join(slots=4, capacity={"gpu": 2_000, "cpu": 4_000})
    return cluster


@pytest.mark.parametrize(
    ("options", "cause", "text"),
    [
        ({"selectors": (Selector("zone", "eq", ("a",)),)}, "executors", "needs zone=a: 0 of 1 executors have it"),
        ({"resources": (("gpu", 3_000),)}, "executors", "5 of 5 tasks wait: needs gpu=3: 0 of 1 executors have it"),
        (
            {"resources": (("gpu", 600),)},
            "executors",
            "3 of 5 tasks wait: 1 of 1 executors have no gpu=0.6 free; it waits until a GPU",
        ),
        ({}, "executors", "1 of 5 tasks wait: 1 of 1 executors have no free slot"),
        ({"max_per_executor": 2}, "executors", "0 of 1 executors have fewer than 2 tasks of the job"),
        ({"gang": True}, "executors", "the gang needs room for 5 tasks at once (at most 4 fit, even when idle)"),
        ({"limits": (LimitSpec("default:db", 2),)}, "limit", "limit db: 2 running, and its concurrency is 2"),
        (
            {"limits": (LimitSpec("default:api", 0, Rate(1, 1_000)),)},
            "limit",
            "limit api: its rate of 1 per 1s is used up",
        ),
    ],
)
def test_what_holds_back_the_items_of_a_map(cluster: Viewed, options: dict[str, Any], cause: str, text: str):
    (reason,) = cluster.reasons(cluster.start(cluster.function(**options), items=5))

    assert (reason.cause, text in reason.summary) == (cause, True), reason.summary


def test_a_draining_executor_does_not_hide_that_it_lacks_a_resource(cluster: Viewed):
    cluster.run(executors.drain, "e0")
    (reason,) = cluster.reasons(cluster.start(cluster.function(resources=(("gpu", 3_000),))))

    assert reason.summary.endswith("1 of 1 executors are draining; needs gpu=3: 0 of 1 executors have it")
    assert reason.waits_for == "an executor with gpu=3"


def test_a_delay_a_backoff_and_a_quota(cluster: Viewed):
    delayed = cluster.start(cluster.function(retries=1), delay_ms=60_000)
    failed = cluster.start()
    cluster.report(failed, Code.RAISED)
    cluster.run(lambda state: state.projects.put(Project("default", slots_max=1)))
    running, behind = cluster.start(), cluster.start()

    assert [one.summary for one in cluster.reasons(delayed)] == ["the job is delayed, and starts in 1m00s"]
    assert "the next retry is due in 1" in cluster.reasons(failed)[0].summary
    assert cluster.reasons(behind)[0].held == "project default has reached its quota of 1 slots"
    assert cluster.reasons(running) == []


def test_a_reservation_is_shown_to_both_sides(cluster: Viewed):
    cluster.start(cluster.function("small", resources=(("cpu", 1_000),)))
    large = cluster.start(cluster.function("large", resources=(("cpu", 4_000),), priority=60), id="large")
    small = cluster.start("small")

    assert cluster.reasons(large)[0].reserved == ("e0",)
    assert "have reserved their room for job large" in cluster.reasons(small)[0].summary


def test_a_canceled_workflow_says_why_its_cleanup_waits_and_that_grace_has_ended_it(cluster: Viewed):
    uid = cluster.start(cluster.function("w", is_workflow=True, grace_ms=9_000, resources=(("cpu", 1),)))
    cluster.start(cluster.function(priority=90), items=4)
    cluster.run(cancel_and_pause.cancel, cluster.id_of(uid))
    cluster.report(uid, Code.STOPPED)
    cluster.advance(60_000)

    (reason,) = cluster.reasons(uid)
    for text in ("no free slot", "the workflow needs resources", "grace period is paused with 9", "--force"):
        assert text in reason.summary

    cluster.report(cluster.running()[0])
    cluster.advance(9_000)
    cluster.report(uid, Code.STOPPED)

    (warning,) = cluster.info(uid).warnings
    assert "has not finished cleaning up: timed out after 9000 ms (grace)" in warning
