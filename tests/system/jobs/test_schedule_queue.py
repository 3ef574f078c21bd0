"""All runs of a schedule share one queue, however users start them."""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http

DAYS = """
import datetime, pathlib

@tiflow.task(cron="30 2 * * *", timezone="Europe/Berlin")
def nightly(day: datetime.date = tiflow.SCHEDULED):
    folder = pathlib.Path({folder!r})
    assert (folder / "fixed").exists()
    with open(folder / "log", "a") as log:
        print(day, file=log)
"""

GATED = """
@tiflow.workflow(cron="0 0 29 2 *", overlap={overlap!r})
def gated():
    tiflow.signal("go").result()

@tiflow.workflow
def starter():
    return gated.start().id

@tiflow.task(cron="0 0 29 2 *")
def plain(): pass

if __name__ == "__main__":
    print(gated.start().id, starter.start().result())
"""

AGAIN = """
@tiflow.{kind}(cron="0 0 29 2 *")
def again(how=""):
    if not how:
        return "done"
    job = again.start()
    if how == "wait":
        return job.result()
    if {kind!r} == "task":
        assert job.info().state == job.info().state == "waiting"
    return job.id
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=4) as cluster:
        yield cluster


def deploy_days(cluster: Cluster, folder: Path, app: str) -> str:
    cluster.client().apps.deploy(write_app(folder / "app", DAYS.format(folder=str(folder)), app=app))
    cluster.client().schedules.pause(f"{app}.nightly")
    return f"{app}.nightly"


@pytest.mark.parametrize(("way", "days"), [("cli", 3), ("rest", 5)])
def test_failed_days_are_retried_oldest_first(cluster: Cluster, tmp_path: Path, way: str, days: int):
    client, name = cluster.client(), deploy_days(cluster, tmp_path, f"{way}{days}")
    for first, last in (3, days), (1, 2):  # the oldest days do not have the oldest jobs
        client.schedules.backfill(name, f"2025-03-{first:02}", f"2025-03-{last:02}", concurrency=4)
        eventually(lambda: client.schedules.get(name).backfill.state == "ended")
    failed = client.jobs(schedule=name, state="failed")
    (tmp_path / "fixed").touch()

    if way == "cli":
        cluster.cli("job", "retry", "--all", "--schedule", name, "--yes", check=True)
    else:
        body = {"action": "retry", "filter": {"schedule": name}}
        assert len(Http.of(cluster).change_matching(body)) == days

    assert [client.job(job.id).wait().state for job in failed] == ["succeeded"] * days
    assert (tmp_path / "log").read_text().split() == [f"2025-03-{day + 1:02}" for day in range(days)]


def test_a_backfill_stops_at_the_first_failed_day_and_says_how_to_continue(cluster: Cluster, tmp_path: Path):
    name = deploy_days(cluster, tmp_path, "stops")

    done = cluster.cli("backfill", name, "--from", "2025-03-29", "--to", "2025-03-31", "--stop-on-failure")

    assert done.returncode == 1
    assert f"1 of 3 runs started; the run {name}-20250329T013000Z did not succeed" in done.stdout
    (tmp_path / "fixed").touch()
    for command in done.stdout.partition("continue with: ")[2].split("&&"):
        cluster.cli(*shlex.split(command)[1:], check=True)
    assert (tmp_path / "log").read_text().split() == ["2025-03-29", "2025-03-30", "2025-03-31"]


def test_every_start_of_a_scheduled_function_waits_for_its_turn(cluster: Cluster, tmp_path: Path):
    client, app = cluster.client(), write_app(tmp_path, GATED.format(overlap="replace"), app="turns")
    client.apps.deploy(app)

    def script(*arguments: str, **variables: str) -> list[str]:
        env = os.environ | {"TIFLOW_MASTER_ADDRS": client.admin.raft_status()[0].address} | variables
        return subprocess.check_output([sys.executable, *arguments], cwd=app, env=env, text=True).split()

    ids = [client.schedules.trigger("turns.gated").id, client.function("turns/gated").start().id]
    ids.append(Http.of(cluster)("POST", "apps/turns/functions/gated/start", {})["id"])
    ids.append(client.function("turns/starter").start().result())
    ids += script("tasks.py")
    ids += script("-c", "import tasks; print(tasks.gated.start().id)", TIFLOW_APP="turns")
    first, *others = map(client.job, ids)
    for job in others:
        assert f"turns.gated take turns, so it waits for job {first.id} to end" in job.info().explanations[0].reason

    client.apps.pause("turns")
    held = client.schedules.trigger("turns.plain")
    (copy,) = script("-c", "import tasks; print(tasks.plain.start().id)")
    assert f"waits for job {held.id} to end" in client.job(copy).info().explanations[0].reason
    client.apps.resume("turns")

    client.apps.deploy(write_app(tmp_path, GATED.format(overlap="allow"), app="turns"))
    for job in (*others, first):
        job.signal("go")
        assert job.wait(60).state == "succeeded"


@pytest.mark.parametrize("kind", ["task", "workflow"])
def test_a_run_can_start_its_own_function_but_cannot_wait_for_it(cluster: Cluster, tmp_path: Path, kind: str):
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path, AGAIN.format(kind=kind), app=kind))
    again = client.function(f"{kind}/again")

    assert client.job(again.start("leave").result(60)).result(60) == "done"
    waiting = again.start("wait")
    assert waiting.wait(60).state == "failed"
    assert f"cannot start until this run of schedule {kind}.again has ended" in waiting.info().error


FREQUENT = """
from tiflow import SCHEDULED as DUE
import time

@tiflow.task(cron="* * * * * *")
def plain(seconds=0):
    time.sleep(seconds)

@tiflow.task(cron="* * * * * *")
def timed(seconds=0, due=DUE):
    time.sleep(seconds)

@tiflow.workflow(cron="* * * * * *")
def flow(seconds=0):
    tiflow.sleep(seconds)
    timed()
"""


def test_only_functions_that_may_receive_their_time_keep_all_postponed_runs(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path, FREQUENT, app="often"))
    calls = {"plain": [600], "timed": [600, None], "flow": [600]}
    manual = {name: client.function(f"often/{name}").start(*arguments) for name, arguments in calls.items()}

    def outcome_behind_manual_run(name: str) -> str:
        schedules = client.schedules
        eventually(lambda: manual[name].id in schedules.get(f"often.{name}").note)
        first_ms = schedules.get(f"often.{name}").last_at_ms
        eventually(lambda: schedules.get(f"often.{name}").last_at_ms > first_ms)
        return schedules.get(f"often.{name}").outcome

    try:
        assert list(map(outcome_behind_manual_run, calls)) == ["skipped", "postponed", "postponed"]
    finally:
        for name, job in manual.items():
            client.schedules.pause(f"often.{name}")
            job.cancel()
