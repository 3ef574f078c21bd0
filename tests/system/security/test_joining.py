"""Executors join with a token, and get nothing but their own name."""

import shutil
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
from cryptography.x509 import load_pem_x509_certificate

import tiflow
from tests.support.calls import start, start_command
from tests.support.cluster import Cluster, eventually
from tests.support.ports import free_port
from tests.support.principals import named
from tiflow.rpc.api.access import GetCaller, IssueCertificate
from tiflow.rpc.api.request import Request
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security import certificates
from tiflow.security.certificates import public_key_of
from tiflow.security.principal import EXECUTOR, Principal
from tiflow.security.tls import Tls
from tiflow.security.tokens import new_token


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("joining")
    (directory / "fleet").write_text(new_token())
    security = {
        "ca-key-path": f"{directory}/certificates/ca-key.pem",
        "executor-cert-ttl": "48s",
        "tokens": [{"name": "fleet-*", "role": "join", "file": f"{directory}/fleet"}],
    }
    with Cluster(executors=0, tls=True, data_dir=directory, master_config={"security": security}) as cluster:
        yield cluster


def test_an_executor_joins_once_renews_its_certificate_and_can_be_revoked(cluster: Cluster):
    admin, file, own = cluster.client(), cluster.directory / "e7.token", cluster.data_dir("e7") / "tls"
    file.write_text(cluster.cli("token", "create", "e7", "--role", "executor", check=True).stdout)
    cluster.join_executor("e7", file)
    cluster.wait_executors(1)
    first = (own / "executor.pem").read_bytes()
    assert [one.name for one in admin.admin.executors()] == ["e7"]
    assert not (own / "executor-key.pem").stat().st_mode & 0o077
    assert "already used" in try_to_join(cluster, file)

    eventually(lambda: (own / "executor.pem").read_bytes() != first)
    file.rename(used := file.with_suffix(".used"))
    cluster.restart("e7")
    assert start(admin, bytes, 1_000).result() == bytes(1_000)

    job = start_command(admin, ["sleep", "600"])
    eventually(lambda: job.info().running)
    used.rename(file)
    admin.admin.revoke_certificates("e7")
    eventually(lambda: "cannot join with this token" in cluster.log("e7"))
    eventually(lambda: {one.state for one in admin.admin.executors()} == {"gone"})
    file.write_text(admin.tokens.create_for_executor("e7"))
    eventually(lambda: admin.job(job.id).tasks()[0].state == "running", within_s=40)
    job.cancel()


def test_a_token_works_only_for_its_name_and_its_cluster(cluster: Cluster, tmp_path: Path):
    token, file = cluster.client().tokens.create_for_executor("e8"), tmp_path / "token"
    file.write_text(token)
    assert "the token is for e8" in try_to_join(cluster, file, "--name", "e7")
    file.write_text(token[:-64] + "0" * 64)
    assert "does not have the CA" in try_to_join(cluster, file)


def test_a_token_of_the_settings_is_reusable_except_for_revoked_names(cluster: Cluster, tmp_path: Path):
    key, token = public_key_of(tmp_path / "key.pem"), (cluster.directory / "fleet").read_text()
    addresses = list(cluster.addresses.values())
    with MasterChannel(addresses, tls=Tls(cluster.tls.ca_path), token=token) as masters:
        for name in ("fleet-1", "fleet-2"):
            (tmp_path / "cert.pem").write_bytes(masters.call(IssueCertificate(name, "node", key))[1])
        cluster.client().admin.revoke_certificates("fleet-1")
        for name, host in (("fleet-1", "node"), ("m1", "node"), ("fleet-3", "master.tiflow.invalid"), ("", "a")):
            with pytest.raises((tiflow.errors.PermissionDenied, tiflow.errors.InvalidArgument)):
                masters.call(IssueCertificate(name, host, key))
    tls = Tls(cluster.tls.ca_path, f"{tmp_path}/cert.pem", f"{tmp_path}/key.pem")
    with (
        MasterChannel(addresses, tls=tls) as masters,
        pytest.raises(tiflow.errors.PermissionDenied, match="for fleet-2"),
    ):
        masters.call(IssueCertificate("fleet-3", "node", key))


def test_a_token_in_the_environment_comes_before_a_certificate_there(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
):
    token, tls = cluster.client().tokens.create("ada", "viewer"), cluster.tls
    paths = {"ca_path": tls.ca_path, "cert_path": tls.cert_path, "key_path": tls.key_path}
    monkeypatch.setenv("TIFLOW_TOKEN", token)
    with tiflow.connect(cluster.master_addrs, **paths) as client:
        assert client.admin.whoami().name == "ops"
    for key, path in paths.items():
        monkeypatch.setenv(f"TIFLOW_{key.upper()}", path)
    with tiflow.connect(cluster.master_addrs) as client:
        assert client.admin.whoami().name == "ada"


