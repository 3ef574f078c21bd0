"""Schedules on a cluster of real processes."""

import json
import os
import re
from pathlib import Path

import pytest

from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound
from tiflow.spec.job_file import load_job
from tiflow.spec.model import OWN_KEYS, Command, JobSpec, TaskSpec

TRUE = JobSpec("", TaskSpec(Command(("true",))))


@pytest.mark.tier(2)
def test_schedules_on_the_command_line(cluster: Cluster, tmp_path: Path):
    (tmp_path / "job.toml").write_text('argv = ["true"]\nid = "not used"\n'.replace("not used", "other"))
    file = str(tmp_path / "job.toml")

    created = cluster.cli("deploy", "--id", "nightly", "--cron", "30 2 * * *", "--timezone", "europe/berlin", file)
    assert created.returncode == 0, created.stderr
    assert created.stdout.endswith("\nit is due at 02:30 every day (Europe/Berlin)\n")
    assert created.stdout.startswith("nightly: next at ")
    listed = cluster.cli("schedule", "list", check=True).stdout
    assert "30 2 * * *  Europe/Berlin  in " in listed
    times = cluster.cli("schedule", "get", "nightly", "--next", "3").stdout.partition("next:")[2].splitlines()
    assert len(times) == 3
    assert all(" 02:30:00 CE" in time or " 03:00:00 CE" in time for time in times)

    run = cluster.cli("job", "run", "-d", "--schedule", "nightly", check=True).stdout.strip()
    assert run.startswith("nightly-")
    assert cluster.cli("job", "wait", run).returncode == 0
    assert cluster.cli("schedule", "pause", "nightly", check=True).stdout == "schedule nightly is paused\n"
    shown = json.loads(cluster.cli("schedule", "get", "nightly", "--json", check=True).stdout)
    assert (shown["paused"], shown["next_at_ms"], [one["id"] for one in shown["runs"]]) == (True, None, [run])
    assert run in cluster.cli("schedule", "get", "nightly", check=True).stdout
    assert " paused\n" in cluster.cli("schedule", "get", "nightly", check=True).stdout
    assert "next at " in cluster.cli("schedule", "resume", "nightly", check=True).stdout
    cluster.cli("schedule", "delete", "nightly", check=True)
    gone = cluster.cli("schedule", "get", "nightly")
    assert (gone.returncode, "schedule nightly not found" in gone.stderr) == (3, True)
    assert cluster.client().job(run).info().state == "succeeded", "its jobs are kept"


SMALL = """
@tiflow.task(memory=4096, cron="30 2 1 1 * *")
def small(): return 1

@tiflow.task(recycle_after=1)
def fresh(): return 2

@tiflow.task
def submits(): return fresh.submit().result()

@tiflow.workflow
def flow(): return small.options(memory=2048)()
"""


