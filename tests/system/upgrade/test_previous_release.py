"""Tests of this release together with the previous one, whose commit is in the file `previous`.

Each release updates this file. A change that breaks these tests would break clusters during an upgrade. New fields
need a format (`Since`), and the effect of existing commands must not change.
"""

import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from signal import SIGTERM
from threading import Event

import pytest

import tiflow
from tests.support import cluster as harness
from tests.support.cluster import Cluster, eventually
from tests.support.principals import named
from tests.system.storage.test_storage import ARCHIVE_AT_ONCE, LARGE, add_job
from tests.system.upgrade.releases import lead, patch, previous
from tests.unit.golden.test_sched_log import Recorder
from tiflow.meta import schema
from tiflow.meta.tables import open_engine
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import SessionsStub
from tiflow.sched.state.commands import FORMAT
from tiflow.security import certificates
from tiflow.security.principal import UNVERIFIED, Principal
from tiflow.security.tls import Tls, open_channel

OFTEN = "import tiflow.master.leader.term as leader; leader.MARK_EVERY_S = 0.5"
HOUR_MS = 3_600_000
LATER = "from tiflow.base.clock import SystemClock as C; now = C.now_ms; C.now_ms = lambda self: now(self) + {ms}"
APPLY = """
import sys
from tiflow.sched.state.commands import FORMAT
from tiflow.sched.apply.machine import Machine
machine, data = Machine(), sys.stdin.buffer.read()
while data:
    stop = 4 + int.from_bytes(data[:4], "big")
    machine.apply(data[4:stop])
    data = data[stop:]
print(FORMAT, machine.state.revision, machine.state.digest)
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return previous(tmp_path_factory.mktemp("releases") / "previous")


def applied(tree: Path, log: bytes) -> list[int]:
    """Apply a log with the tiflow in a directory. Returns its format, and revision and digest of its state."""
    program = f"{patch(tree)}\n{APPLY}"
    done = subprocess.run([sys.executable, "-c", program], input=log, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return [int(word) for word in done.stdout.split()]


def test_both_releases_apply_a_log_in_the_same_way(old: Path):
    format, *_ = applied(old, b"")
    recorder = Recorder(format)
    recorder.run()

    log = b"".join(len(entry).to_bytes(4, "big") + entry for entry in recorder.log)

    state = recorder.machine.state
    assert applied(old, log) == [format, state.revision, state.digest]


def test_a_rolling_upgrade_and_downgrade_under_load(new_cluster: Callable[..., Cluster], old: Path):
    format, *_ = applied(old, b"")
    older, newer = f"{patch(old)}\n{OFTEN}", OFTEN
    cluster = new_cluster(masters=3, executors=2, patches=dict.fromkeys(("m1", "m2", "m3"), older))
    stop = Event()
    with ThreadPoolExecutor() as pool:
        submitted = pool.submit(load, cluster.client(), stop)
        try:
            for release in (newer, older):
                for name in cluster.masters:
                    restart(cluster, name, release)
                    lead(cluster, name)
                    known = newest_mark(cluster)
                    eventually(lambda known=known: newest_mark(cluster) > known, within_s=30)
                    assert cluster.client().cluster_status().format == format
                cluster.client().raft_snapshot()  # the other release has to read it
        finally:
            stop.set()
    client = cluster.client()
    states = {client.wait(id, timeout_s=60).state for id in submitted.result()}
    assert states == {"Finished"}
    assert not cluster.crashed()
    if format < FORMAT:
        upgrade_and_finalize(cluster, older)


def upgrade_and_finalize(cluster: Cluster, older: str) -> None:
    client, last = cluster.client(), cluster.addresses["m3"]
    for name in ("m1", "m2"):
        restart(cluster, name, "")
    for leader in ("m3", "m1"):
        lead(cluster, leader)
        eventually(lambda: f"finalized: master {last} runs an older release;" in finalize(client))
    cluster.kill("m3", SIGTERM)
    eventually(lambda: f"finalized: master {last} is unreachable;" in finalize(client))
    cluster.patch("m3", "")
    cluster.restart("m3")
    eventually(lambda: "finalize-upgrade`, or wait 23h59m" in cluster.cli("cluster", "status").stdout, within_s=30)

    eventually(lambda: f"uses format {FORMAT}" in cluster.cli("cluster", "finalize-upgrade").stdout)

    assert (client.cluster_status().upgrade, client.finalize_upgrade()) == (None, FORMAT)
    restart(cluster, "m3", older)
    assert cluster.wait_exit("m3") == 5
    assert re.search("upgrade it|needs a newer tiflow", cluster.log("m3").splitlines()[-1])


def test_a_downgrade_resets_the_time_until_finalization_but_a_restart_does_not(
    new_cluster: Callable[..., Cluster], old: Path
):
    """With a single master, no process of the new release sees the downgrade."""
    if applied(old, b"")[0] == FORMAT:
        pytest.skip("not applicable: the previous release has the same format")
    cluster = new_cluster(masters=1, executors=0, patches={"m1": patch(old)})

    def hours_left(at_hour: int) -> int:
        restart(cluster, "m1", LATER.format(ms=at_hour * HOUR_MS))
        cluster.wait_leader()
        upgrade = cluster.client().cluster_status().upgrade
        return round(upgrade.finalize_in_ms / HOUR_MS) if upgrade else 0

    eventually(lambda: cluster.client().cluster_status().revision)
    assert [hours_left(0), hours_left(10), hours_left(20)] == [24, 14, 4]
    restart(cluster, "m1", patch(old))
    cluster.wait_leader()
    assert [hours_left(30), hours_left(54)] == [24, 0]
    eventually(lambda: cluster.client().cluster_status().format == FORMAT)


def test_history_and_checkpoints_of_the_previous_release_are_kept(new_cluster: Callable[..., Cluster], old: Path):
    cluster = new_cluster(masters=1, executors=0, master_config=ARCHIVE_AT_ONCE, patches={"m1": patch(old)})
    client = cluster.client()
    for id in ("active", "archived"):
        add_job(client, id)
    client.cancel("archived")
    eventually(lambda: client.cluster_status().pruned == 1)

    restart(cluster, "m1", "")
    client.finalize_upgrade()
    eventually(lambda: client.cluster_status().metadata.place == "masters")

    assert (client.get("archived").state, len(list(client.events("archived")))) == ("Canceled", 73)
    assert [client.checkpoints("active").get(key) for key in ("small", "large", "no")] == [b"active", LARGE, None]
    client.cancel("active")
    eventually(lambda: client.cluster_status().archived == 2)
    assert client.retry("archived").state == "Created"
    assert client.cluster_status().jobs == {"Canceled": 1, "Created": 1}
    assert [client.checkpoints("archived").get(key) for key in ("small", "large")] == [b"archived", LARGE]


@pytest.mark.parametrize("tls", [False, True])
def test_old_callers_are_accepted_until_auth_is_required(
    new_cluster: Callable[..., Cluster], old: Path, monkeypatch: pytest.MonkeyPatch, tls: bool
):
    if (old / "tiflow" / "security").exists():
        pytest.skip("not applicable: the previous release has roles")
    with monkeypatch.context() as context:
        context.setattr(harness, "Principal", lambda kind, name, *_: Principal(UNVERIFIED, name))
        cluster = new_cluster(masters=1, executors=1, tls=tls, patches=dict.fromkeys(("m1", "e1"), patch(old)))
    old_client = cluster.client()
    old_client._masters._token = None

    def upgrade(name: str, *, renews: bool) -> None:
        if tls and renews:
            certificates.issue(cluster.certificates, named(name), ["127.0.0.1"], days=1)
        restart(cluster, name, "")
        job = old_client.run_command(["echo", "hello"])
        assert job.wait().state == "Finished"
        assert [chunk.data for chunk in job.logs()] == [b"hello\n"]

    upgrade("m1", renews=False)
    old_client.finalize_upgrade()
    with pytest.raises(tiflow.FailedPrecondition, match=r"m1 \(old certificate\), " * tls + "executor e1"):
        old_client.require_auth()
    for name in ("m1", "e1") if tls else ("e1",):
        upgrade(name, renews=True)

    paths = {f"TIFLOW_{key.upper()}": getattr(cluster.tls, key) for key in ("cert_path", "key_path") if tls}

    def kind_of_task(client: tiflow.Client) -> str:
        whoami = [sys.executable, "-c", "import tiflow; print(tiflow.Client().whoami().kind, end='')"]
        return next(client.run_command(whoami, env=paths, result="stdout").results()).value

    assert kind_of_task(old_client) == UNVERIFIED, "it may do what it could before"
    old_client.require_auth()

    with pytest.raises(tiflow.Unauthenticated):
        old_client.list()
    eventually((cluster.data_dir("m1") / "auth-required").exists)
    with tiflow.Client(
        cluster.master_addrs, token=cluster.admin_token(), ca_path=cluster.tls.ca_path if tls else ""
    ) as client:
        assert kind_of_task(client) == "task", "its token comes before its old certificate"


def test_an_executor_takes_the_name_in_its_new_certificate(
    new_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
):
    with monkeypatch.context() as context:
        context.setattr(harness, "Principal", lambda kind, name, *_: Principal(UNVERIFIED, name))
        security = {"security": {"accept-old-callers": True}}
        cluster = new_cluster(masters=1, executors=1, tls=True, master_config=security)
    client = cluster.client()
    (before,), session = client.executors(), cluster.log("e1").count("session_opened")
    certificates.issue(cluster.certificates, named("m1"), ["127.0.0.1"], days=1)
    authority = certificates.Authority(cluster.certificates / "ca.pem", cluster.certificates / "ca-key.pem")
    renewed = Tls(*authority.issue(cluster.certificates, "e1", named("e7"), ["127.0.0.1"], days=1))

    restart(cluster, "m1", "")
    eventually(lambda: cluster.log("e1").count("session_opened") > session)
    assert [(one.name, one.state) for one in client.executors()] == [("e1", "alive")]

    def answer(name: str, incarnation: int) -> str:
        own = {"uid": before.uid, "address": before.address, "cluster_id": client.cluster_status().cluster_id}
        hello = pb.Hello(name=name, boot_id="b", slots=1, incarnation=incarnation, gone=bool(incarnation), **own)
        with open_channel(cluster.addresses["m1"], renewed, []) as channel:
            first = next(SessionsStub(channel).Session(iter([pb.ExecutorMessage(hello=hello)]), timeout=60))
        return first.refused.reason or first.WhichOneof("body")

    cluster.kill("e1", SIGTERM)
    assert answer("e1", before.incarnation) == "expired", "its journal has the former name"
    assert "tiflow cert issue DIR e1 --kind executor" in answer("e1", 0)
    assert answer("e7", 0) == "welcome"
    assert [(one.name, one.uid) for one in client.executors()] == [("e7", before.uid)]


def test_the_previous_release_accepts_the_schema_of_the_database(old: Path, tmp_path: Path):
    """Masters migrate at once, which must not prevent a downgrade; see `schema.COMPATIBLE`."""
    url = f"sqlite:///{tmp_path}/metadata.db"
    schema.ensure(open_engine(url))
    program = f"{patch(old)}\nfrom tiflow.meta import schema; schema.ensure(schema.open_engine({url!r}))"
    subprocess.run([sys.executable, "-c", program], check=True)


def restart(cluster: Cluster, name: str, release: str) -> None:
    cluster.patch(name, release)
    cluster.kill(name, SIGTERM)
    cluster.restart(name)


def finalize(client: tiflow.Client) -> str:
    """Return the error of a finalization that must fail; "" if an older leader has not seen a newer master yet."""
    try:
        if client.finalize_upgrade() == FORMAT:
            pytest.fail("the upgrade was finalized")
    except tiflow.FailedPrecondition as error:
        return str(error)
    return ""


def load(client: tiflow.Client, stop: Event) -> Iterator[str]:
    """Submit jobs until `stop` is set. Returns their ids."""
    ids = []
    while not stop.is_set():
        ids.append(client.run_command(["true"], count=20).id)
        client.wait(ids[-1], timeout_s=60)
    return iter(ids)


def newest_mark(cluster: Cluster) -> int:
    """Return the newest revision for which all masters have reported a digest, or 0. The digests must be equal."""
    masters = cluster.client().raft_status()
    assert not any(master.differs for master in masters), masters
    newest = max(set.intersection(*(set(dict(master.marks)) for master in masters)), default=0)
    assert not newest or len({dict(master.marks)[newest] for master in masters}) == 1, masters
    return newest