def test_a_renewal_never_expires_earlier(cluster: Cluster):
    """To a master whose clock is behind, the current certificate looks like this one."""
    tls = Tls(*certificates.issue(cluster.certificates, named("e5"), ["h"], days=9))
    before_ms = tls.own()[1].expires_at_ms
    with MasterChannel(list(cluster.addresses.values()), tls=tls) as masters:
        _, renewed = masters.call(IssueCertificate("", "h", public_key_of(Path(tls.key_path))))
    assert certificates.principal_of(load_pem_x509_certificate(renewed))[1].expires_at_ms >= before_ms


def test_no_renewal_overtakes_a_revocation(cluster: Cluster, tmp_path: Path):
    admin, addresses, key = cluster.client(), list(cluster.addresses.values()), public_key_of(tmp_path / "key.pem")
    tls, request = (
        Tls(cluster.tls.ca_path, f"{tmp_path}/cert.pem", f"{tmp_path}/key.pem"),
        IssueCertificate("", "h", key),
    )

    def renew_until_revoked(masters: MasterChannel) -> None:
        with suppress(tiflow.errors.Unauthenticated):
            while True:
                issued.append(masters.call(request)[1])

    for _ in range(4):
        with MasterChannel(
            addresses, tls=Tls(tls.ca_path), token=admin.tokens.create_for_executor("racer")
        ) as masters:
            Path(tls.cert_path).write_bytes(masters.call(request)[1])
        issued: list[bytes] = []
        with MasterChannel(addresses, tls=tls) as masters, ThreadPoolExecutor() as threads:
            threads.map(renew_until_revoked, [masters] * 6)
            eventually(partial(len, issued))
            admin.admin.revoke_certificates("racer")
        for certificate in issued[-6:]:
            Path(tls.cert_path).write_bytes(certificate)
            with MasterChannel(addresses, tls=tls) as masters, pytest.raises(tiflow.errors.Unauthenticated):
                masters.call(request)


def test_an_expired_certificate_is_good_only_for_the_return_of_its_executor(tmp_path: Path):
    security = {"ca-key-path": f"{tmp_path}/certificates/ca-key.pem", "executor-cert-ttl": "8s"}
    config = {"security": security}
    with Cluster(masters=1, executors=0, tls=True, data_dir=tmp_path, master_config=config) as cluster:
        admin, (master,) = cluster.client(), cluster.addresses
        names = "running", "restarted", "stopped", "revoked"
        for name in names:
            (token := tmp_path / f"{name}.token").write_text(admin.tokens.create_for_executor(name))
            cluster.join_executor(name, token)
        cluster.wait_executors(len(names))
        for name in names:
            (tmp_path / f"{name}.token").unlink()

        def paths(name: str) -> tuple[Path, Path]:
            return cluster.data_dir(name) / "tls/executor.pem", cluster.data_dir(name) / "tls/executor-key.pem"

        def has_expired(name: str) -> bool:
            return load_pem_x509_certificate(paths(name)[0].read_bytes()).not_valid_after_utc < datetime.now(UTC)

        def call(proof: bytes, request: Request[object]) -> None:
            addresses = list(cluster.addresses.values())
            with MasterChannel(addresses, tls=Tls(cluster.tls.ca_path), anonymous=True, renewal=proof) as masters:
                masters.call(request)

        cluster.kill("stopped", signal.SIGTERM)
        long_after_s = time.time() + 8
        admin.admin.revoke_certificates("revoked")
        cluster.kill(master)
        cluster.kill("restarted")
        eventually(lambda: all(map(has_expired, names)) and time.time() > long_after_s)
        cluster.restart("restarted")
        cluster.restart(master)

        eventually(lambda: not has_expired("running") and not has_expired("restarted"))
        eventually(lambda: {one.name for one in admin.admin.executors() if one.state == "alive"} == set(names[:2]))
        assert start(admin, bytes, 1_000).result() == bytes(1_000)

        # an earlier executor with the name of a living one, but with another key
        earlier = certificates.issue(cluster.certificates, Principal(EXECUTOR, "running"), ["h"], days=-1)
        request = IssueCertificate("", "h", public_key_of(tmp_path / "key.pem"))
        for files, reason in (
            (paths("stopped"), "only for the same key"),
            (paths("revoked"), "was revoked"),
            (map(Path, earlier[1:]), "another executor has had that name"),
            ((paths("running")[0], paths("stopped")[1]), "not signed with the key"),
        ):
            with pytest.raises(tiflow.errors.Unauthenticated, match=reason):
                call(certificates.prove_renewal(*files), request)
        with pytest.raises(tiflow.errors.Unauthenticated):
            call(certificates.prove_renewal(*paths("running")), GetCaller())

        cluster.restart("stopped")
        eventually(lambda: {one.name for one in admin.admin.executors() if one.state == "alive"} == set(names[:3]))


def try_to_join(cluster: Cluster, token_file: Path, *options: str) -> str:
    shutil.rmtree(cluster.directory / "other", ignore_errors=True)
    own = ["--addr", f"127.0.0.1:{free_port()}", "--data-dir", "other", "--token-file", str(token_file)]
    done = cluster.cli("executor", "--join", cluster.master_addrs, *own, *options, input="")
    assert done.returncode in (9, 10), done.stderr
    return done.stderr
