"""Projects, tokens, joining, secrets, holds, acknowledgements, and the format of the cluster."""

from functools import partial
from typing import Annotated

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import WALL_MS, Cluster
from tiflow.errors import (
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
)
from tiflow.sched.actions import app_versions, archive
from tiflow.sched.actions.admin import cluster as cluster_actions
from tiflow.sched.actions.admin import open_join_window, projects, secrets, tokens
from tiflow.sched.entries import UnreadableEntry
from tiflow.sched.machine import Machine
from tiflow.sched.state import cluster as cluster_rows
from tiflow.sched.state.access import AccessToken, JoinedExecutor, Secret
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import Project, Release, StatsRow, Template
from tiflow.sched.state.options import CallOptions, FollowUp
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.limits import LimitSpec, Rate
from tiflow.spec.record import Record, Since

HOUR_MS = 3_600_000


def token(token_id: str, **fields: object) -> AccessToken:
    return AccessToken(token_id, f"digest of {token_id}".encode(), token_id, "user", **fields)


def test_a_deleted_project_leaves_nothing_to_a_new_project_with_its_name() -> None:
    cluster = Cluster(slice_rows=2)
    cluster.join()
    cluster.run(projects.set_project, Project("team"))
    options = CallOptions(
        limits=(LimitSpec("team:api", rate=Rate(5, HOUR_MS)),), on_failure=FollowUp("team:app/alert")
    )
    functions = [Template("team:app/f", options=options, timing=Timing("@daily")), Template("team:app/alert")]
    cluster.run(app_versions.deploy, Release("team:app", "v1", project="team"), functions, 0)
    cluster.run(lambda state: state.stats.put(StatsRow("team:app/f", "hour")))
    cluster.run(secrets.put_secret, Secret("team/password", "key", b"sealed"))
    cluster.run(cluster_actions.acknowledge, ("project", "team", ""), 1)
    cluster.run(tokens.add_token, token("only", projects=("team",)))
    cluster.run(tokens.add_token, token("both", projects=("team", "default")))
    cluster.report(cluster.start("team:app/f", id="team:job", project="team"), Code.RAISED, run_us=100)
    with pytest.raises(FailedPrecondition, match="1 unfinished jobs"):
        cluster.run(projects.delete_project, "team")
    cluster.drain_work()

    cluster.run(projects.delete_project, "team")

    assert cluster.state.tokens["only"].revoked_at_ms
    assert cluster.state.tokens["both"].projects == ("default",)
    with pytest.raises(NotFound):
        cluster.run(tokens.add_token, token("late", projects=("team",)))
    with pytest.raises(FailedPrecondition, match="finish the deletion"):
        cluster.run(projects.set_project, Project("team"))
    with pytest.raises(Unavailable):  # noqa: PT012
        while not cluster.run(projects.purge_project, "team"):
            pass
    for job_id in list(cluster.state.index.jobs):
        cluster.run(archive.delete_job, job_id)
    assert cluster.run(projects.purge_project, "team")
    kept = {name for name, table in cluster.state.tables.items() if table}
    assert kept == {"cluster", "executors", "access", "tokens", "deleted_projects"}

    cluster.run(projects.set_project, Project("team"))
    cluster.function("team:f", project="team")
    assert cluster.run(projects.purge_project, "team")
    assert cluster.state.templates, "a late repeat does not touch the new project"


def test_a_higher_quota_lets_waiting_calls_start() -> None:
    cluster = Cluster()
    cluster.join(slots=2)
    cluster.function()
    cluster.run(projects.set_project, Project("default", slots_max=1))
    cluster.start()
    second = cluster.start()
    assert cluster[second].phase is Phase.QUEUED

    cluster.run(projects.delete_project, "default")

    assert cluster[second].phase is Phase.RUNNING


