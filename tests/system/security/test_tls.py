"""A cluster with TLS works, and refuses clients and masters without a valid certificate."""

import signal
import ssl
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import time_ns

import grpc
import pytest
from cryptography import x509

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.principals import named
from tiflow.errors import PermissionDenied, Unavailable
from tiflow.raft.network.handshake import PROTOCOL
from tiflow.raft.wire import raft_pb2 as raft
from tiflow.raft.wire import raft_pb2_grpc
from tiflow.rpc.api import codec
from tiflow.rpc.api.jobs import CancelJob
from tiflow.rpc.metadata import FORWARDED, ON_BEHALF, USER
from tiflow.sched.state.cluster import FORMAT
from tiflow.security import certificates
from tiflow.security.principal import Principal
from tiflow.security.tls import Tls, open_channel

PRINT = ["/bin/echo", "{index}"]


@pytest.fixture(scope="module")
def secure() -> Cluster:
    with Cluster(masters=3, executors=2, tls=True) as cluster:
        yield cluster


def hello(cluster: Cluster, name: str, tls: Tls, to: str) -> grpc.RpcError:
    """Connect to the master `to` under the name of the master `name`. Return the error."""
    members = sorted(cluster.addresses.values())
    words = raft.Hello(
        protocol=PROTOCOL, name=cluster.addresses[name], members=members, fresh=True, session=time_ns(), format=FORMAT
    )
    with open_channel(cluster.addresses[to], tls, []) as channel, pytest.raises(grpc.RpcError) as caught:
        next(raft_pb2_grpc.RaftStub(channel).Stream(iter([raft.Batch(hello=words)]), timeout=60))
    return caught.value


def test_everything_works_over_tls_even_after_the_leader_and_an_executor_have_died(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    cluster = new_cluster(masters=3, executors=2, tls=True)
    results = start_map(cluster.client(), "operator:neg", list(range(200)))
    assert sorted(results.results()) == [-i for i in reversed(range(200))]
    mark = tmp_path / "mark"
    job = start_command(cluster.client(), ["sh", "-c", f"echo x >> {mark}; test $(wc -l < {mark}) -gt 1 || sleep 60"])
    eventually(mark.exists)

    cluster.kill(cluster.wait_leader())
    cluster.wait_leader()
    running = next(one.name for one in cluster.client().admin.executors() if one.running)
    cluster.kill(running)  # its supervisor reports it over TLS, too, so that the leader does not wait for the lease

    assert job.wait(timeout=60).state == "succeeded"
    eventually(lambda: "reported to the leader: expired" in cluster.log(running))
    eventually(lambda: cluster.cli("raft", "status", check=True).stdout)


def test_clients_without_a_certificate_of_the_authority_are_refused(secure: Cluster, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))  # without what the masters have saved for their user
    certificates.create_authority(tmp_path, days=1)
    other = certificates.issue(tmp_path, named("ops"), [], days=1)

    plain = tiflow.Client(secure.master_addrs, _refused_s=0.5)
    foreign = tiflow.Client(secure.master_addrs, _refused_s=0.5, **other._asdict())

    with plain, pytest.raises(tiflow.errors.InvalidArgument, match="ca-path: is required"):
        plain.admin.executors()
    with foreign, pytest.raises(Unavailable, match=r"(?i)certificate"):
        foreign.admin.executors()


def test_a_master_with_a_certificate_for_another_host_is_refused(secure: Cluster):
    leader = secure.wait_leader()
    caller = next(name for name in secure.masters if name != leader)
    elsewhere = certificates.issue(secure.certificates, named("m9"), ["10.9.8.7", "host.example"], days=1)
    of_another = hello(secure, caller, Tls(*elsewhere), leader)

    assert of_another.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert "has no certificate for the host of" in of_another.details()
    assert secure.wait_leader() == leader
    eventually(lambda: "raft_peer_refused" in secure.log(leader))


