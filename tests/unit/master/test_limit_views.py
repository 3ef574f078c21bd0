"""The view of the queues of limits."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.errors import MASK
from tiflow.master.api.limits import LimitService
from tiflow.master.views.limits import CALLS_PER_READ, READS_MAX, LimitViews
from tiflow.rpc.api import ListLimits
from tiflow.sched.plan.explain import explain
from tiflow.sched.state.commands import PauseJob, SetBounds, SubmitJob
from tiflow.security.principal import Principal
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import Command, GroupSpec, JobSpec
from tiflow.views.records import LimitInfo


def submit(cluster: Cluster, id: str, keys: list[str]) -> None:
    use = LimitUse(LimitSpec("each", 1, key="customer"), tuple(keys))
    group = GroupSpec("main", Command(("send",)), len(keys), limits=(use,))
    cluster.apply(SubmitJob(JobSpec(id, (group,)), f"token of {id}", cluster.now_ms))


async def view(cluster: Cluster) -> LimitInfo:
    state = cluster.state
    (info,) = await LimitViews(state, cluster.now_ms, state.wall_ms).of(list(state.limits.values()))
    return info


async def test_deferred_calls_are_in_the_queue_and_paused_jobs_are_not():
    cluster = Cluster()
    cluster.apply(SetBounds(replace(cluster.state.bounds, front_jobs_max=2)))
    for number, key in enumerate("abbbbcc"):
        submit(cluster, f"call-{number}", [key])
    submit(cluster, "paused", ["c"] * 9)
    cluster.apply(PauseJob("paused"))
    assert cluster.state.deferred

    info = await view(cluster)

    assert (info.waiting, info.queued, info.held_by) == (16, 7, "")  # they wait for executors
    assert [(one.key, one.queued) for one in info.keys] == [("b", 4), ("c", 2), ("a", 1)]
    assert [(one.name, one.queued, one.job_id) for one in info.callers] == [("send", 7, "call-0")]


async def test_only_the_front_of_a_long_queue_is_read():
    cluster, most = Cluster(), READS_MAX * CALLS_PER_READ
    submit(cluster, "map", [*map(str, range(most - 3)), *["hot"] * 10])

    info = await view(cluster)

    assert (info.queued, info.keys_read, len(info.keys)) == (most + 7, most, 10)
    assert (info.keys[0].key, info.keys[0].queued) == ("hot", 3)


@pytest.mark.parametrize(("parameter", "show_values"), [("api_key", True), ("patient", False)])
async def test_keys_are_masked_like_their_arguments(parameter: str, show_values: bool):
    cluster = Cluster()
    executor = cluster.register()
    use = LimitUse(LimitSpec("each", 1, key=parameter), ("hunter2",))
    job = cluster.submit(count=2, limits=(use,), show_values=show_values)
    cluster.place(job, executor, 0, 1)
    submit(cluster, "open", ["ada"])  # another function with the same limit

    reasons = list(explain(cluster.state, job.uid, cluster.now_ms, {executor.uid: 1}, lambda uid, group: 0))

    assert [one.key for one in (await view(cluster)).keys] == [MASK, MASK]
    assert reasons[0].reason.startswith("limit each (per customer): ")
    assert "hunter2" not in repr(reasons)


@pytest.mark.parametrize(("role", "shown"), [("viewer", MASK), ("submitter", "ada")])
async def test_only_submitters_see_a_key_and_only_in_the_list_of_limits(role: str, shown: str):
    cluster = Cluster()
    executor = cluster.register()
    job = cluster.submit(count=2, limits=(LimitUse(LimitSpec("each", 1, key="customer"), ("ada",)),))
    cluster.place(job, executor, 0, 1)
    proposer = Mock(now_ms=lambda: cluster.now_ms, wall_ms=lambda: cluster.state.wall_ms)
    service = LimitService(Mock(state=cluster.state, read=AsyncMock(return_value=cluster.state), proposer=proposer))

    (info,) = await service.list_limits(ListLimits(), Mock(principal=Principal("user", "bob", role)))
    (explanation,) = explain(cluster.state, job.uid, cluster.now_ms, {executor.uid: 1}, lambda uid, group: 0)

    assert [(one.key, one.running, one.queued) for one in info.keys] == [(shown, 1, 1)]
    assert explanation.cause == "limit"
    assert "ada" not in repr(explanation)
