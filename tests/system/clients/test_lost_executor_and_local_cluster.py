"""`tiflow.task` when an executor is lost, and the local cluster that `tiflow.connect` starts."""

import time
from pathlib import Path

import pytest

import tiflow
import tiflow.joblib
from tests.support.cluster import REPOSITORY, SLOWDOWN, eventually
from tests.support.user_scripts import python
from tests.support.work.decorated import hang_then_fail

LONG_S = 60 * SLOWDOWN


def test_the_loss_of_an_executor_does_not_use_up_a_retry(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1)
    with tiflow.connect(cluster.master_addrs):
        future = hang_then_fail.submit(log := tmp_path / "log")
        eventually(log.exists)
        cluster.kill(cluster.executors[0])
        cluster.restart(cluster.executors[0])

        assert future.result(LONG_S) == 3


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_local_cluster_leaves_nothing_behind(tmp_path: Path, is_killed: bool):
    script = """
import sys, tiflow, tiflow.client.connecting.cluster_choice
tiflow.client.connecting.cluster_choice.is_dev_running = lambda: False  # a developer may run `tiflow dev`
client = tiflow.connect()
print('local' in repr(client), client.admin.raft_status()[0].pid, tiflow.task(abs).submit(-1).result(), flush=True)
sys.stdin.read()
"""
    with python(tmp_path, script) as process:
        is_local, pid, result = process.stdout.readline().split()
        assert (is_local, result, len(list(tmp_path.glob("tiflow-dev-*")))) == ("True", "1", 1)
        if is_killed:
            process.kill()

    if is_killed:
        eventually(lambda: not list(tmp_path.glob("tiflow-dev-*")), within_s=60)
    assert (list(tmp_path.glob("tiflow-dev-*")), Path("/proc", pid).exists()) == ([], False)


@pytest.mark.tier(2)
def test_a_plain_step_that_was_lost_with_its_executor_has_another_attempt(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1)
    attempt = tiflow.task(lambda: tiflow.current().attempt)

    @tiflow.task
    def hang_once():
        if not (tmp_path / "began").exists():
            (tmp_path / "began").touch()
            time.sleep(600)
        return attempt()

    with tiflow.connect(cluster.master_addrs):
        job = tiflow.workflow(lambda: [attempt(), hang_once(), attempt()]).start()
        eventually((tmp_path / "began").exists)
        cluster.kill("e1")
        cluster.restart("e1")
        assert job.result(60) == [1, 2, 1]


@pytest.mark.tier(2)
def test_a_local_cluster_names_its_failed_jobs_when_it_stops(capsys: pytest.CaptureFixture[str]):
    with tiflow.connect(local=True):
        tiflow.task(divmod, id="unseen").start(1, 0)

    assert "failed jobs: job unseen (" in capsys.readouterr().err


def test_the_example_is_that_of_the_readme():
    code = (REPOSITORY / "examples/tasks.py").read_text().partition("\n\n")[2]
    assert code in (REPOSITORY / "README.md").read_text()
    assert code in (REPOSITORY / "docs/index.md").read_text()
