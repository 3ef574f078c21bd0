"""`tiflow.current().report`, from a task to everything that shows it."""

import sys
import threading
import time
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.rest import Http
from tiflow.types import Progress

pytestmark = [pytest.mark.tier(2), pytest.mark.usefixtures("client")]


def wait_for(path: Path) -> None:
    while not path.exists():
        time.sleep(0.01)


def test_the_last_of_many_reports_is_shown_everywhere_until_its_attempt_ends(
    client: tiflow.Client, cluster: Cluster, tmp_path: Path
):
    @tiflow.task(retries=1, backoff=0.01)
    def load() -> None:
        def count() -> None:
            for done in range(25_001):
                tiflow.current().report(done, 100_000, f"row {done}")

        if tiflow.current().attempt == 1:
            thread = threading.Thread(target=count)
            thread.start()
            thread.join()
            wait_for(tmp_path / "fail")
            raise ValueError
        (tmp_path / "again").touch()
        wait_for(tmp_path / "end")

    revision = leader_overview(client).revision
    job = load.start()
    eventually(lambda: job.info().progress == Progress(25_000, 100_000, message="row 25000"), within_s=60)

    assert "25,000 of 100,000 (25%), row 25000" in cluster.cli("job", "get", job.id).stdout
    assert "25% 25000/100000" in cluster.cli("job", "list").stdout
    assert Http.of(cluster)("GET", f"jobs/{job.id}")["progress"]["done"] == 25_000
    (tmp_path / "fail").touch()
    eventually((tmp_path / "again").exists, within_s=60)
    assert job.info().progress is None
    (tmp_path / "end").touch()
    job.wait()
    assert leader_overview(client).revision - revision < 100, "reports are not logged"


def test_each_task_of_a_map_has_its_own_report_without_secrets(client: tiflow.Client, cluster: Cluster):
    secrets = cluster.client(token=cluster.admin_token()).secrets
    secrets.put("tenant/progress", "hunter2-hunter2")
    code = (
        "import os, time, tiflow; attempt = tiflow.current();"
        "attempt.report(attempt.task_index / 2, message='.' * (190 * attempt.task_index) + os.environ['KEY']);"
        "time.sleep(600)"
    )
    job = start_command(client, [sys.executable, "-c", code], count=2, secrets={"KEY": "tenant/progress"})

    eventually(lambda: all(task.progress for task in job.tasks()), within_s=60)

    whole, cut = (task.progress for task in job.tasks())
    assert whole == Progress(0, None, message="[secret tenant/progress]")
    assert cut is not None
    assert (cut.done, set(cut.message), job.info().progress) == (0.5, {"."}, None)
    secrets.delete("tenant/progress")


def test_a_workflow_shows_its_step_and_then_its_own_report_while_it_waits(tmp_path: Path):
    @tiflow.task
    def step() -> None:
        tiflow.current().report(7, 9)
        wait_for(tmp_path / "end")

    @tiflow.workflow
    def order() -> None:
        step.submit().result()
        tiflow.current().report(1, 2, "needs approval")
        tiflow.signal("go").result()

    job = order.start()
    eventually(lambda: job.info().progress == Progress(7, 9), within_s=60)
    (tmp_path / "end").touch()
    eventually(lambda: "signal" in "".join((info := job.info()).waiting) and not info.running, within_s=60)

    assert job.info().progress == Progress(1, 2, message="needs approval")
    job.signal("go")
    job.wait()
    assert job.info().progress is None


@pytest.mark.parametrize("own", [None, Progress(1, 2)])
def test_the_report_of_a_plain_step_ends_with_the_step(tmp_path: Path, own: Progress | None):
    @tiflow.task
    def step() -> None:
        tiflow.current().report(9, 9)
        wait_for(tmp_path / "end")

    @tiflow.workflow
    def order() -> None:
        if own:
            tiflow.current().report(own.done, own.total)
        step()
        tiflow.signal("go").result()

    job = order.start()
    eventually(lambda: job.info().progress == Progress(9, 9), within_s=60)
    (tmp_path / "end").touch()
    eventually(lambda: job.info().progress == own)
    job.cancel()
