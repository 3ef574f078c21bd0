"""The requests that change and delete projects."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import InvalidArgument
from tiflow.master.api.projects import ProjectService
from tiflow.rpc.api.projects import DeleteProject, SetProject
from tiflow.sched.actions.admin import projects
from tiflow.sched.state.cluster import Project


def service_of(cluster: Cluster) -> ProjectService:
    proposer, identity = Mock(propose=AsyncMock(side_effect=cluster.run)), Mock(configured=())
    return ProjectService(Mock(state=cluster.state, proposer=proposer, identity=identity, archive=AsyncMock()))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "a:b"}, "name = .*: must be"),
        ({"weight": 0}, "weight = 0: must be between 1 and 1000"),
        ({"weight": 1_001}, "weight = 1001: must be between 1 and 1000"),
        ({"tasks_max": 1 << 60}, "tasks_max = 1152921504606846976: must be between"),
    ],
)
async def test_an_invalid_project_is_rejected(fields: dict[str, Any], message: str):
    with pytest.raises(InvalidArgument, match=message):
        await service_of(Cluster()).set_project(SetProject(**{"name": "p", **fields}), Mock())


async def test_a_request_changes_only_the_settings_that_it_has():
    service = service_of(Cluster())
    await service.set_project(SetProject("p", slots_max=3, weight=2), Mock())

    info = await service.set_project(SetProject("p", slots_max=0), Mock())

    assert (info.slots_max, info.weight) == (0, 2)


async def test_a_deletion_removes_the_jobs_of_its_project_and_frees_the_name():
    cluster = Cluster(slice_rows=2)
    service = service_of(cluster)
    await service.set_project(SetProject("p"), Mock())
    cluster.join()
    for name in "abc":
        cluster.start(cluster.function(f"p:{name}", project="p"), id=f"p:{name}", project="p", items=2)
    cluster.start(cluster.function(), id="other")
    cluster.drain_work()

    await service.delete_project(DeleteProject("p"), Mock())

    assert list(cluster.state.index.jobs) == ["other"]
    assert (await service.set_project(SetProject("p"), Mock())).memory_bytes == 0


async def test_no_uid_is_given_out_twice(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(projects, "UIDS", range(51_000, 51_003))
    cluster = Cluster()
    service, uids = service_of(cluster), []
    for _ in range(3):
        for name in "pq":
            uids.append((await service.set_project(SetProject(name), Mock())).uid)
            assert (await service.set_project(SetProject(name, weight=2, own_user=True), Mock())).uid == uids[-1]
        for name in "pq":
            await service.delete_project(DeleteProject(name), Mock())

    assert len(set(uids)) == 6
    assert (await service.set_project(SetProject("default"), Mock())).uid is None


async def test_a_stored_project_without_a_user_shares_one_until_it_is_separated():
    cluster = Cluster()
    cluster.run(lambda state: state.projects.put(Project("old")))
    service = service_of(cluster)

    assert (await service.set_project(SetProject("old", weight=2), Mock())).uid is None
    assert (await service.set_project(SetProject("old", own_user=True), Mock())).uid in projects.UIDS
    with pytest.raises(InvalidArgument, match="separate the other projects"):
        await service.set_project(SetProject("default", own_user=True), Mock())
