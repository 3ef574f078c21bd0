"""The runbooks that rotate the CA and the key of the secrets, while jobs run on three masters."""

import json
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import grpc
import pytest

import tiflow
from tests.support.calls import start, start_command
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.exec.data.layout import public_dir
from tiflow.rpc.api import codec
from tiflow.rpc.api.access import GetCaller, RotateSecretKey
from tiflow.rpc.api.status import WatchEvents
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security import certificates
from tiflow.security.principal import Principal
from tiflow.security.tls import Tls, fingerprints, open_channel

pytestmark = pytest.mark.tier(2)

WAIT_S = 60 * SLOWDOWN
LARGE_BYTES = 100_000  #: such a result is read from its executor
SECRETS = {"PASSWORD": "default/db"}
#: no lease and no leadership may end only because the machine is busy
TIMINGS = {
    "keepalive-ttl": f"{5 * SLOWDOWN}s",
    "raft": {
        "election-timeout-min": f"{SLOWDOWN / 2}s",
        "election-timeout-max": f"{SLOWDOWN}s",
        "leader-fallback": f"{SLOWDOWN / 2}s",
    },
}


class Workload:
    """A long task that submits jobs with its own client, and a stream of jobs from a long-lived client."""

    def __init__(self, client: tiflow.Client, directory: Path) -> None:
        self._client = client
        self._starts, self._rounds = directory / "starts", directory / "rounds"
        self._stop = directory / "stop"
        self._rounds.touch()
        self._streamed = 0
        self._stopping = threading.Event()

    @contextmanager
    def running(self) -> Iterator["Workload"]:
        starts, rounds, stop = self._starts, self._rounds, self._stop

        def long_task() -> None:
            with starts.open("a") as file:
                file.write("started\n")
            with tiflow.connect(timeout=WAIT_S) as client:
                while not stop.exists():
                    assert start(client, bytes, LARGE_BYTES).result() == bytes(LARGE_BYTES)
                    tiflow.current().save((tiflow.current().checkpoint or 0) + 1)
                    with rounds.open("a") as file:
                        file.write(".")
                    time.sleep(0.3)

        with ThreadPoolExecutor(2) as threads:
            self._parts = [
                threads.submit(lambda: start(self._client, long_task).result()),
                threads.submit(self._stream),
            ]
            try:
                self.check_progress()
                yield self
                self.check_progress()
            except BaseException:
                self._client.close()  # otherwise the threads may wait forever
                raise
            finally:
                stop.touch()
                self._stopping.set()
        for part in self._parts:
            part.result()
        assert starts.read_text() == "started\n"
        for job in self._client.jobs(limit=1_000):
            assert job.state == "succeeded"
            assert [task.attempt for task in self._client.job(job.id).tasks()] == [1], job.id

    def check_progress(self) -> None:
        """Wait until both parts have begun and finished another job."""
        rounds, streamed = self._rounds.stat().st_size, self._streamed

        def has_progressed() -> bool:
            for part in self._parts:
                if part.done():
                    raise RuntimeError("the workload has ended") from part.exception()
            return self._rounds.stat().st_size > rounds + 1 and self._streamed > streamed + 1

        eventually(has_progressed, within_s=60)

    def _stream(self) -> None:
        while not self._stopping.wait(0.3):
            job = start_command(self._client, ["sh", "-c", 'test "$PASSWORD" = hunter2'], secrets=SECRETS)
            assert job.wait(timeout=WAIT_S).state == "succeeded"
            self._streamed += 1


def install(source: Path, target: Path, *names: str) -> None:
    for name in names:
        shutil.copy(source / name, target / name)


def refusal(cluster: Cluster, *args: str) -> str:
    done = cluster.cli(*args)
    assert done.returncode != 0, done.stdout
    return " ".join(done.stderr.split())


def call(channel: Any, path: str) -> grpc.StatusCode:
    request = b"" if path.endswith("/Identify") else codec.encode_request(GetCaller())
    try:
        channel.unary_unary(path)(request, timeout=WAIT_S)
    except grpc.RpcError as error:
        return error.code()
    return grpc.StatusCode.OK


