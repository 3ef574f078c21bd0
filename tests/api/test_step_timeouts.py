"""A step with a `timeout` runs in the process of its workflow, and behaves like a call in a process of its own."""

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.work.durable import note, run, same, wait_for

pytestmark = [pytest.mark.tier(2), pytest.mark.usefixtures("client")]

LONG_S = 60 * SLOWDOWN


@tiflow.task(timeout=0.5 * SLOWDOWN)
def hang(log: Path):
    try:
        print("hanging")
        time.sleep(3_600)
    finally:
        note(log, tiflow.current().stop_reason)


@tiflow.task(timeout=0.5 * SLOWDOWN)
def swallow(log: Path):
    with suppress(SystemExit):
        hang(log)


@tiflow.task(timeout=0.5 * SLOWDOWN)
async def hang_async(log: Path):
    try:
        await asyncio.sleep(3_600)
    finally:
        note(log, tiflow.current().stop_reason)


def log_of(job: tiflow.Job, cluster: Cluster) -> str:
    done = cluster.cli("job", "logs", job.id)
    return done.stdout + done.stderr


def test_timed_steps_run_in_the_process_of_their_workflow():
    def chain():
        return {os.getpid(), *(tiflow.task(lambda: os.getpid(), timeout="1m", retries=3)() for _ in range(3))}

    assert len(run.start(chain).result(LONG_S)) == 1


@pytest.mark.parametrize(
    ("task", "options", "attempts"),
    [(hang, {"retries": 1, "backoff": 0}, 2), (swallow, {"retries": 1, "retry_on": OSError}, 1)],
    ids=["retried", "swallowed"],
)
def test_a_timeout_fails_only_the_step(task, options, attempts, tmp_path: Path, cluster: Cluster):
    log = tmp_path / "log"

    def flow():
        try:
            task.options(**options)(log)
        except tiflow.TaskFailed as error:
            return str(error)
        finally:
            note.function(log, "workflow")  # not as a step, so it would show an unwinding

    job = run.start(flow)

    assert f"timed out after {0.5 * SLOWDOWN:g} s" in job.result(LONG_S)
    assert log.read_text().splitlines() == [*["timeout 1", "timeout 2"][:attempts], "workflow 1"]
    assert log_of(job, cluster).count("has exceeded its timeout") >= 1


def test_an_async_step_times_out_and_a_retry_of_the_job_repeats_it(tmp_path: Path):
    @tiflow.workflow
    async def flow():
        await hang_async(tmp_path / "log")

    job = flow.start()
    with pytest.raises(tiflow.TaskFailed, match="timed out after"):
        job.result(LONG_S)
    job.retry()

    assert job.wait(LONG_S).state == "failed"
    assert (tmp_path / "log").read_text().split()[::2] == ["timeout"] * 2


def test_a_step_that_lasts_is_shown_with_its_log_and_can_be_canceled(tmp_path: Path, cluster: Cluster):
    log = tmp_path / "log"

    def flow():
        try:
            hang.options(timeout="1h")(log)
        finally:
            note(log, "cleanup")

    job = run.start(flow)
    (step,) = eventually(lambda: steps_of(job).steps, within_s=60)
    assert (step.name, step.state, step.task) == ("hang", "running", 0)
    eventually(lambda: "hanging" in log_of(job, cluster), within_s=60)
    job.cancel()

    assert job.wait(LONG_S).state == "canceled"
    assert log.read_text().splitlines() == ["canceled 1", "cleanup 1"]


def test_other_branches_answer_while_a_timed_step_runs(tmp_path: Path):
    async def answer():
        (await tiflow.request("ping")).reply("pong")

    @tiflow.workflow
    async def flow():
        await asyncio.gather(wait_for.options(timeout="1h")(tmp_path / "gate"), answer())

    job = flow.start()
    eventually(lambda: "running" in steps_of(job).counts, within_s=60)
    assert job.ask("ping", timeout=LONG_S) == "pong"
    (tmp_path / "gate").touch()
    job.result(LONG_S)


def test_endless_chains_of_timed_steps_let_other_work_run(tmp_path: Path):
    @tiflow.task(timeout="1m")
    def is_open():
        time.sleep(0.2)
        return (tmp_path / "gate").exists()

    def chain():
        while not is_open():
            pass

    jobs = [run.start(chain) for _ in range(3)]  # one more than there are slots
    eventually(lambda: all(steps_of(job).total for job in jobs), within_s=60)

    assert same.start(1).result(LONG_S) == 1
    (tmp_path / "gate").touch()
    tiflow.gather(jobs)
