"""The checks of `tiflow doctor`, on facts that are hard to produce with real machines."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from tests.support.replica import context_of, lone_replica
from tiflow import __version__
from tiflow.base.masking import masked, masked_text
from tiflow.cli.admin.doctor import _show
from tiflow.client.doctor import facts
from tiflow.client.doctor.checks import judge
from tiflow.client.doctor.facts import Contact, Facts
from tiflow.daemon.histogram import Histogram
from tiflow.master.api.hosts import HostService
from tiflow.master.api.masters import MasterService
from tiflow.views.diagnosis import HostInfo
from tiflow.views.health import master_warnings, role_of
from tiflow.views.overview import Overview, Throughput
from tiflow.views.records import ExecutorInfo, MasterInfo, MetadataInfo, PeerInfo
from tiflow.web.engine import master_view

NOW_MS, GIB = 1_800_000_000_000, 1 << 30
OVERVIEW = Overview(
    NOW_MS, (), (), Throughput(0, 1, (), (), None), {}, {}, {}, 0, MetadataInfo("available"), "", format=1
)
M1 = MasterInfo("m1", "a:1", role="leader", version=__version__, disk_free_bytes=9 * GIB, clock_at_ms=NOW_MS)
M1, M2 = replace(M1, master_clocks_ms={"b:1": 0}), replace(M1, name="m2", address="b:1", role="follower")
E1 = ExecutorInfo("u", "e1", "c:1", "alive", version=__version__)
HOST = HostInfo("e1", "c:1", files_open=50, files_max=1_000, disk_free_bytes=9 * GIB, cgroups="on")
HEALTHY = Facts(
    NOW_MS,
    contacts=(Contact("a:1", M1, (M1, M2), 0), Contact("b:1", M2, (M1, M2), 0)),
    masters=(M1, M2),
    cluster=OVERVIEW,
    executors=(E1,),
    master_hosts=(HostInfo("m1", fsync_ms=5),),
    executor_hosts=(HOST,),
)
DOWN = replace(M2, role="unreachable")


def host(**fields: object) -> dict[str, object]:
    return {"executor_hosts": (replace(HOST, **fields),)}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ""),
        (host(disk_free_bytes=GIB // 2), "warn disk e1"),
        (host(disk_free_bytes=0, disk_reserve_bytes=1), "fail disk e1"),
        (host(set_aside=("1a2b",)), "warn set-aside e1"),
        (host(set_aside=("x /",)), ""),
        (host(files_open=900), "warn open-files e1"),
        (host(cgroups="it belongs to systemd; delegate it"), "warn cgroups e1"),
        (host(certificate_end_ms=NOW_MS + 9, certificate_is_due=True), "warn certificate e1"),
        (host(certificate_end_ms=NOW_MS - 9), "fail certificate e1"),
        ({"executor_hosts": (HostInfo("e1", error="connection refused"),)}, "fail ports e1"),
        ({"master_hosts": (HostInfo("m1", fsync_ms=250),)}, "warn fsync m1"),
        ({"master_hosts": (HostInfo("m1", error="connection refused"),)}, "unknown machines m1"),
        ({"masters": (replace(M1, master_clocks_ms={"b:1": -900}), M2)}, "warn clock m2"),
        ({"masters": (replace(M1, peers=(PeerInfo("b:1", 0, 0, False, None),)), M2)}, "fail peers m2"),
        ({"masters": (M1, replace(M2, auth="insecure"))}, "warn security m2"),
        ({"contacts": (Contact("a:1", M1, (M1, DOWN)), Contact("b:1", M2, (M1, M2)))}, "fail peers m2"),
        ({"contacts": (Contact("a:1", M1, (M1, M2)), Contact("b:1", error="refused"))}, "warn connection m2"),
        ({"contacts": (Contact("a:1", M1, (M1, M2), 90_000),)}, "fail clock client"),
        ({"executors": (replace(E1, clock_offset_ms=700),)}, "warn clock e1"),
        ({"executors": (replace(E1, version="0.0.1"),)}, "warn versions e1"),
        ({"executors": (replace(E1, state="gone"),)}, "warn executors cluster"),
        ({"cluster": replace(OVERVIEW, metadata=MetadataInfo("unavailable", "mysql://db"))}, "fail metadata cluster"),
    ],
)
def test_each_problem_is_one_finding_with_a_remedy(changes: dict[str, object], expected: str):
    trouble = [one for one in judge(replace(HEALTHY, **changes)) if one.status != "ok"]

    assert ", ".join(f"{one.status} {one.check} {' '.join(one.names) or one.kind}" for one in trouble) == expected
    assert all(one.remedy for one in trouble)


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
    findings = judge(replace(HEALTHY, masters=masters, master_hosts=(HostInfo("m2", fsync_ms=5),)))
    assert {(one.status, one.check) for one in findings if one.status != "ok" and "m2" in one.names} == {
        ("fail", "peers"),
        ("unknown", "fsync"),
    }
    assert "2 of 3 masters are up" in str(findings)


def test_a_thousand_executors_fit_on_a_screen(capsys):
    hosts = tuple(replace(HOST, name=f"e{n}", disk_free_bytes=(1_000 - n) << 22) for n in range(1_000))

    _show(judge(replace(HEALTHY, executor_hosts=hosts)))

    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split()[:7] == ["WARN", "disk", "255", "executors", "4", "MiB", "free;"]
    assert "on: e999, e998" in "".join(lines[2:4])
    assert len(lines) < 24
    assert max(map(len, lines)) <= 100


def test_findings_are_wrapped_at_the_width_of_the_terminal(capsys, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.cli.admin.doctor.is_live", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")

    _show(judge(replace(HEALTHY, **host(cgroups="it belongs to systemd"))))

    assert max(map(len, capsys.readouterr().out.splitlines())) <= 80


def test_one_slow_sync_is_no_slow_disk():
    times = Histogram()
    times.observe(3.0)
    assert times.percentile(99) is None
    times.observe(0.002, 20)
    assert times.percentile(99) == 0.0025
    times.observe(9.0, 2)
    assert times.percentile(99) == float("inf")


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


def test_a_large_cluster_is_asked_in_pages_and_not_again_at_once(monkeypatch):
    executors = {f"e{n:03}": SimpleNamespace(uid=f"e{n:03}") for n in range(250)}
    state, asked = SimpleNamespace(names={name: name for name in executors}, executors=executors), []
    service = HostService(context_of(lone_replica(SimpleNamespace(state=state))), None)

    async def answer(executor) -> HostInfo:
        asked.append(executor.uid)
        return HostInfo(executor.uid)

    monkeypatch.setattr(service, "_ask_executor", answer)
    monkeypatch.setattr(facts, "ask", lambda _, to, request: asyncio.run(service.inspect_executors(request, None)))
    monkeypatch.setattr("tiflow.master.api.hosts.REUSE_S", float("inf"))
    for found in (Facts(), Facts()):
        facts._ask_executors(None, found)
        assert [one.name for one in found.executor_hosts] == asked == list(executors)