def get_jobs(connection: HTTPSConnection) -> int:
    """Return the status of a request; 0 if the server hangs up."""
    try:
        connection.request("GET", "/api/v1/jobs")
        with connection.getresponse() as response:
            response.read()
            return response.status
    except OSError:
        return 0


def self_signing_cluster(directory: Path) -> Cluster:
    """Return masters that sign their own certificates. m1 has `ca-path`, and the others have the CA in `tls/`."""
    cluster = Cluster(executors=0, tls=True, data_dir=directory, master_config=TIMINGS)
    for name in cluster.masters:
        own = cluster.data_dir(name) / "tls"
        argv = cluster._processes[name].argv
        argv = argv[: argv.index("--ca-path")] + argv[argv.index("--config") :]
        if name == "m1":
            own = directory / "etc"
            argv += ["--ca-path", f"{own}/ca.pem", "--ca-key-path", f"{own}/ca-key.pem"]
        else:
            argv += ["--open-join"]
        cluster.data_dir(name).mkdir(0o700)
        own.mkdir(0o700)
        install(cluster.certificates, own, "ca.pem", "ca-key.pem")
        cluster._processes[name].argv = argv
    return cluster


def test_the_ca_is_rotated_while_jobs_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with self_signing_cluster(tmp_path) as cluster:
        old, new = shutil.copytree(cluster.certificates, tmp_path / "old"), tmp_path / "new"
        places = {"m1": tmp_path / "etc", "m2": tmp_path / "m2/tls", "m3": tmp_path / "m3/tls"}
        admin = cluster.client(timeout=WAIT_S)
        admin.secrets.put("default/db", "hunter2")
        for name in ("e1", "late"):
            (tmp_path / f"{name}.token").write_text(admin.tokens.create_for_executor(name))
            cluster.join_executor(name, tmp_path / f"{name}.token", "--slots", "4")
        cluster.wait_executors(2)
        cluster.kill("late", signal.SIGTERM)
        cluster.wait_executors(1)
        (tmp_path / "late.token").unlink()

        # Ada's long-lived client knows the CA only from the token in the file of her context
        token_file = tmp_path / "ada.token"
        token_file.write_text(old_token := admin.tokens.create("ada", role="submitter"))
        cluster.cli("config", "set-context", "ada", "--master-addrs", cluster.master_addrs, "--token-file",
                    str(token_file), check=True)  # fmt: skip
        begin = ("cert", "rotate", str(new), "--from", str(old))
        finish = ("cert", "rotate", str(new), "--finish")

        with tiflow.connect(context="ada", timeout=WAIT_S) as ada, Workload(ada, tmp_path).running() as workload:
            # step 1, with a crash of the leader while only one master has the new CA
            assert "master m1 lacks the new ca.pem" in refusal(cluster, *begin, "--timeout", "0")
            leader = cluster.wait_leader()
            install(new, places[leader], "ca.pem", "ca-key.pem")
            eventually(lambda: f"master {leader} " not in (why := refusal(cluster, *finish)) and " e1 " not in why)
            cluster.kill(leader)
            cluster.wait_leader(other_than=leader)
            workload.check_progress()
            cluster.restart(leader)
            for place in places.values():
                install(new, place, "ca.pem", "ca-key.pem")
            cluster.cli(*begin, check=True, timeout_s=60)
            workload.check_progress()

            # step 2: the clients
            why = refusal(cluster, *finish)
            assert "of ada names the old CA" in why
            assert "this command does not trust the new CA" in why
            certificates.issue(new, Principal("user", "ops", "admin"), [], days=1)
            install(new, cluster.certificates, "ca.pem", "ops.pem", "ops-key.pem")
            (tmp_path / "next.token").write_text(admin.tokens.create("ada", role="submitter"))
            (tmp_path / "next.token").replace(token_file)
            workload.check_progress()
            admin.tokens.revoke(old_token.split("_")[1])

            # a thief with the old key has open connections
            stolen = certificates.issue(old, Principal("master", "thief"), ["127.0.0.1"], days=1)
            (tmp_path / "both.pem").write_bytes((new / "ca.pem").read_bytes())
            thief = Tls(str(tmp_path / "both.pem"), stolen.cert_path, stolen.key_path)
            (executor,) = (one.address for one in admin.admin.executors() if one.state == "alive")
            targets = dict.fromkeys(cluster.addresses.values(), codec.path(GetCaller))
            targets[executor] = "/tiflow.internal.Executor/Identify"
            channels = {address: open_channel(address, thief, (), to_master=False) for address in targets}
            assert {call(channels[address], path) for address, path in targets.items()} == {grpc.StatusCode.OK}
            watch = channels[cluster.addresses["m2"]].unary_stream(codec.path(WatchEvents))
            events = watch(codec.encode_request(WatchEvents()), timeout=WAIT_S)
            next(events)
            connections = cluster.log("m2").count("raft_peer_connected")

            # step 3
            assert "master m2 still trusts the old CA" in refusal(cluster, *finish, "--timeout", "0")
            https = HTTPSConnection(cluster.http_addresses["m2"], context=thief.context(server_side=False))
            assert get_jobs(https) == 200
            for place in (*places.values(), cluster.certificates):
                install(new, place, "ca.pem")
            eventually(lambda: get_jobs(https) == 0)
            cluster.cli(*finish, check=True, timeout_s=60)

            with pytest.raises(grpc.RpcError, match="a CA was retired"):
                list(events)
            for address, path in targets.items():
                with channels[address] as kept, open_channel(address, thief, (), to_master=False) as fresh:
                    assert call(kept, path) == grpc.StatusCode.UNAUTHENTICATED
                    assert call(fresh, path) == grpc.StatusCode.UNAVAILABLE
            https.close()
            assert get_jobs(https) == 0
            eventually(lambda: cluster.log("m2").count("raft_peer_connected") >= connections + 2)
            (authority,) = fingerprints((new / "ca.pem").read_bytes())
            assert fingerprints(Path(public_dir(str(tmp_path / "e1")), "ca.pem").read_bytes()) == (authority,)
            assert cluster.admin_token("m3").endswith(authority)
            with pytest.raises(tiflow.errors.Unauthenticated, match="may have been rotated"):
                MasterChannel(list(cluster.addresses.values()), token=old_token).call(GetCaller())

            # each client needs new connections, whose handshakes no longer have the cross-certificate
            for name in cluster.masters:
                cluster.kill(name, signal.SIGTERM)
                cluster.restart(name)
                eventually(lambda: len(cluster.status()) == 3)
                workload.check_progress()

        # an executor that has missed the whole rotation says what it needs
        cluster.restart("late")
        eventually(lambda: "if the CA was rotated, save the output of `tiflow token create" in cluster.log("late"))
        (tmp_path / "late.token").write_text(admin.tokens.create_for_executor("late"))
        cluster.wait_executors(2, within_s=40)
        assert "lease_lost" not in cluster.log("e1")