def test_a_change_of_one_token_or_secret_logs_no_other_and_is_noticed() -> None:
    cluster = Cluster()
    cluster.run(tokens.add_token, token("bystander"))
    cluster.run(secrets.put_secret, Secret("default/bystander", "key", b"sealed"))
    cluster.entries.clear()

    for action in (
        partial(tokens.add_token, token=token("join")),
        partial(tokens.use_token, token_id="join", key_digest=b"first"),
        partial(tokens.revoke_token, token=token("join")),
        partial(tokens.revoke_certificates, name="e0"),
    ):
        before = cluster.state.access
        cluster.run(action)
        assert cluster.state.access != before
    cluster.run(secrets.put_secret, Secret("default/other", "key", b"sealed"))
    cluster.run(secrets.delete_secret, "default/other")

    assert b"bystander" not in b"".join(cluster.entries)


def test_a_join_token_serves_one_executor() -> None:
    cluster = Cluster()
    cluster.run(tokens.add_token, token("join"))
    cluster.run(tokens.use_token, "join", b"first")
    cluster.run(tokens.use_token, "join", b"first")
    with pytest.raises(Unauthenticated):
        cluster.run(tokens.use_token, "join", b"second")


def test_the_token_of_a_master_replaces_those_of_its_predecessor_and_of_removed_masters() -> None:
    cluster = Cluster()
    for name in "abc":
        cluster.run(tokens.add_token, token(name, master=name), "abc")
    cluster.run(tokens.add_token, token("user"))

    cluster.run(tokens.add_token, token("new", master="a"), ["a", "b"])

    assert {row.id for row in cluster.state.tokens.values() if row.revoked_at_ms} == {"a", "c"}


def test_ended_tokens_make_room_but_a_revoked_token_from_a_file_stays() -> None:
    cluster = Cluster(tokens_max=2)
    cluster.run(tokens.revoke_token, token("file", is_in_file=True))
    cluster.run(tokens.add_token, token("short", expires_at_ms=WALL_MS + 1_000))
    with pytest.raises(ResourceExhausted):
        cluster.run(tokens.add_token, token("new"))

    cluster.advance(2 * HOUR_MS)
    cluster.run(tokens.add_token, token("new"))

    assert set(cluster.state.tokens) == {"file", "new"}


@pytest.mark.parametrize("event", ["hour", "secret", "request", "revocation", "same name"])
def test_what_keeps_an_executor_from_joining_without_a_token(event: str) -> None:
    cluster = Cluster()
    first, second = JoinedExecutor("first", "host", b"1"), JoinedExecutor("second", "host", b"2")
    cluster.run(open_join_window.open_joining, WALL_MS + 9 * HOUR_MS)
    cluster.run(open_join_window.admit_executor, first)
    cluster.run(open_join_window.admit_executor, first)
    match event:
        case "hour":
            cluster.advance(HOUR_MS)
        case "secret":
            cluster.run(secrets.put_secret, Secret("default/password", "key", b"sealed"))
            cluster.run(secrets.delete_secret, "default/password")
        case "request":
            cluster.run(open_join_window.close_joining, "requested", "admin")
        case "revocation":
            cluster.run(tokens.revoke_certificates, "first")
        case "same name":
            second = replace(second, name="first")

    cluster.run(open_join_window.open_joining, WALL_MS + 9 * HOUR_MS)
    with pytest.raises(Unauthenticated):
        cluster.run(open_join_window.admit_executor, second)


def test_a_call_waits_until_its_secret_is_stored_with_a_key_that_the_leader_has() -> None:
    cluster = Cluster()
    cluster.conditions = replace(
        cluster.conditions, is_secret_usable=lambda name: secrets.is_usable(cluster.state, {"key"}, name)
    )
    cluster.elect()
    cluster.join()
    uid = cluster.start(cluster.function(secrets=("default/password",)))
    cluster.run(secrets.put_secret, Secret("default/password", "lost key", b"sealed"))
    assert cluster[uid].phase is Phase.QUEUED

    cluster.run(secrets.put_secret, Secret("default/password", "key", b"sealed"))

    assert cluster[uid].phase is Phase.RUNNING
    with pytest.raises(PermissionDenied):
        secrets.find_secret(cluster.state, "other", "default/password")


