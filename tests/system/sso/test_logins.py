"""Single sign-on and the operator's own certificate on three masters with TLS."""

import json
import shutil
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from socket import create_connection
from typing import Any

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually
from tests.support.ports import free_ports
from tests.support.principals import named
from tests.support.sso import FakeProvider, fake_provider
from tiflow.client.admin.dashboard import _connect
from tiflow.master.auth.sso.routes import THREADS_MAX
from tiflow.security import certificates
from tiflow.security.tls import Tls

RULES = [
    {"groups": ["shop-team"], "role": "submitter", "projects": ["shop", "planned"]},
    {"groups": ["early"], "role": "operator", "projects": ["planned"]},
]


class Tab:
    """Sends what the dashboard's page sends."""

    def __init__(self, cluster: Cluster, provider: FakeProvider) -> None:
        self.cluster, self.provider = cluster, provider
        self.leader = cluster.wait_leader()
        self.followers = [name for name in cluster.masters if name != self.leader]
        self.cookie = self.key = ""

    def send(self, master: str, row: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        method, path = row.split()
        context = Tls(self.cluster.tls.ca_path).context(server_side=False)
        headers |= {"host": "localhost", "cookie": self.cookie, "content-type": "application/json"}
        query = f"?session_key={self.key}" if self.key else ""
        with closing(HTTPSConnection(self.cluster.http_addresses[master], context=context)) as connection:
            connection.request(method, path + query, body and json.dumps(body), headers)
            response = connection.getresponse()
            answer = json.load(response)
        if "session_key" in answer:
            self.key, self.cookie = answer["session_key"], response.headers["set-cookie"].partition(";")[0]
        return response.status, answer

    def begin(self, **claims: Any) -> dict[str, str]:
        """Return the body that finishes the login."""
        _, begun = self.send(self.followers[0], "POST /sso-begin")
        return {"secret": begun["secret"], **self.provider.authorize(begun["url"], **claims)}

    def finish(self, body: dict[str, str], **headers: str) -> tuple[int, Any]:
        return self.send(self.followers[1], "POST /sso-finish", body, **headers)

    def whoami(self) -> tuple[int, Any]:
        return self.send(self.leader, "GET /api/v1/whoami")


def issue_own(directory: Path, host: str = "localhost") -> None:
    paths = certificates.issue(directory / "ca", named("public"), [host], days=1)
    shutil.copy(paths.key_path, directory / "key.pem")
    shutil.copy(paths.cert_path, directory / "cert.pem")


@pytest.fixture(scope="module")
def own(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the operator's certificate, and the CA that stands in for a public CA."""
    directory = tmp_path_factory.mktemp("own")
    certificates.create_authority(directory / "ca", 1)
    issue_own(directory)
    return directory


@pytest.fixture(scope="module")
def provider() -> Iterator[FakeProvider]:
    with fake_provider() as one:
        yield one


@pytest.fixture(scope="module")
def cluster(provider: FakeProvider, own: Path) -> Iterator[Cluster]:
    ports = free_ports(6)
    config = {
        "dashboard-url": f"https://localhost:{ports[3]}",
        "http": {"cert-path": str(own / "cert.pem"), "key-path": str(own / "key.pem")},
        "sso": {"issuer": provider.url, "client-id": "tiflow", "rules": RULES},
    }
    patch = "from tiflow.master.auth.sso import provider, routes; provider.SOCKET_S = routes.PROVIDER_S_MAX = 600"
    patches = dict.fromkeys(("m1", "m2", "m3"), patch)
    with Cluster(executors=0, tls=True, master_config=config, ports=ports, patches=patches) as one:
        one.client().projects.set("shop")
        yield one


@pytest.fixture
def tab(cluster: Cluster, provider: FakeProvider) -> Tab:
    return Tab(cluster, provider)


def test_a_login_across_followers_is_an_ordinary_token_until_the_logout(cluster: Cluster, tab: Tab):
    assert tab.finish(tab.begin(email="lin@example.com"))[0] == 200
    expected = {"name": "lin@example.com", "role": "submitter", "projects": ["shop"], "proof": "token"}
    assert tab.whoami()[1].items() >= expected.items()
    assert tab.send(tab.followers[0], "GET /api/v1/tokens")[0] == 403

    tab.send(tab.followers[0], "POST /logout")

    status, refusal = tab.whoami()
    assert (status, "log in to the dashboard again" in refusal["message"]) == (401, True)
    listed = [(one.state, one.by) for one in cluster.client().tokens.list() if one.name == "lin@example.com"]
    assert listed == [("revoked", "single sign-on")]
    for method in ("AddLogin", "EndLogin"):
        eventually(lambda: cluster.audit(principal="lin@example.com", method=method, outcome="OK"))  # noqa: B023


def test_an_answer_counts_only_once_and_only_in_the_tab_that_asked_for_it(cluster: Cluster, tab: Tab):
    victim, attacker = tab.begin(), tab.begin()
    planted = [attacker | {"secret": victim["secret"]}, attacker | {"secret": ""}, victim | {"state": "é"}]
    planted.append(victim | {"code": tab.begin()["code"]})

    assert [tab.finish(body)[0] for body in planted] == [401] * 4
    assert tab.finish(attacker, origin="https://evil.example.com")[0] == 403
    assert tab.send(tab.leader, "POST /sso-begin", {"redirect_uri": "https://evil.example.com"})[0] == 400
    assert not tab.cookie
    assert [tab.finish(victim)[0], tab.finish(victim)[0]] == [200, 401]
    eventually(lambda: cluster.audit(kind="stranger", method="AddLogin", outcome="UNAUTHENTICATED"))


@pytest.mark.parametrize(("group", "text"), [("sales", "no rule"), ("early", "do not exist: planned")])
def test_a_person_without_a_rule_or_a_project_is_refused(cluster: Cluster, tab: Tab, group: str, text: str):
    status, refusal = tab.finish(tab.begin(email=f"{group}@example.com", groups=[group]))

    assert (status, text in refusal["message"], tab.cookie) == (403, True, "")
    eventually(lambda: cluster.audit(principal=f"{group}@example.com", outcome="PERMISSION_DENIED"))


def test_only_a_session_creates_a_token_for_commands(cluster: Cluster, tab: Tab):
    tab.finish(tab.begin())
    token = tab.send(tab.followers[0], "POST /sso-token")[1]["token"]
    tab.send(tab.leader, "POST /logout")

    for pasted in (token, cluster.client().tokens.create("ada", "admin")):
        assert tab.send(tab.leader, "POST /login", authorization=f"Bearer {pasted}")[0] == 200
        assert tab.send(tab.leader, "POST /sso-token")[0] == 403
        tab.send(tab.leader, "POST /logout")
        eventually(lambda: tab.whoami()[0] == 401)
        assert tab.send(tab.leader, "GET /api/v1/whoami", authorization=f"Bearer {pasted}")[0] == 200
    with tiflow.connect(cluster.master_addrs, token=token) as client:  # the token names the CA
        assert [project.name for project in client.projects.list()] == ["shop"]


def test_a_provider_that_hangs_delays_only_logins(tab: Tab, provider: FakeProvider):
    tab.finish(tab.begin())
    provider.requests.clear()
    provider.is_responding.clear()
    with ThreadPoolExecutor(THREADS_MAX) as threads:
        try:
            waiting = [threads.submit(tab.send, tab.leader, "POST /sso-begin") for _ in range(THREADS_MAX)]
            eventually(lambda: len(provider.requests) == THREADS_MAX)
            assert tab.send(tab.leader, "POST /sso-begin")[0] == 429
            assert tab.whoami()[0] == tab.send(tab.leader, "POST /sso-token")[0] == 200
        finally:
            provider.is_responding.set()
    assert {one.result()[0] for one in waiting} == {200}
    assert tab.send(tab.leader, "POST /sso-begin")[0] == 200


def test_the_own_certificate_serves_only_its_name_and_is_renewed(cluster: Cluster, own: Path, tab: Tab):
    public = ssl.create_default_context(cafile=own / "ca/ca.pem")

    public.load_cert_chain(own / "cert.pem", own / "key.pem")  # the master would refuse it if it asked for one

    def shown() -> bytes | None:
        with public.wrap_socket(
            create_connection(("127.0.0.1", cluster.ports[3])), server_hostname="localhost"
        ) as one:
            one.sendall(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n")
            assert one.recv(12) == b"HTTP/1.1 200"
            return one.getpeercert(binary_form=True)

    first = shown()
    issue_own(own, "wrong.example.com")
    assert shown() == first
    (own / "key.pem").write_text("")
    assert shown() == first
    issue_own(own)
    assert shown() != first
    scraper = HTTPSConnection(cluster.http_addresses["m1"], context=cluster.tls.context(server_side=False))
    with closing(scraper):
        scraper.request("GET", "/metrics")
        assert scraper.getresponse().status == 200


def test_ui_prefers_a_public_address_that_it_can_verify(cluster: Cluster, own: Path, monkeypatch: pytest.MonkeyPatch):
    client = cluster.client()
    assert client.admin.dashboard().url.startswith("https://127.0.0.1:")
    _connect(client.services.masters, "localhost", cluster.ports[3])  # a master whose own name is the public name

    monkeypatch.setenv("SSL_CERT_FILE", str(own / "ca/ca.pem"))
    assert client.admin.dashboard().url == f"https://localhost:{cluster.ports[3]}/"
