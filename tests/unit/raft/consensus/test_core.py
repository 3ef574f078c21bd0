import pytest

from tiflow.raft.consensus.library import AUDITED_VERSION, check_library
from tiflow.raft.network.handshake import PROTOCOL, Greeting, refusal
from tiflow.raft.wire import raft_pb2 as pb

OURS = Greeting("c1", "m1", ("m1=h:1", "m2=h:2"), False, 3)


def test_an_unaudited_version_of_the_library_is_refused(tmp_path):
    source = tmp_path / "syncobj.py"
    source.write_text("class SyncObj: ...")

    with pytest.raises(ImportError, match="overrides private methods"):
        check_library(AUDITED_VERSION, source)


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"cluster_id": "c2"}, "m2 belongs to cluster c2, m1 to cluster c1"),
        ({"members": ["m1=h:1", "m2=h:9"]}, "m2 has the peers m1=h:1, m2=h:9; m1 has m1=h:1, m2=h:2"),
        ({"name": "m1"}, "two members have the name m1"),
    ],
)
def test_peers_with_another_configuration_are_refused(changed, reason):
    hello = {"protocol": PROTOCOL, "cluster_id": "c1", "name": "m2", "members": list(OURS.members)} | changed

    assert reason in refusal(OURS, pb.Hello(**hello))


def test_members_with_or_without_a_cluster_are_accepted():
    for cluster_id in ("c1", ""):
        hello = pb.Hello(protocol=PROTOCOL, cluster_id=cluster_id, name="m2", members=OURS.members)
        assert refusal(OURS, hello) is None
