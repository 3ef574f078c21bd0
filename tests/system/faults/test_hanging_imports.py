"""Code that hangs while it loads is reported, frees its slots, and costs the calls of an app no attempt."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import SLOWDOWN, Cluster, eventually, leader_overview
from tests.support.loading import short_loading

TASKS = """
import pathlib, time
from tiflow.python import running

def hang_if(place):
    while pathlib.Path(FOLDER, place).exists():
        try:
            time.sleep(0.05)
        except BaseException:
            pass

hang_if("import")

@tiflow.task(at_most_once=True, grace=0.1)
def alone(number):
    running.once_per_version(lambda: hang_if("start-up"))  # as a Celery task does
    return number

@tiflow.task(at_most_once=True, calls_per_worker=2, timeout="1h")
def shared(number):
    running.once_per_version(lambda: hang_if("start-up"))
    return number
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=3, patches={"e1": short_loading(2 * SLOWDOWN)}) as cluster:
        yield cluster


def deploy(cluster: Cluster, folder: Path, app: str, settings: str = "") -> None:
    cluster.client().apps.deploy(
        write_app(folder / app, f"FOLDER = {str(folder)!r}\n{TASKS}", app=app, settings=settings)
    )


def problems(cluster: Cluster) -> str:
    return " ".join(f"{one.name} {one.reason}" for one in leader_overview(cluster.client()).problems)


@pytest.mark.parametrize("settings", ["", pytest.param("fork = false", marks=pytest.mark.tier(3))])
def test_calls_whose_import_hangs_go_back(cluster: Cluster, tmp_path: Path, settings: str):
    client, app = cluster.client(), "unforked" if settings else "forked"
    deploy(cluster, tmp_path, app, settings)
    (tmp_path / "import").touch()

    # With another environment, no process of the deploy can take the calls.
    functions = [client.function(f"{app}/{name}").options(env={"NEW": "1"}) for name in ("alone", "shared")]
    jobs = [job for function in functions for job in function.start_many(range(2))]

    eventually(lambda: f"e1 has been loading app {app} " in problems(cluster), within_s=60)
    eventually(lambda: all("imports have not ended" in str(job.info().waiting) for job in jobs), within_s=60)
    with client:
        assert tiflow.command(["true"]).start().wait(60).state == "succeeded"
    (tmp_path / "import").unlink()
    assert [job.result(120) for job in jobs] == [0, 1, 0, 1]
    assert {task.attempt for job in jobs for task in job.tasks()} == {1}
    eventually(lambda: app not in problems(cluster), within_s=60)


@pytest.mark.parametrize("name", ["alone", "shared"])
def test_calls_go_on_without_a_start_up_that_hangs(cluster: Cluster, tmp_path: Path, name: str):
    deploy(cluster, tmp_path, name)
    (tmp_path / "start-up").touch()

    jobs = cluster.client().function(f"{name}/{name}").start_many(range(2))

    eventually(lambda: f"e1 has been loading app {name} " in problems(cluster), within_s=60)
    assert [job.result(120) for job in jobs] == [0, 1]
    assert {task.attempt for job in jobs for task in job.tasks()} == {1}


CELERY = """
import celery

app = celery.Celery()
celery.signals.worker_process_init.connect(lambda **_: hang_if("init"), weak=False)

@app.task(name="note", acks_late=True)
def note(number): ...
"""


def test_a_celery_task_goes_back_while_the_start_of_its_process_hangs(cluster: Cluster, tmp_path: Path):
    client, code = cluster.client(), f"FOLDER = {str(tmp_path)!r}\n{TASKS}{CELERY}"
    directory = write_app(tmp_path / "app", code, app="init", settings='celery = "tasks:app"')
    client.apps.deploy(directory)
    (tmp_path / "init").touch()

    environment = os.environ | cluster.client_environment() | {"CELERY_BROKER_URL": "tiflow://init"}
    send = [sys.executable, "-c", "import tasks; tasks.app.send_task('note', [1])"]
    subprocess.run(send, cwd=directory, env=environment, check=True)

    (job,) = (client.job(one.id) for one in client.jobs(function="init/note"))
    eventually(lambda: "imports have not ended" in str(job.info().waiting), within_s=60)
    (tmp_path / "init").unlink()
    assert job.wait(120).state == "succeeded"


def test_the_calls_of_a_script_fail_as_if_their_import_had_failed(cluster: Cluster):
    with cluster.client():
        task = tiflow.task(abs).options(setup="signal:pause", retries=0)
        jobs = [task.start(-1), task.options(calls_per_worker=2).start(-1)]

    for job in jobs:
        assert "while its code was being imported" in job.wait(120).error