def test_the_key_of_the_secrets_is_rotated_while_jobs_run(tmp_path: Path):
    def keys(name: str) -> set[str]:
        return {path.name for path in cluster.data_dir(name).glob("secret-keys/[0-9a-f]*")}

    with Cluster(executors=1, slots=4, master_config=TIMINGS) as cluster:
        client = cluster.client(timeout=WAIT_S)
        client.secrets.put("default/db", "hunter2")
        (old_key,) = eventually(lambda: keys("m1"))

        with Workload(client, tmp_path).running() as workload:
            leader = cluster.wait_leader()
            cluster.kill(leader)
            cluster.wait_leader(other_than=leader)
            why = refusal(cluster, "secret", "rotate-key", "--timeout", "0")
            assert f"master {cluster.addresses[leader]} does not answer" in why

            # a rotation that breaks off leaves an unused key
            with pytest.raises(
                tiflow.errors.FailedPrecondition, match=f"cannot be stored on {cluster.addresses[leader]}"
            ):
                client.services.masters.call(RotateSecretKey())
            workload.check_progress()
            cluster.restart(leader)

            new_key = json.loads(cluster.cli("secret", "rotate-key", "--json", check=True).stdout)["key"]
            assert new_key != old_key
            assert [keys(name) for name in cluster.masters] == [{new_key}] * 3

            # the next leader has only the new key, also after it has replayed its log
            cluster.restart(cluster.wait_leader())
            workload.check_progress()
            client.secrets.put("default/other", "value")
            assert [keys(name) for name in cluster.masters] == [{new_key}] * 3
