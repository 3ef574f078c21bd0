"""The view of the queues of limits."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import MASK
from tiflow.master.admission import admission, starting
from tiflow.master.api.limits import LimitService
from tiflow.master.views.limits import READS_MAX, LimitViews
from tiflow.master.views.why_waiting import explain_job
from tiflow.rpc.api.limits import ListLimits
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.security.principal import Principal
from tiflow.spec.limits import LimitSpec, LimitUse, Rate
from tiflow.spec.model import Command, JobSpec, TaskSpec
from tiflow.views.records import LimitInfo

EACH = LimitSpec("each", 1, key="customer")


def start(cluster: Cluster, job_id: str, keys: list[str], limit: LimitSpec = EACH, **fields: Any) -> int:
    """Start a command with one task for each key."""
    use = LimitUse(limit, tuple(keys) if limit.key else ())
    task = TaskSpec(Command(("send",)), len(keys), limits=(use,), **fields)
    token = repeated_starts.Token(job_id, 1, cluster.now_ms)
    return cluster.run(starting.start, admission.admit(JobSpec(job_id, task), "ada"), token).uid


async def view(cluster: Cluster) -> LimitInfo:
    (info,) = await LimitViews(cluster.state, cluster.clock).of(list(cluster.state.limits.values()))
    return info


async def list_limits(cluster: Cluster, role: str = "admin") -> list[LimitInfo]:
    state = cluster.state
    context = Mock(state=state, read=AsyncMock(return_value=state), proposer=Mock(clock=lambda: cluster.clock))
    return await LimitService(context).list_limits(ListLimits(), Mock(principal=Principal("user", "bob", role)))


def explained(cluster: Cluster, uid: int) -> str:
    return repr(list(explain_job(cluster.state, cluster.conditions, cluster[uid], cluster.clock)))


async def test_paused_jobs_wait_but_are_not_in_the_queue():
    cluster = Cluster()
    for number, key in enumerate("abbbbcc"):
        start(cluster, f"call-{number}", [key])
    start(cluster, "paused", ["c"] * 9)
    cluster.run(cancel_and_pause.set_paused, "paused", is_paused=True)

    info = await view(cluster)

    assert (info.waiting, info.queued, info.held_by) == (16, 7, "")  # they wait for executors
    assert [(one.key, one.queued) for one in info.keys] == [("b", 4), ("c", 2), ("a", 1)]
    assert [(one.name, one.queued, one.job_id) for one in info.callers] == [("send", 7, "call-0")]


async def test_only_the_front_of_a_long_queue_is_read():
    cluster, most = Cluster(checks=False), READS_MAX // 2
    cluster.leader.set_granting(False)  # the planner would move the items to the queues of their keys
    start(cluster, "map", [*map(str, range(most - 3)), *["hot"] * 10])

    info = await view(cluster)

    assert (info.queued, info.keys_read, len(info.keys)) == (most + 7, most, 10)
    assert (info.keys[0].key, info.keys[0].queued) == ("hot", 3)


async def test_a_rate_tells_when_its_queue_will_be_empty():
    cluster = Cluster()
    cluster.join(slots=9)
    start(cluster, "map", [""] * 7, LimitSpec("api", rate=Rate(2, 10_000)))
    cluster.drain_work()
    cluster.advance(4_000)

    info = await view(cluster)

    assert (info.recent_starts, info.queued, info.held_by, info.clears_in_ms) == (2, 5, "rate", 26_000)


@pytest.mark.parametrize(("parameter", "show_values"), [("api_key", True), ("patient", False)])
async def test_keys_are_masked_like_their_arguments_even_after_their_calls(parameter: str, show_values: bool):
    cluster, rate = Cluster(), Rate(1, 60_000)
    uid = start(cluster, "j", ["hunter2"] * 2, LimitSpec("each", rate=rate, key=parameter), show_values=show_values)
    assert [one.key for one in (await view(cluster)).keys] == [MASK]

    cluster.join()
    cluster.drain_work()
    assert f"limit each (per {parameter})" in explained(cluster, uid)
    assert "hunter2" not in explained(cluster, uid)

    cluster.run(cancel_and_pause.cancel, "j")
    start(cluster, "open", ["ada"], LimitSpec("each", rate=rate, key="customer"))
    assert [one.key for one in (await view(cluster)).keys] == [MASK, MASK]


@pytest.mark.parametrize(("role", "shown"), [("viewer", MASK), ("submitter", "ada")])
async def test_only_submitters_see_a_key_and_only_in_the_list_of_limits(role: str, shown: str):
    cluster = Cluster()
    cluster.join(slots=2)
    uid = start(cluster, "j", ["ada"] * 2)

    (info,) = await list_limits(cluster, role)

    assert [(one.key, one.running, one.queued, one.held_by) for one in info.keys] == [(shown, 1, 1, "concurrency")]
    assert "limit each" in explained(cluster, uid)
    assert "ada" not in explained(cluster, uid)


async def test_the_limit_of_a_job_is_listed_until_the_job_ends():
    cluster = Cluster()
    cluster.join()
    start(cluster, "j", [""] * 2, LimitSpec("", 1))
    assert [one.name for one in await list_limits(cluster)] == ["job:j"]

    cluster.drain_work()

    assert await list_limits(cluster) == []