@pytest.mark.tier(2)
def test_a_stored_app_keeps_a_memory_without_a_unit(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    client, root = cluster.client(), write_app(tmp_path, SMALL)
    refused = cluster.cli("deploy", str(root))
    assert 'add one, as in "4096MiB"' in refused.stderr

    with monkeypatch.context() as earlier:
        earlier.setattr("tiflow.client.apps.code.CURRENT_RULES", OWN_KEYS)
        earlier.setattr("tiflow.spec.options.check_memory_unit", id)
        client.apps.deploy(root)
    assert [client.function(f"shop/{name}").start().result() for name in ("flow", "submits")] == [1, 2]
    status, error = Http.of(cluster).send("POST", "apps/shop/functions/fresh/start", {"options": {"memory": 512}})
    assert (status, "512MiB" in str(error)) == (400, True)

    write_app(tmp_path, SMALL.replace("4096", '"4M"'))
    words = "schedule shop.small is due at 01:02:30 on the first day of every month (UTC)\n"
    assert words in cluster.cli("deploy", str(root), check=True).stdout
    client.apps.delete("shop", force=True)


@pytest.mark.tier(2)
def test_each_run_uses_the_files_that_exist_when_it_starts(cluster: Cluster, tmp_path: Path):
    client, monday, tuesday = cluster.client(), tmp_path / "monday.csv", tmp_path / "tuesday.csv"
    monday.touch()
    (tmp_path / "job.toml").write_text('argv = ["echo", "{item}"]\nitems-glob = "*.csv"\n')
    words = ["--cron", "* * * * * *", "--paused", str(tmp_path / "job.toml")]
    cluster.cli("deploy", "--id", "inbox", *words, check=True)
    monday.unlink()
    assert "no file matches" in cluster.cli("job", "run", "-d", "--schedule", "inbox", check=True).stderr
    empty = client.schedules.get("inbox").runs[0]
    client.job(empty.id).wait()
    tuesday.touch()

    triggered = client.schedules.trigger("inbox")
    client.schedules.resume("inbox")
    known = (empty.id, triggered.id)
    fired = eventually(lambda: [run.id for run in client.schedules.get("inbox").runs if run.id not in known])
    client.schedules.delete("inbox")

    for id in (triggered.id, fired[-1]):
        client.job(id).wait(timeout=20)
        assert b"".join(chunk.data for chunk in client.job(id).logs()).decode() == f"{tuesday}\n"
    task = TaskSpec(Command(("true",)), 0, items_file=str(tmp_path / "none"))
    client.schedules.create("lost", JobSpec("", task), "0 0 1 1 *")
    with pytest.raises(FailedPrecondition, match=r"cannot read its items: items-file = .*none: cannot be read"):
        client.schedules.trigger("lost")
    os.mkfifo(tmp_path / "none")
    with pytest.raises(FailedPrecondition, match="must be a regular file"):
        client.schedules.trigger("lost")
    client.schedules.delete("lost")


def test_an_invalid_schedule_is_refused(cluster: Cluster, tmp_path: Path):
    (tmp_path / "job.toml").write_text('argv = ["true"]\n')
    for words, message in (
        (["--cron", "0 0 30 2 *"], 'cron = "0 0 30 2 *": bad day-of-month'),
        (["--cron", "0 0 */30 2 FRI#5"], "never fires"),
        (["--cron", "* * * * *", "--timezone", "Mars"], 'timezone = "Mars": is not known'),
    ):
        done = cluster.cli("deploy", "--id", "s", *words, str(tmp_path / "job.toml"))
        assert (done.returncode, message in done.stderr) == (2, True), done.stderr


def test_schedules_in_the_python_client(cluster: Cluster):
    client = cluster.client()
    schedules = client.schedules
    made = schedules.create("sdk", TRUE, "0 0 1 1 *", timezone="Asia/Kathmandu", missed="run-once", paused=True)

    assert (made.timezone, made.missed, made.next_at_ms, made.paused) == ("Asia/Kathmandu", "run-once", None, True)
    with pytest.raises(AlreadyExists):
        schedules.create("sdk", TRUE, "* * * * *")
    handle = schedules.trigger("sdk")
    assert handle.wait(timeout=20).state == "succeeded"
    assert handle.history().events[0].by == "schedule tenant:sdk, by ada"
    assert [one.name for one in schedules.list()].count("sdk") == 1
    resumed = schedules.resume("sdk")
    assert resumed.next_at_ms is not None
    assert schedules.get("sdk", times=3).times_ms[0] == resumed.next_at_ms
    schedules.delete("sdk")
    with pytest.raises(NotFound):
        schedules.pause("sdk")


@pytest.mark.tier(2)
def test_every_new_schedule_makes_up_for_an_outage(cluster: Cluster, tmp_path: Path):
    client, cron = cluster.client(), "0 0 1 1 *"
    code = f"@tiflow.task(cron={cron!r})\ndef a(): ...\n@tiflow.task(cron={cron!r}, missed='skip')\ndef b(): ..."
    client.apps.deploy(write_app(tmp_path, code, app="late"))
    (tmp_path / "job.toml").write_text(f'argv = ["true"]\ncron = "{cron}"')
    cluster.cli("deploy", "--id", "late.file", str(tmp_path / "job.toml"), check=True)
    cluster.cli("deploy", "--id", "late.function", "--function", "late/a", "--cron", cron, check=True)
    client.schedules.create("late.sdk", TRUE, cron)
    Http.of(cluster)("POST", "schedules", {"name": "late.rest", "cron": cron, "job": {"argv": ["true"]}})

    found = {one.name: one.missed for one in client.schedules.list() if one.name.startswith("late.")}
    others = ("late.file", "late.function", "late.sdk", "late.rest")
    assert found == dict.fromkeys(("late.a", *others), "run-once") | {"late.b": "skip"}
    for name in others:
        client.schedules.delete(name)
    client.apps.delete("late")


def test_a_changed_schedule_does_not_run_beside_its_earlier_run(cluster: Cluster, tmp_path: Path):
    schedules = cluster.client().schedules
    (tmp_path / "job.toml").write_text('argv = ["true"]\nselectors = ["never"]\n')
    spec = load_job(str(tmp_path / "job.toml"))
    schedules.create("deploy", spec, "@yearly")
    run = schedules.trigger("deploy")
    schedules.delete("deploy")
    schedules.create("deploy", spec, "@yearly")

    words = ["--cron", "* * * * * *", str(tmp_path / "job.toml")]
    cluster.cli("deploy", "--id", "deploy", *words, check=True)

    note = eventually(lambda: schedules.get("deploy").note)
    assert re.fullmatch(rf"postponed: tenant:deploy-\S+ had to wait for tenant:{run.id}", note)
    assert "waiting  " in cluster.cli("schedule", "list", check=True).stdout
    schedules.delete("deploy")
    for job in cluster.client().jobs(schedule="deploy"):
        cluster.client().job(job.id).cancel()
