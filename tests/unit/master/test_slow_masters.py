"""A master that answers too late is not down as long as Raft hears from it."""

from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from tiflow.master.replica.other_masters import OtherMasters
from tiflow.raft.api import Member
from tiflow.views.health import diagnose, master_warnings
from tiflow.views.records import MasterInfo, PeerInfo


@pytest.mark.parametrize(
    ("own", "trouble"),
    [
        (MasterInfo(role="leader", peers=(PeerInfo("m2", 1, 0, True, 1_200),)), ""),
        (MasterInfo(role="leader", peers=(PeerInfo("m2", 1, 0, True, 9_000, silent=True),)), "no quorum"),
        (MasterInfo(role="follower", leader="m2", leader_contact_ms=50), "the leader m2 is slow"),
        (MasterInfo(role="follower", leader="m2", leader_contact_ms=1_500), "no quorum"),
    ],
)
async def test_raft_decides_whether_there_is_a_quorum(own: MasterInfo, trouble: str):
    late = grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, grpc.aio.Metadata(), grpc.aio.Metadata())
    members = [Member(name, f"{name}:10240") for name in ("m2", "m3")]
    channels = AsyncMock(ask=AsyncMock(side_effect=late))
    others = OtherMasters(Mock(other_members=members, channels=channels, raft=Mock(status=lambda: own)))

    found = diagnose([own, *await others.statuses()])

    assert found.startswith(trouble)
    assert bool(found) == bool(trouble)


def test_the_death_of_a_slow_master_is_a_new_problem():
    others = [MasterInfo("m1", "m1:10240", role="leader"), MasterInfo("m2", "m2:10240", role="follower")]

    def subjects(is_slow: bool) -> set[str]:
        third = MasterInfo("m3", "m3:10240", role="unreachable", error="no answer", is_slow=is_slow)
        return {subject for subject, _ in master_warnings([*others, third])}

    assert len(subjects(is_slow=True) | subjects(is_slow=False)) == 2
