"""The explanations of `tiflow doctor`, on facts that are hard to produce with real machines, and its bundle."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from tests.support.replica import context_of, lone_replica
from tests.unit.cli.admin.test_status_alerts import HEALTHY as OVERVIEW
from tests.unit.master.views.support import Viewed
from tiflow.base.secret_patterns import masked, masked_text
from tiflow.client.admin.doctor.connection import client_alerts
from tiflow.client.admin.doctor.facts import Contact, Facts
from tiflow.master.api.cluster.hosts import HostService
from tiflow.master.api.cluster.masters import MasterService
from tiflow.rpc.api.cluster import InspectExecutors
from tiflow.views.health import master_warnings, role_of
from tiflow.views.hosts import HostInfo
from tiflow.views.records import MasterInfo, PeerInfo
from tiflow.web.engine import master_view

NOW_MS = 1_800_000_000_000
M1, M2 = MasterInfo("m1", "a:1", "c1", "leader"), MasterInfo("m2", "b:1", "c1", "follower")
A, B, LOST_B = Contact("a:1", M1, 0), Contact("b:1", M2, 0), Contact("b:1", error="refused")
HEALTHY = Facts(NOW_MS, contacts=(A, B), overview=replace(OVERVIEW, masters=(M1, M2)))
WITHOUT_M2 = replace(OVERVIEW, masters=(M1, replace(M2, role="unreachable")))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ""),
        ({"contacts": (LOST_B,), "overview": None}, "critical connection cannot reach master b:1: refused; start"),
        ({"contacts": (A, LOST_B)}, "warning connection cannot reach master b:1: refused; correct the address"),
        ({"contacts": (A, LOST_B), "overview": WITHOUT_M2}, ""),
        ({"contacts": (A, replace(B, own=replace(M2, cluster_id="c2")))}, "critical connection a:1 and b:1 belong"),
        ({"contacts": (replace(LOST_B, is_refused=True),)}, "critical credentials refused by master b:1"),
        ({"certificate_due_ms": NOW_MS + 9}, "warning credentials the certificate of this client"),
        ({"certificate_due_ms": NOW_MS - 9}, "critical credentials the certificate of this client"),
        ({"contacts": (replace(A, clock_ms=-90_000),)}, "critical clock the clock of this client"),
        ({"contacts": (replace(A, clock_ms=-90_000), B)}, ""),
    ],
)
def test_each_problem_of_the_client_is_one_alert(changes: dict[str, object], expected: str):
    alerts = client_alerts(replace(HEALTHY, **changes))

    assert [f"{one.level} {one.topic} {one.text}"[: len(expected)] for one in alerts] == [expected] * bool(expected)


async def test_a_follower_that_runs_but_does_not_answer_the_leader_is_not_healthy():
    leader = replace(M1, peers=(PeerInfo("b:1", 5, 1, True, 72_000, silent=True), PeerInfo("d:1", 6, 0, True, 9)))
    context = Mock()
    context.other_masters.statuses = AsyncMock(return_value=[leader, M2])
    service = MasterService(context, Mock(), Mock(), Mock())
    service._own_status = lambda: replace(M2, name="m3", address="d:1")

    masters = tuple(await service.ask_masters())

    assert [role_of(one, masters) for one in masters] == ["leader", "silent", "follower"]
    assert [master_view(one).silent for one in masters] == [False, True, False]
    assert "master m2 does not answer the leader; a majority needs m1 and m3" in next(master_warnings(masters))


@pytest.mark.parametrize(
    "text",
    [
        "url=mysql+pymysql://root:planted@/:planted@db/tiflow",
        "https://host/path?a=1&sig=planted",
        f"token tf_0123456789ab_planted{'0' * 40}",
        "-----BEGIN EC PRIVATE KEY-----\nplanted\n-----END EC PRIVATE KEY-----",
        'DB_PASSWORD="is planted"',
        "Bearer planted0123456789",
        "curl -H 'Authorization: Bearer planted' -H 'X-Api-Key: planted' -u bob:planted",
        "run --token planted --db-password 'is planted' password=a&planted",
        '{"password": "is planted", "pin_key": 1}',
        r'"{\"password\": \"is planted\"}"',
        "https://planted@host/repository",
    ],
)
def test_secrets_are_masked(text: str):
    assert "planted" not in masked_text(f"before {text} after")
    assert masked_text(f"before {text} after").split()[-1] == "after"
    assert "planted" not in str(masked({"a": [{"b": text}], "url": "mysql://u:is planted@db"}))


def test_arguments_and_labels_are_masked():
    argv = [
        "--token",
        "S 1",
        "-u",
        "bob:S 2",
        "--password=S 3",
        "--token-file",
        "f",
        "--no-auth",
        "--fast",
        "-u",
        "x",
    ]
    shown = ["--token", "******", "-u", "bob:******", "--password=******", *argv[5:]]
    assert masked({"argv": argv, "labels": {"db_password": "S4"}, "key-path": "k"}) == {
        "argv": shown,
        "labels": {"db_password": "******"},
        "key-path": "k",
    }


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