def test_a_rotation_loses_no_concurrent_change_and_retires_the_old_key_last() -> None:
    cluster = Cluster(secrets_max=1)
    cluster.run(secrets.put_secret, Secret("default/a", "old", b"nonce1 value"))
    cluster.run(secrets.put_secret, Secret("default/a", "old", b"nonce2 changed"))
    with pytest.raises(ResourceExhausted):
        cluster.run(secrets.put_secret, Secret("default/b", "old", b"nonce3 value"))

    assert not cluster.run(secrets.reseal_secrets, "new", {"default/a": (b"nonce1", b"value")}, ["old"])
    assert not cluster.state.access.retired_keys
    assert cluster.run(secrets.reseal_secrets, "new", {"default/a": (b"nonce2", b"changed")}, ["old"])

    assert cluster.run(secrets.put_secret, Secret("default/a", "old", b"late")) is None
    assert cluster.state.secrets["default/a"].sealed == b"changed"


def test_a_hold_is_shortened_only_by_its_own_countdown() -> None:
    cluster = Cluster()
    first = cluster.run(cluster_actions.extend_hold, 9_000, ("new:1",))
    second = cluster.run(cluster_actions.extend_hold, 1_000)
    cluster.run(cluster_actions.count_down_hold, first.revision, 0)
    assert cluster.state.cluster_row.hold == replace(first, revision=second.revision)

    cluster.run(cluster_actions.count_down_hold, second.revision, 0)
    assert cluster.state.cluster_row.hold is None


def test_an_acknowledgement_covers_earlier_failures_and_no_later_failure() -> None:
    cluster = Cluster()
    cluster.join(slots=2)
    cluster.function()
    earlier, later = cluster.start(), cluster.start()
    cluster.report(earlier, Code.RAISED)
    subject = ("project", "default", "")

    acknowledge = partial(cluster_actions.acknowledge, subject=subject)
    cluster.commit(partial(acknowledge, revision=10**9), cluster.reporting(cluster[later], Code.RAISED))
    cluster.run(acknowledge, revision=1)

    revision = cluster.state.acknowledgements[subject].revision
    assert 0 < cluster[earlier].failed_revision <= revision < cluster[later].failed_revision


def test_the_origin_never_changes() -> None:
    cluster = Cluster()
    cluster.run(cluster_actions.set_origin, "first")
    cluster.run(cluster_actions.set_origin, "second")
    assert cluster.state.cluster_row.origin == "first"


def test_a_master_refuses_a_newer_format_in_the_log_and_in_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    with pytest.raises(FailedPrecondition):
        cluster.run(cluster_actions.raise_format, cluster_rows.FORMAT + 1)
    with monkeypatch.context() as newer_release:
        newer_release.setattr(cluster_rows, "FORMAT", cluster_rows.FORMAT + 1)
        cluster.run(cluster_actions.raise_format, cluster_rows.FORMAT)

    older = Machine()
    older.apply(cluster.entries[0])
    with pytest.raises(UnreadableEntry, match="uses format"):
        older.apply(cluster.entries[1])
    with pytest.raises(UnreadableEntry, match="uses format"):
        older.restore(b"".join(cluster.machine.snapshot()))
    assert older.state.revision == 1


class Part(Record, frozen=True):
    novelty: Annotated[str, Since(99)] = "its default"


class Row(Record, frozen=True):
    name: str
    parts: tuple[Part, ...] = ()


def test_the_leader_logs_no_newer_field_until_the_upgrade_is_finalized(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_rows, "FORMAT", 99)
    cluster = Cluster(checks=False)
    table = cluster.state._table("rows", Row, "name")

    def put(novelty: str) -> None:
        cluster.run(lambda _: table.put(Row("row", (Part(novelty),))))

    put(b"its default".decode())  # equal to the default, but another object
    with pytest.raises(FailedPrecondition, match=r"Part\.novelty needs format 99"):
        put("new")
    assert b"novelty" not in b"".join(cluster.entries)

    cluster.run(cluster_actions.raise_format, 99)
    put("new")
    assert table["row"].parts == (Part("new"),)
