"""The versions of an app change atomically with its schedules, and own their blobs."""

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.support.invariants import check
from tests.unit.sched.support import Cluster
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from tiflow.master.views.apps import changes
from tiflow.sched.apply.machine import Machine
from tiflow.sched.query.blobs import needed_blobs
from tiflow.sched.state.commands import (
    CancelJob,
    DeleteApp,
    DeleteProject,
    DeleteSchedule,
    DeployApp,
    PauseSchedule,
    PutSchedule,
    ScheduleStart,
    SetBounds,
    SetProject,
    TriggerSchedule,
)
from tiflow.spec import names
from tiflow.spec.deployed.apps import AppFunction, AppVersion, Timing
from tiflow.spec.model import ATTACHMENTS_MAX, Attachment, Blob, Command, GroupSpec, JobSpec, Python
from tiflow.spec.rules import check_fields

LATER_MS = 1 << 50


def deployment(cluster: Cluster, letter: str, *functions: str, app: str = "shop") -> DeployApp:
    """Return the deploy of a version whose functions all have a schedule."""
    declared = {}
    for name in functions:
        group = GroupSpec("main", Python(f"m:{name}", deployed=f"{names.bare(app)}/{name}"))
        job = JobSpec("", (group,), project=names.project_in(app))
        declared[name] = AppFunction(f"m:{name}", job, timing=Timing("0 0 * * *"))
    code = GroupSpec("code", Python("", (".",)), attachments=(Attachment(Blob(letter * 64, 1)),))
    known = cluster.state.apps.get(app)
    return DeployApp(
        app,
        AppVersion(letter * 12, code, declared),
        f"{letter}-{cluster.state.revision}",
        known.current.revision if known else 0,
        dict.fromkeys(functions, ScheduleStart(LATER_MS)),
    )


def with_function(**fields: Any) -> DeployApp:
    """Return the first deploy of an app whose only function has these fields."""
    command = deployment(Cluster(), "a", "send")
    function = replace(command.version.functions["send"], **fields)
    return replace(command, version=replace(command.version, functions={"send": function}))


def versions(cluster: Cluster) -> str:
    return "".join(release.version.id[0] for release in cluster.state.apps["shop"].releases)


def test_a_schedule_that_returns_in_a_later_version_does_not_know_its_earlier_runs():
    cluster = Cluster()
    cluster.apply(deployment(cluster, "a", "send"))
    cluster.apply(deployment(cluster, "b", "mail"))

    cluster.apply(deployment(cluster, "c", "send", "mail", "bill"))

    unknown_before = {name: one.cron_since_ms for name, one in cluster.state.schedules.items()}
    assert unknown_before == {"shop.send": cluster.state.wall_ms, "shop.mail": 0, "shop.bill": 0}


def test_a_schedule_of_a_deleted_app_does_not_know_its_earlier_runs():
    cluster = Cluster()
    cluster.apply(deployment(cluster, "a", "send"))
    cluster.apply(PauseSchedule("shop.send", paused=True, next_at_ms=LATER_MS))
    cluster.apply(DeleteApp("shop", cluster.state.apps["shop"].current.revision))

    cluster.apply(deployment(cluster, "a", "send"))

    schedule = cluster.state.schedules["shop.send"]
    assert (schedule.cron_since_ms, schedule.paused) == (cluster.state.wall_ms, False)


def test_a_deleted_schedule_leaves_a_note_until_it_is_created_again():
    cluster = Cluster()
    job = JobSpec("nightly", (GroupSpec("main", Command(("true",))),))
    put = PutSchedule("nightly", job, "0 0 * * *", "UTC", "first", "skip", "skip", LATER_MS)
    cluster.apply(put)
    cluster.apply(DeleteSchedule("nightly"))

    cluster.apply(replace(put, token="second"))

    assert cluster.state.schedules["nightly"].cron_since_ms == cluster.state.wall_ms
    assert not cluster.state.deleted_schedules


def test_a_rollback_that_brings_a_paused_schedule_back_does_not_resume_it():
    cluster = Cluster()
    cluster.apply(deployment(cluster, "a", "send", "bill"))
    cluster.apply(PauseSchedule("shop.bill", paused=True, next_at_ms=LATER_MS))
    cluster.apply(deployment(cluster, "b"))

    cluster.apply(deployment(cluster, "a", "send", "bill"))

    assert [name for name, one in cluster.state.schedules.items() if one.paused] == ["shop.bill"]


def test_concurrent_deploys_do_not_mix_and_a_late_repeat_undoes_nothing():
    cluster = Cluster()
    first, rival = deployment(cluster, "a", "send"), deployment(cluster, "b", "mail")
    cluster.apply(first)
    with pytest.raises(FailedPrecondition, match="another deploy"):
        cluster.apply(rival)
    assert (versions(cluster), list(cluster.state.schedules)) == ("a", ["shop.send"])

    cluster.apply(deployment(cluster, "b", "mail"))
    cluster.apply(first)

    assert (versions(cluster), list(cluster.state.schedules)) == ("ba", ["shop.mail"])


