"""Certificates: errors contain the file and the problem."""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from tests.support.clocks import VirtualTime
from tests.support.principals import issue_without_role, named
from tiflow import Client
from tiflow.cli.main import main
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Unauthenticated, Unavailable
from tiflow.rpc.to_masters import TIMEOUT_S
from tiflow.security import certificates, guest
from tiflow.security.principal import AUTHORITY_DAYS, from_uri
from tiflow.security.tls import Tls, covers, open_channel


@pytest.fixture
def tls(tmp_path: Path) -> Tls:
    certificates.create_authority(tmp_path, days=1)
    return Tls(
        *certificates.issue(tmp_path, named("m0"), ["m0.example", "10.0.0.1", "::1", "*.cluster.local"], days=1)
    )


def wrong(tls: Tls, host: str | None = None) -> str:
    with pytest.raises(InvalidArgument) as caught:
        tls.check(host)
    return str(caught.value)


@pytest.mark.parametrize("host", [None, "m0.example", "M0.Example.", "10.0.0.1", "::1", "m1.cluster.local"])
def test_valid_certificates_are_accepted(tls: Tls, host: str | None):
    tls.check(host)
    assert Tls.given(tls.ca_path, tls.cert_path, tls.key_path) == tls


def test_renewed_files_are_used_while_another_thread_is_still_checking_them(
    tls: Tls, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    before, check = tls.stamp(), Tls._check
    certificates.issue(tmp_path, named("m0"), ["m0.example"], days=1)
    seen_meanwhile = []

    def check_with_an_interruption(*arguments):
        monkeypatch.undo()
        with ThreadPoolExecutor() as other_thread:
            seen_meanwhile.append(other_thread.submit(tls.stamp).result())
        check(*arguments)

    monkeypatch.setattr(Tls, "_check", check_with_an_interruption)

    assert [tls.stamp()] == seen_meanwhile != [before]


def test_no_path_means_no_tls():
    assert Tls.given("", "", "") is None


@pytest.mark.parametrize("host", ["m1.example", "10.0.0.2", "a.b.cluster.local", "cluster.local"])
def test_a_certificate_for_other_hosts_is_refused(tls: Tls, host: str):
    assert f"not for {host}, which is the address of this process" in wrong(tls, host)
    assert "m0.example, 10.0.0.1, ::1, *.cluster.local" in wrong(tls, host)


def test_an_error_contains_the_invalid_file_and_the_problem(tls: Tls, tmp_path: Path):
    other = Tls(*certificates.issue(tmp_path, named("m1"), [], days=1))
    garbage = tmp_path / "garbage"
    garbage.write_bytes(b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n\xff")

    assert "key-path" in wrong(Tls(tls.ca_path, tls.cert_path, other.key_path))
    assert "does not match cert-path" in wrong(Tls(tls.ca_path, tls.cert_path, other.key_path))
    for key, broken in (
        ("ca-path", Tls(str(garbage), tls.cert_path, tls.key_path)),
        ("cert-path", Tls(tls.ca_path, str(garbage), tls.key_path)),
        ("key-path", Tls(tls.ca_path, tls.cert_path, str(garbage))),
    ):
        assert f"{key} = {garbage}: must be a PEM" in wrong(broken)
    assert f"key-path = {tmp_path}: cannot be read" in wrong(Tls(tls.ca_path, tls.cert_path, str(tmp_path)))
    with pytest.raises(InvalidArgument, match="key-path is empty"):
        Tls.given(tls.ca_path, tls.cert_path, "")


def test_a_certificate_of_another_authority_is_refused(tls: Tls, tmp_path: Path):
    certificates.create_authority(tmp_path / "other", days=1)
    foreign = certificates.issue(tmp_path / "other", named("m0"), [], days=1)

    assert "was not signed by the CA" in wrong(Tls(tls.ca_path, foreign.cert_path, foreign.key_path))


def test_an_expired_certificate_is_refused(tmp_path: Path):
    certificates.create_authority(tmp_path, days=1)
    paths = certificates.issue(tmp_path, named("m0"), [], days=-1)

    assert "is valid from" in wrong(Tls(*paths))


@pytest.fixture
def serve() -> Iterator[Callable[[Tls], str]]:
    """A function that starts a server without methods and returns its address."""
    with ExitStack() as stack:

        def start(tls: Tls) -> str:
            server = grpc.server(stack.enter_context(ThreadPoolExecutor(1)))
            port = server.add_secure_port("127.0.0.1:0", tls.server_credentials())
            server.start()
            stack.callback(lambda: server.stop(0).wait())
            return f"127.0.0.1:{port}"

        yield start


def test_a_client_fails_early_if_the_certificates_of_all_masters_are_invalid(
    tls: Tls, tmp_path: Path, serve: Callable[[Tls], str], monkeypatch: pytest.MonkeyPatch
):
    ours = certificates.issue(tmp_path, named("ops"), [], days=1)
    certificates.create_authority(tmp_path / "other", days=1)
    foreign = certificates.issue(tmp_path / "other", named("m0"), ["127.0.0.1"], days=1)
    executor = certificates.issue(tmp_path, named("e0"), ["127.0.0.1"], days=1)
    elsewhere, strange = serve(Tls(*executor)), serve(Tls(*foreign))

    clock = VirtualTime()
    monkeypatch.setattr("tiflow.rpc.to_masters.time", clock)
    with Client(f"{elsewhere},{strange}", **ours._asdict()) as client, pytest.raises(Unavailable) as caught:
        client.jobs()

    assert clock.slept_s < TIMEOUT_S / 2, "further attempts are useless"
    message = str(caught.value)
    assert f"the certificate of {elsewhere} is not a master certificate" in message, "although it has the right host"
    assert f"the certificate of {strange} was rejected with ca-path = {tls.ca_path}" in message
    assert "\n" not in message


@pytest.mark.parametrize("offset", [timedelta(hours=1), timedelta(days=365), timedelta(days=-50 * 365)])
def test_what_a_master_signs_with_a_wrong_clock_is_valid_later(
    tmp_path: Path, serve: Callable[[Tls], str], monkeypatch: pytest.MonkeyPatch, offset: timedelta
):
    monkeypatch.setattr(certificates, "datetime", SimpleNamespace(now=lambda _: datetime.now(UTC) + offset))
    certificates.create_authority(tmp_path, AUTHORITY_DAYS)
    tls = Tls(*certificates.issue(tmp_path, named("m0"), ["127.0.0.1"], AUTHORITY_DAYS))

    tls.check()
    with open_channel(serve(tls), tls, []) as channel, pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary("/any/method")(b"", timeout=30)
    assert caught.value.code().name == "UNIMPLEMENTED"


def test_the_ca_of_the_command_lasts_as_long_as_the_own_ca_of_a_master(tmp_path: Path):
    assert main(["cert", "ca", str(tmp_path)]) == 0

    left = certificates.Authority.in_directory(tmp_path).certificate.not_valid_after_utc - datetime.now(UTC)
    assert round(left / timedelta(days=1)) == AUTHORITY_DAYS


def test_other_failures_are_not_explained_by_certificates(tls: Tls, serve: Callable[[Tls], str]):
    address = serve(tls)

    assert not tls.explain(address, "failed to connect to all addresses; … Connection refused (111)")
    assert tls.explain("127.0.0.1:1", "Ssl handshake\nfailed") == "Ssl handshake failed", "no server to check"


def test_a_renewed_certificate_for_another_host_is_ignored(tls: Tls, tmp_path: Path):
    server = grpc.server(ThreadPoolExecutor(1))
    ours = Tls(*certificates.issue(tmp_path, named("e0"), ["127.0.0.1"], days=1))
    ours.check_process("executor", "127.0.0.1")
    port = server.add_secure_port("127.0.0.1:0", ours.server_credentials())
    server.start()
    try:
        assert tls._names_at(f"127.0.0.1:{port}") == ["127.0.0.1"]
        certificates.issue(tmp_path, named("e0"), ["elsewhere.example"], days=1)
        assert tls._names_at(f"127.0.0.1:{port}") == ["127.0.0.1"]
        certificates.issue(tmp_path, named("e0"), ["127.0.0.1", "new.example"], days=1)
        assert tls._names_at(f"127.0.0.1:{port}") == ["127.0.0.1", "new.example"]
    finally:
        server.stop(0).wait()


@pytest.mark.parametrize("damage", ["empty key", "empty certificate", "empty CA", "no key", "other key", "renamed"])
def test_all_connections_use_the_last_valid_files(tls: Tls, tmp_path: Path, serve: Callable[[Tls], str], damage: str):
    ours = Tls(*certificates.issue(tmp_path, named("e0"), ["127.0.0.1"], days=1))
    ca, certificate, key = map(Path, (ours.ca_path, ours.cert_path, ours.key_path))
    first, authority = ours.check_process("executor", "127.0.0.1"), ca.read_bytes()
    address, stamp = serve(ours), ours.stamp()
    other = certificates.issue(tmp_path, named("e1"), ["127.0.0.1"], days=1)
    contents = {
        "empty key": {key: b""},
        "empty certificate": {certificate: b""},
        "empty CA": {ca: b""},
        "other key": {key: Path(other.key_path).read_bytes()},
        "renamed": {key: Path(other.key_path).read_bytes(), certificate: Path(other.cert_path).read_bytes()},
    }
    if damage == "no key":
        key.unlink()
    for path, content in contents.get(damage, {}).items():
        path.write_bytes(content)

    assert (ours.stamp(), ours.own()[1]) == (stamp, first)
    ours.context(server_side=True)
    options = [("grpc.ssl_target_name_override", "127.0.0.1")]
    with open_channel(address, ours, options, to_master=False) as channel, pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary("/any/method")(b"", timeout=30)
    assert caught.value.code().name == "UNIMPLEMENTED"

    ca.write_bytes(authority)
    certificates.issue(tmp_path, named("e0"), ["127.0.0.1"], days=1)
    assert ours.stamp() != stamp
    assert ours.own()[1].proof_id != first.proof_id


@pytest.mark.parametrize(
    ("ca_days", "days", "age_days", "is_soon"),
    [(99, 15, 350, False), (99, 13, 352, True), (13, 99, 352, True), (99, 1, 0, False), (99, 1, 4, True)],
)
def test_an_overdue_renewal_is_noticed(tmp_path: Path, ca_days: int, days: int, age_days: int, is_soon: bool):
    certificates.create_authority(tmp_path, ca_days)
    tls = Tls(*certificates.issue(tmp_path, named("e0"), ["127.0.0.1"], days))
    os.utime(tls.cert_path, (0, time.time() - age_days * 86_400))

    assert tls.expires_soon() == is_soon


def test_an_empty_key_never_reaches_grpc(tls: Tls):
    Path(tls.key_path).write_bytes(b"")
    with pytest.raises(InvalidArgument, match="must be a PEM key"):
        tls.channel_credentials()


def test_a_certificate_authority_is_never_replaced_and_only_created_explicitly(tmp_path: Path):
    with pytest.raises(FailedPrecondition, match="tiflow cert ca"):
        certificates.issue(tmp_path, named("m0"), [], days=1)
    certificates.create_authority(tmp_path, days=1)
    with pytest.raises(AlreadyExists, match=r"ca\.pem"):
        certificates.create_authority(tmp_path, days=1)
    assert (tmp_path / "ca-key.pem").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("name", "hosts"),
    [
        ("ca", []),
        ("../m0", []),
        ("", []),
        ("m0", ["h:1"]),
        ("m0", ["a b"]),
        ("m0", ["h"] * 65),
        ("ca-key", []),
        ("e0", ["*.tiflow.invalid"]),
        ("Master.Tiflow.invalid", ["::1"]),
    ],
)
def test_invalid_names_and_hosts_are_refused(tmp_path: Path, name: str, hosts: list[str]):
    certificates.create_authority(tmp_path, days=1)
    with pytest.raises(InvalidArgument):
        certificates.issue(tmp_path, named(name), hosts, days=1)


def test_the_public_key_of_guests_signs_nothing(tls: Tls, tmp_path: Path, serve: Callable[[Tls], str]):
    """Both defenses are tested: BoringSSL would accept the signature if the key usage did not forbid it."""
    (tmp_path / "guest.pem").write_bytes(guest.CERTIFICATE)
    (tmp_path / "guest-key.pem").write_bytes(guest.key())
    genuine = certificates.issue(tmp_path, named("e0"), [], days=1)
    address = serve(tls)

    def code(credentials: Tls) -> str:
        with open_channel(address, credentials, []) as channel, pytest.raises(grpc.RpcError) as caught:
            channel.unary_unary("/any/method")(b"", timeout=30)
        return caught.value.code().name

    assert code(Tls(tls.ca_path)) == code(Tls(*genuine)) == "UNIMPLEMENTED"
    for signer in ("guest", "e0"):
        authority = certificates.Authority(tmp_path / f"{signer}.pem", tmp_path / f"{signer}-key.pem")
        forged = authority.issue(tmp_path, "forged", named("m9"), [], days=1)
        assert code(Tls(tls.ca_path, forged.cert_path, forged.key_path)) == "UNAVAILABLE"
        with pytest.raises(Unauthenticated, match="has not signed"):
            tls.identify(Path(forged.cert_path).read_bytes() + authority.path.read_bytes())


@pytest.mark.parametrize(
    "path",
    [
        "user/a",
        "user/a?role=root",
        "user/a?role=viewer&projects=b",
        "user/a?role=viewer&project=",
        "executor/a?role=admin",
        "unverified/a",
        "master/",
        "master/a/b",
    ],
)
def test_a_wrong_uri_grants_nothing(path: str):
    assert from_uri(f"tiflow://default/{path}") is None


def test_a_process_does_not_start_with_a_certificate_that_has_no_role(tmp_path: Path):
    certificates.create_authority(tmp_path, days=1)
    roleless = issue_without_role(tmp_path, ["127.0.0.1"])

    with pytest.raises(InvalidArgument, match=r"roleless\.pem: has no role.*--role or --kind"):
        Tls.given(roleless.ca_path, roleless.cert_path, roleless.key_path)
    with pytest.raises(InvalidArgument, match="has no role"):
        roleless.check_process("master", "127.0.0.1")


def test_a_star_matches_exactly_one_label():
    assert covers("*.a.b", "x.a.b")
    assert not any(covers("*.a.b", host) for host in ("a.b", ".a.b", "x.y.a.b", "xa.b", "10.0.0.1"))


def test_a_star_below_a_top_level_domain_is_refused():
    """gRPC rejects it, too, so that no client could connect."""
    assert not covers("*.b", "x.b")
