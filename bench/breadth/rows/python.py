"""The Python API. Workflows have their own module."""

from datetime import date, timedelta
from importlib import import_module
from typing import Any

import tiflow
from bench.breadth.trial import Trial, row
from tests.support.cluster import eventually


def local(name: str) -> Any:
    """Return a function as a script has it, so that its code travels with the calls."""
    return getattr(import_module("features"), name)


@row(300, "calls")
def submit(trial: Trial) -> None:
    with trial.timed():
        found = tiflow.gather([local("echo").submit(word) for word in trial.words])
    assert found == trial.words


@row(3_000, "items")
def map_as_completed(trial: Trial) -> None:
    with trial.timed():
        found = [future.result() for future in tiflow.as_completed(local("echo").map(trial.words))]
    assert sorted(found) == sorted(trial.words)


@row(300, "calls")
def executor_map(trial: Trial) -> None:
    with trial.timed(), trial.client.executor() as executor:
        found = list(executor.map(len, trial.words))
    assert found == list(map(len, trial.words))


@row(50, "jobs")
def start(trial: Trial) -> None:
    with trial.timed():
        found = tiflow.gather([trial.function("echo").start(word) for word in trial.words])
    assert found == trial.words


def start_many_of(trial: Trial, name: str) -> None:
    with trial.timed():
        found = tiflow.gather(trial.function(name).start_many(trial.words))
    assert found == trial.words


@row(100, "jobs")
def start_many(trial: Trial) -> None:
    start_many_of(trial, "echo")


@row(100, "jobs")
def batches(trial: Trial) -> None:
    start_many_of(trial, "echo_batch")


@row(100, "jobs")
def async_calls(trial: Trial) -> None:
    start_many_of(trial, "echo_async")


@row(100, "keys")
def keyed_limit(trial: Trial) -> None:
    start_many_of(trial, "echo_limited")


@row(30, "jobs")
def retries(trial: Trial) -> None:
    start_many_of(trial, "fail_once")


@row(3_000, "items")
def start_map(trial: Trial) -> None:
    with trial.timed():
        found = trial.function("echo").start_map(trial.words).result()
    assert found == trial.words


@row(100, "items")
def start_map_with_shared_argument(trial: Trial) -> None:
    prompt = trial.text(100_000)
    with trial.timed():
        found = local("length").start_map(trial.words, prompt=prompt).result()
    assert found == [len(word) + len(prompt) for word in trial.words]


@row(3_000, "items")
def results(trial: Trial) -> None:
    job = trial.ended_map()
    with trial.timed():
        found = list(job.results())
    assert found == trial.words


@row(3_000, "items")
def results_with_details(trial: Trial) -> None:
    job = trial.ended_map()
    with trial.timed():
        found = [(one.value, one.item) for one in job.results(details=True)]
    assert [value for value, _ in found] == trial.words


@row(10_000, "items")
def result_of_stopped_map(trial: Trial) -> None:
    job = trial.function("fail", max_failures=1).start_map(trial.words)
    job.wait()
    error = None
    with trial.timed():
        try:
            job.result()
        except ValueError as raised:
            error = raised
    assert "cannot read" in str(error)


@row(3_000, "KB")
def large_argument_and_result(trial: Trial) -> None:
    data = trial.random.randbytes(1_000 * trial.size)
    with trial.timed():
        found = trial.function("echo").start(data).result()
    assert found == data


@row(100, "jobs")
def gather_ended_jobs(trial: Trial) -> None:
    jobs = [trial.client.job(job.id) for job in trial.ended_jobs()]
    with trial.timed():
        found = tiflow.gather(jobs)
    assert found == trial.words


@row(20, "jobs")
def jobs_as_arguments(trial: Trial) -> None:
    with trial.timed():
        job = trial.function("echo").start(trial.words[0])
        for _ in trial.words[1:]:
            job = trial.function("echo").start(job)
        found = job.result()
    assert found == trial.words[0]


@row(200, "jobs")
def list_jobs(trial: Trial) -> None:
    jobs = trial.waiting_jobs()
    with trial.timed():
        found = trial.client.jobs(labels=trial.labels, limit=trial.size)
    assert {one.id for one in found} == {job.id for job in jobs}


@row(200, "jobs")
def cancel_jobs(trial: Trial) -> None:
    trial.waiting_jobs()
    with trial.timed():
        found = trial.client.cancel_jobs(labels=trial.labels)
    assert len(found.jobs) == trial.size


@row(100, "jobs")
def delete_jobs(trial: Trial) -> None:
    trial.ended_jobs()
    with trial.timed():
        found = trial.client.delete_jobs(labels=trial.labels)
    assert len(found.jobs) == trial.size


@row(5_000, "lines")
def logs(trial: Trial) -> None:
    with trial.timed():
        found = b"".join(chunk.data for chunk in trial.ended("print_all", trial.words).logs())
    assert found.decode().split() == trial.words


@row(500, "values")
def publish_and_follow(trial: Trial) -> None:
    with trial.timed():
        found = list(trial.function("publish_all").start(trial.words).follow("words"))
    assert found == trial.words


@row(100, "saves")
def checkpoints(trial: Trial) -> None:
    with trial.timed():
        found = trial.function("save_all").start(trial.words).result()
    assert found == trial.words[-1]


@row(100, "files")
def output_files(trial: Trial) -> None:
    with trial.timed():
        found = trial.ended("write_files", trial.words).files()
    assert len(found) == trial.size


@row(20, "schedules")
def schedules(trial: Trial) -> None:
    names = [f"{trial.name}-{number}" for number in range(trial.size)]
    with trial.timed():
        for name in names:
            trial.client.schedules.create(name, "breadth/echo", f"{trial.random.randrange(60)} 3 1 1 *", args=[name])
        found = {one.name for one in trial.client.schedules.list()}
        for name in names:
            trial.client.schedules.delete(name)
    assert found >= set(names)


@row(20, "runs")
def backfill(trial: Trial) -> None:
    schedules, first = trial.client.schedules, date(2001, 1, 1) + timedelta(trial.random.randrange(1_000))
    schedules.create(trial.name, "breadth/echo", "@daily", args=[1])
    with trial.timed():
        schedules.backfill(trial.name, first, first + timedelta(trial.size - 1), concurrency=4)
        eventually(lambda: schedules.get(trial.name).backfill.state == "ended", within_s=100, every_s=0.2)
    found = trial.client.jobs(schedule=trial.name, state="succeeded", limit=trial.size + 1)
    schedules.delete(trial.name)
    assert len(found) == trial.size
