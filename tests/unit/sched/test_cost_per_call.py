"""The Python calls that the scheduler makes on the leader for one call. Never raise a budget to pass a test."""

import sys
from collections import Counter
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import tiflow
from tests.unit.sched.support import Cluster, own
from tiflow.sched.actions import submissions
from tiflow.sched.leader import Action
from tiflow.sched.state.calls import CallRequest
from tiflow.sched.transaction import Reply
from tiflow.spec.limits import LimitSpec

PACKAGE = str(Path(tiflow.__file__).parent)
LIMIT = LimitSpec("default:api", 5)


def finalized_cluster() -> Cluster:
    """Return a cluster with one executor. During an upgrade, the leader would also check the format of each row."""
    cluster = Cluster(checks=False)
    cluster.join(slots=2)
    return cluster


def commit_counted(cluster: Cluster, action: Action, calls: Counter[str]) -> Reply:
    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
            calls[frame.f_code.co_qualname] += 1

    cluster.now_ms += 1
    sys.setprofile(count)
    try:
        (reply,) = cluster.commit(action)
        cluster.leader.idle_ms(cluster.clock)
    finally:
        sys.setprofile(None)
    return reply


def calls_for_one_start(cluster: Cluster, **fields: Any) -> Counter[str]:
    """Return the functions that run for the start of a call and for its report, once the cluster is warm."""
    for _ in range(3):
        calls = Counter[str]()
        uid = commit_counted(cluster, cluster.starting(**fields), calls).value.uid
        commit_counted(cluster, cluster.reporting(cluster[uid], values=(b"1",), run_us=50), calls)
    return calls


@pytest.mark.parametrize(
    ("options", "fields", "budget"),
    [
        pytest.param({}, {}, 173, id="plain"),
        pytest.param({}, {"overrides": own(retries=3)}, 187, id="options of the caller"),
        pytest.param({"retries": 3, "timeout_ms": 9_000, "limits": (LIMIT,)}, {}, 207, id="limit"),
    ],
)
def test_a_call_stays_within_its_budget_while_others_wait(options: Any, fields: Any, budget: int) -> None:
    cluster = finalized_cluster()
    cluster.function(**options)
    cluster.function("other")
    cluster.commit(*(cluster.starting("other", delay_ms=60_000) for _ in range(300)))

    calls = calls_for_one_start(cluster, **fields)

    assert calls.total() <= budget, calls.most_common()


def test_a_submitted_call_stays_within_its_budget() -> None:
    cluster = finalized_cluster()
    cluster.function()
    job = cluster.start(client="laptop")

    for position in range(3):
        calls = Counter[str]()
        submit = partial(submissions.submit, uid=job, position=position, request=CallRequest("f"))
        uid = commit_counted(cluster, submit, calls).value
        commit_counted(cluster, cluster.reporting(cluster[uid], values=(b"1",), run_us=50), calls)

    assert calls.total() <= 186, calls.most_common()
