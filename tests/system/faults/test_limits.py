"""Limits hold while masters and executors are killed, according to the tasks' own record of when they ran."""

import itertools
import time
from collections import defaultdict
from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import eventually

pytestmark = pytest.mark.tier(2)


def most_at_once(spans: list[tuple[float, float]]) -> int:
    return max(sum(began <= at <= ended for began, ended in spans) for at, _ in spans)


def test_no_limit_is_exceeded_when_the_leader_and_an_executor_are_killed(new_cluster, tmp_path: Path):
    cluster, record = new_cluster(masters=3, executors=3), tmp_path / "record"
    record.touch()
    killed = tmp_path / "killed"
    limits = [tiflow.Limit("all", concurrency=2), tiflow.Limit("each", concurrency=1, key="customer")]

    @tiflow.task(limit=limits)
    def work(customer, number):
        for _ in range(10):  # an attempt that is killed leaves its last sign of life
            with open(record, "a") as file:
                file.write(f"{customer} {number}/{tiflow.current().attempt} {time.monotonic()}\n")
            time.sleep(0.02)
        while number == 39 and not killed.exists():  # so that the jobs cannot end before the faults
            time.sleep(0.02)
        return number

    def wait_for_lines(count: int) -> None:
        eventually(lambda: record.read_text().count("\n") >= count, within_s=120)

    with cluster.client():
        customers = list(itertools.islice(itertools.cycle("aabc"), 20))
        jobs = [work.start_map(customers, range(first, first + 20)) for first in (0, 20)]
        wait_for_lines(45)
        cluster.kill(cluster.wait_leader())
        wait_for_lines(145)
        running = eventually(lambda: [task for job in jobs for task in job.tasks(state="running")], within_s=120)
        cluster.kill_host(running[0].executor)
        killed.touch()
        assert tiflow.gather(jobs, 180) == [list(range(20)), list(range(20, 40))]

    times = defaultdict(list)
    for line in record.read_text().splitlines():
        customer, attempt, at = line.split()
        times[customer, attempt].append(float(at))
    spans = {attempt: (min(signs), max(signs)) for attempt, signs in times.items()}
    assert most_at_once(list(spans.values())) <= 2
    for customer in "abc":
        assert most_at_once([span for (owner, _), span in spans.items() if owner == customer]) == 1
