"""Partitioned jobs do all their work, and write it to their target once, whatever happens to their workers."""

import asyncio
from collections.abc import Callable
from datetime import date
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiflow import testing
from tiflow.framework import Done, Partitioned, ranges


@given(start=st.integers(-50, 50), stop=st.integers(-50, 50), count=st.integers(1, 20))
def test_ranges_contain_each_number_once(start: int, stop: int, count: int):
    parts = [range(*ends) for ends in ranges(start, stop, count)]
    assert [number for part in parts for number in part] == list(range(start, stop))
    assert max(map(len, parts)) - min(map(len, parts)) <= 1


@pytest.mark.tier(2)
@settings(max_examples=40, deadline=None)
@given(steps=st.lists(st.tuples(st.floats(0, 1), st.sampled_from([1, 3, 9, "restart", "", "worker-0"])), max_size=6))
def test_the_result_is_exact_and_only_crashes_repeat_a_step(steps: list[Any]):
    visited = []

    class Collects(Partitioned):
        def partitions(self) -> Any:
            return ranges(0, 60, 4)

        def step(self, partition: Any, cursor: Any) -> Any:
            cursor = cursor or []
            cursor.append(partition[0] + len(cursor))  # changes the cursor in place
            visited.append(cursor[-1])
            self.count("steps")
            return Done(cursor) if cursor[-1] + 1 == partition[1] else cursor

    async def scenario() -> None:
        async with testing.Job(Collects, latency_s=0.1, faults=0.1, rng=Random(len(steps))) as job:
            for pause_s, what in steps:
                await asyncio.sleep(2 * pause_s)
                if isinstance(what, int):
                    await job.update({"workers": what})
                elif what == "restart":
                    job.retry()
                elif what in ("", *job.workers):
                    job.kill(what)
            assert await job.result() == [list(range(*ends)) for ends in ranges(0, 60, 4)]
            assert len(visited) <= 60 + sum(what == "worker-0" for _, what in steps)

    testing.run(scenario())


def test_an_idle_partition_is_polled_and_does_not_delay_the_others():
    steps = []

    class Polls(Partitioned):
        poll_s = 10

        def partitions(self) -> Any:
            return ["idle", "busy"]

        def step(self, partition: Any, cursor: Any) -> Any:
            steps.append(partition)
            return 0 if partition == "idle" else Done() if cursor == 50 else (cursor or 1) + 1

    async def scenario() -> None:
        async with testing.Job(Polls, {"workers": 1}) as job:
            await asyncio.sleep(25)
            assert (steps.count("idle"), steps.count("busy"), job.worker("worker-0").status["done"]) == (4, 50, "1/2")

    testing.run(scenario())


@pytest.mark.parametrize(
    ("config", "partitions", "step", "text"),
    [
        ({"workers": 0}, [1], Done, "workers = 0: must be a whole number between 1 and 999"),
        ({}, None, Done, "partitions returned None"),
        ({}, range(10**9), Done, "more than 5000"),
        ({}, [range(3)], Done, "partitions returned range(0, 3), which cannot be saved"),
        ({}, [1], lambda job: None, "step returned None"),
        ({}, [1], lambda job: {"day": date(2026, 1, 1)}, "which cannot be saved"),
        ({}, [1], lambda job: next(iter(())), "StopIteration"),
        ({}, [1], lambda job: Done(bytes(5 << 20)), "step must return at most"),
        ({}, [1], lambda job: job.target, "only if target_url"),
    ],
)
def test_mistakes_fail_the_job_with_the_reason(config: Any, partitions: Any, step: Callable[..., Any], text: str):
    wrong = type("Wrong", (Partitioned,), {"partitions": lambda job: partitions, "step": lambda job, *_: step(job)})

    async def scenario() -> None:
        async with testing.Job(wrong, config, retries=0) as job:
            assert await job.ended() == "failed"
            assert text in job.error

    testing.run(scenario())


def test_a_failing_partition_stops_no_other_and_a_typo_can_be_corrected_before_the_work_begins():
    class Poisoned(Partitioned):
        def partitions(self) -> Any:
            return range(self.config["count"])

        def step(self, partition: Any, cursor: Any) -> Any:
            assert not hasattr(self, "broken")
            if partition == 0:
                self.broken = True
                raise KeyError("poison")
            return Done() if partition == 1 else 0

    async def scenario() -> None:
        async with testing.Job(Poisoned, {"cuont": 3}) as job:
            await asyncio.sleep(5)
            await job.update({"count": 3, "workers": 1})
            await asyncio.sleep(100)
            worker = job.worker("worker-0")
            assert worker.status == {"done": "1/3", "failing": 1, "error": "partition 0: KeyError: 'poison'"}
            assert worker.attempt == 1

    testing.run(scenario())


@pytest.mark.tier(2)
def test_all_partitions_are_served_while_slots_are_missing_and_the_workers_return_with_them():
    served: dict[int, str] = {}

    class Endless(Partitioned):
        def partitions(self) -> Any:
            return range(8)

        def step(self, partition: Any, cursor: Any) -> Any:
            served[partition] = self.name
            return 0

    async def scenario() -> None:
        async with testing.Job(Endless, {"workers": 4}) as job:
            for slots, workers in ((3, 2), (4, 3), (9, 4)):
                job.slots = slots
                await asyncio.sleep(20)
                served.clear()
                job.log.clear()
                await job.update({"workers": 4})
                await asyncio.sleep(60)
                assert (len(served), len(set(served.values()))) == (8, workers)
                assert not [line for line in job.log if "worker-" in line], "a new job master restarts none"

    testing.run(scenario())