def test_the_events_of_a_job_name_the_certificate_of_each_client(secure: Cluster):
    """This holds also if a follower forwards the call, or if a client claims another name."""
    leader = secure.wait_leader()
    follower = next(name for name in secure.masters if name != leader)
    assert leader_overview(secure.client()).format == FORMAT, "a new cluster has the newest format at once"
    ada, guest = (certificates.issue(secure.certificates, named(name), [], days=1) for name in ("ada", "guest"))
    forged = ((FORWARDED, follower), (USER, b"ada"), (ON_BEHALF, codec.encode((named("ada"), "::1"))))

    with tiflow.connect([secure.addresses[follower]], **ada._asdict()) as client:
        start_command(client, ["sleep", "600"], id="whose")
    with open_channel(secure.addresses[leader], Tls(*guest), []) as channel:
        channel.unary_unary(codec.path(CancelJob))(codec.encode(CancelJob(id="whose")), timeout=60, metadata=forged)

    history = {event.kind: event.by for event in secure.client().job("whose").history().events}
    assert (history["submitted"], history["canceling"]) == ("ada", "guest")


def test_only_clients_with_an_allowed_common_name_are_served(new_cluster: Callable[..., Cluster]):
    allowed = {"security": {"cert-allowed-cn": ["m1", "e1", "ops"]}}
    cluster = new_cluster(masters=1, executors=1, tls=True, master_config=allowed)
    guest = certificates.issue(cluster.certificates, named("guest"), [], days=1)

    assert start_command(cluster.client(), PRINT).wait().state == "succeeded"
    with tiflow.connect(cluster.master_addrs, **guest._asdict()) as client, pytest.raises(PermissionDenied) as caught:
        client.admin.executors()
    assert "guest" in str(caught.value)
    assert "cert-allowed-cn" in str(caught.value)


def test_certificates_are_renewed_without_a_restart(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=3, executors=1, tls=True)
    host, port = cluster.addresses["m1"].split(":")

    def shown() -> int:
        # the handshake ends without a client certificate, after the server has shown its own
        pem = ssl.get_server_certificate((host, int(port)), timeout=60)
        return x509.load_pem_x509_certificate(pem.encode()).serial_number

    before = shown()
    for name in (*cluster.masters, *cluster.executors):
        certificates.issue(cluster.certificates, named(name), ["127.0.0.1"], days=1)

    assert eventually(lambda: shown() != before)
    cluster.kill(cluster.wait_leader(), signal.SIGTERM)
    cluster.wait_leader()
    assert start_command(cluster.client(), PRINT).wait().state == "succeeded"


def test_http_uses_tls(secure: Cluster):
    context = ssl.create_default_context(cafile=secure.tls.ca_path)
    url = f"https://{secure.http_addresses['m1']}/healthz"
    with urllib.request.urlopen(url, context=context, timeout=60) as answer:
        assert answer.read() == b"ok\n"


def test_peers_and_clients_report_a_master_that_has_the_certificate_of_an_executor(secure: Cluster):
    """This must be the last test here, because the cluster is not repaired."""
    cluster = secure
    cluster.kill("m3")
    certificates.issue(cluster.certificates, Principal("executor", "m3"), ["127.0.0.1"], days=1)
    # a master checks its own certificate when it starts, and would exit
    cluster.patch("m3", "from tiflow.security.tls import Tls; Tls.check_process = lambda self, *_: self.own()[1]")
    cluster.restart("m3")
    m3 = cluster.addresses["m3"]
    reason = f"the certificate of {m3} is not a master certificate"

    for peer in ("m1", "m2"):  # of two masters, the one with the lower address opens the connection
        dialer, text = (peer, reason) if cluster.addresses[peer] < m3 else ("m3", "not allowed for executor m3")
        eventually(lambda: "raft_peer_refused" in cluster.log(dialer) and text in cluster.log(dialer), within_s=30)  # noqa: B023
    ask_all = partial(cluster.cli, "raft", "status", "--master-addrs", cluster.addresses["m1"], check=True)
    # for a moment, gRPC repeats that the connection was refused
    of_all = eventually(lambda: (done := ask_all()) and reason in done.stderr and done)
    of_one = cluster.cli("raft", "status", "--master-addrs", cluster.addresses["m3"])

    assert "unreachable" in of_all.stdout
    assert of_one.returncode == 7
    assert reason in of_one.stderr
    assert len(of_one.stderr.splitlines()) == 1
