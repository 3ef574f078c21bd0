"""How a master asks the other masters and the executors about their health."""

from unittest.mock import AsyncMock, Mock

from msgspec.structs import replace

from tests.support.replica import context_of, lone_replica
from tests.unit.master.views.support import Viewed
from tiflow.master.api.cluster.hosts import HostService
from tiflow.master.api.cluster.masters import MasterService
from tiflow.rpc.api.cluster import InspectExecutors
from tiflow.views.health import master_warnings, role_of
from tiflow.views.hosts import HostInfo
from tiflow.views.records import MasterInfo, PeerInfo
from tiflow.web.engine import master_view

M1, M2 = MasterInfo("m1", "a:1", "c1", "leader"), MasterInfo("m2", "b:1", "c1", "follower")


async def test_a_follower_that_runs_but_does_not_answer_the_leader_is_not_healthy():
    leader = replace(M1, peers=(PeerInfo("b:1", 5, 1, True, 72_000, silent=True), PeerInfo("d:1", 6, 0, True, 9)))
    context = Mock()
    context.other_masters.statuses = AsyncMock(return_value=[leader, M2])
    service = MasterService(context, Mock(), Mock(), Mock())
    service._own_status = lambda: replace(M2, name="m3", address="d:1")

    masters = tuple(await service.ask_masters())

    assert [role_of(one, masters) for one in masters] == ["leader", "silent", "follower"]
    assert [master_view(one).silent for one in masters] == [False, True, False]
    assert "master m2 does not answer the leader; a majority needs m1 and m3" in next(master_warnings(masters))[1]


async def test_a_large_cluster_is_asked_in_pages_and_not_again_at_once(monkeypatch):
    executors, asked, cluster = [f"e{n:03}" for n in range(250)], [], Viewed(checks=False)
    for name in executors:
        cluster.join(name)
    service = HostService(context_of(lone_replica(cluster.machine)))

    async def answer(executor) -> HostInfo:
        asked.append(executor.uid)
        return HostInfo(executor.uid)

    monkeypatch.setattr(service, "_ask_executor", answer)
    monkeypatch.setattr("tiflow.master.api.cluster.hosts.REUSE_S", float("inf"))
    for _ in range(2):
        names = [""]
        while page := await service.inspect_executors(InspectExecutors(names[-1]), None):
            names += [host.name for host in page]
        assert names[1:] == asked == executors