def test_a_deploy_that_would_take_the_schedule_of_a_job_file_changes_nothing():
    cluster = Cluster()
    cluster.apply(deployment(cluster, "a", "send"))
    spec = JobSpec("", (GroupSpec("g", Command(("true",))),))
    put = PutSchedule("shop.mail", spec, "0 0 * * *", "UTC", "token", "skip", "skip", LATER_MS)
    cluster.apply(put)

    with pytest.raises(AlreadyExists, match="does not belong to the app"):
        cluster.apply(deployment(cluster, "b", "mail"))
    with pytest.raises(FailedPrecondition, match="belongs to the app shop"):
        cluster.apply(replace(put, name="shop.send", replaces=True))

    assert (versions(cluster), list(cluster.state.schedules)) == ("a", ["shop.send", "shop.mail"])


def test_old_versions_and_their_blobs_go_when_no_job_uses_them():
    cluster = Cluster()
    cluster.apply(SetBounds(replace(cluster.state.bounds, app_versions_kept=1)))
    cluster.apply(deployment(cluster, "a", "send"))
    cluster.apply(TriggerSchedule("shop.send", "run", "token", cluster.now_ms))
    for letter in "bcd":
        cluster.apply(deployment(cluster, letter, "send"))
    assert versions(cluster) == "dca"
    with pytest.raises(FailedPrecondition, match="unfinished jobs"):
        cluster.apply(DeleteApp("shop", cluster.state.apps["shop"].current.revision))
    restored = Machine()
    restored.restore(b"".join(cluster.machine.snapshot()))
    check(restored.state)
    assert (restored.state.apps, restored.state.app_jobs) == (cluster.state.apps, cluster.state.app_jobs)

    cluster.apply(CancelJob("run"))
    cluster.apply(deployment(cluster, "c", "send"))

    app = cluster.state.apps["shop"]
    (blobs,) = (blobs for owner, blobs in needed_blobs(cluster.state) if owner is app)
    assert (versions(cluster), {key.blob.sha256[0] for key in blobs}) == ("cd", {"c", "d"})


def test_an_app_is_deleted_with_its_project():
    cluster = Cluster()
    cluster.apply(SetProject("team"))
    cluster.apply(deployment(cluster, "a", "send", app="team:shop"))
    cluster.apply(deployment(cluster, "b", "send"))

    cluster.apply(DeleteProject("team"))

    assert (list(cluster.state.apps), list(cluster.state.schedules)) == (["shop"], ["shop.send"])
    assert cluster.state.usage_of("team").memory_bytes == 0


def with_attachments(command: DeployApp, *attachments: Attachment) -> DeployApp:
    code = replace(command.version.code, attachments=attachments)
    return replace(command, version=replace(command.version, code=code))


def test_shared_attachments_are_checked_once(monkeypatch):
    cluster, spy = Cluster(), Mock(wraps=check_fields)
    for module in ("tiflow.spec.validate", "tiflow.sched.apply.admission"):
        monkeypatch.setattr(f"{module}.check_fields", spy)
    command = deployment(cluster, "a", *(f"f{number}" for number in range(20)))

    cluster.apply(with_attachments(command, *(Attachment(Blob(f"{number:064x}", 1)) for number in range(100))))

    assert sum(type(call.args[0]) is Attachment for call in spy.call_args_list) == 100 + 20


@pytest.mark.parametrize(("role", "count"), [("unknown", 1), ("items", 1), ("pack", ATTACHMENTS_MAX)])
def test_invalid_shared_attachments_are_refused(role, count):
    blob = Blob("a" * 64, 1)
    attachments = [Attachment(blob, role=role)] * count

    with pytest.raises(InvalidArgument, match="attachments"):
        Cluster().apply(with_attachments(with_function(), *attachments, Attachment(blob)))


@pytest.mark.parametrize(
    "options",
    [b"[", b"[]", b'{"\xff":1}', b'{"a":' * 100_000 + b"1" + b"}" * 100_000],
    ids=["truncated", "array", "not UTF-8", "deep"],
)
def test_options_that_are_no_json_object_are_refused(options):
    with pytest.raises(InvalidArgument, match=r"send\.options = .*must be a JSON object"):
        Cluster().apply(with_function(options=options))


def test_many_functions_cannot_multiply_the_cost_of_large_settings():
    cluster = Cluster()
    command = deployment(cluster, "a", *(f"task{number}" for number in range(500)))
    code = replace(command.version.code, env={f"VARIABLE{number}": "" for number in range(5_000)})

    with pytest.raises(InvalidArgument, match="500 functions may share at most 33554 bytes of settings"):
        cluster.apply(replace(command, version=replace(command.version, code=code)))


def test_a_deploy_names_the_options_that_have_changed():
    old, new = (with_function(options=b'{"cpu":1,"retries":%d}' % retries).version for retries in (1, 2))

    assert [change.detail for change in changes("shop", old, new)] == ["retries"]
