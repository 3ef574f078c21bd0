"""Workers follow the declaration of their job master, through updates and crashes. Stuck members are replaced."""

import asyncio
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiflow import testing
from tiflow.errors import InvalidArgument
from tiflow.framework import JobMaster, Worker, WorkerSpec


class Shows(Worker):
    async def run(self) -> None:
        self.report(self.config | {"attempt": self.attempt})
        await asyncio.Event().wait()

    async def on_stop(self, reason: str) -> None:
        await asyncio.sleep(2)


class Declares(JobMaster):
    """Declares a worker for each key of its config."""

    worker = Shows

    async def run(self) -> None:
        await self.set_workers({name: {"value": value} for name, value in self.config.items()})
        assert list(self.workers) == list(self.config)
        await asyncio.Event().wait()


def running(job: testing.Job) -> dict[str, Any]:
    return {name: one.status.get("value") if one.state == "running" else None for name, one in job.workers.items()}


def test_only_workers_whose_declaration_differs_are_replaced_and_the_old_ones_end_first():
    async def scenario() -> None:
        old, new = {"same": {"a": 1, "b": 2}, "other": 1, "gone": 1}, {"same": {"b": 2, "a": 1}, "other": 2, "new": 1}
        async with testing.Job(Declares, old) as job:
            await job.until(lambda: running(job) == old)
            job.log.clear()

            await job.update(new)

            await job.until(lambda: running(job) == new)
            events = [" ".join(line.split()[1:3]) for line in job.log if "job master" not in line]
            assert (set(events[:2]), set(events[2:])) == (
                {"other stopped:", "gone stopped:"},
                {"other placed", "new placed"},
            )

    testing.run(scenario())


declarations = st.dictionaries(st.sampled_from("abc"), st.integers(1, 2))


@pytest.mark.tier(2)
@settings(max_examples=100, deadline=None)
@given(steps=st.lists(st.tuples(declarations, st.floats(0, 3), st.sampled_from(["", "a", None])), max_size=6))
def test_the_workers_match_the_last_declaration_whatever_is_interrupted(steps: list[Any]):
    async def scenario() -> None:
        async with testing.Job(Declares, faults=0.2, rng=Random(len(steps)), latency_s=0.05) as job:
            wanted: dict[str, int] = {}
            for wanted, pause_s, victim in steps:
                await job.update(wanted)
                await asyncio.sleep(pause_s)
                if victim in ("", *job.workers):
                    job.kill(victim)
            await asyncio.sleep(200)
            assert running(job) == wanted
            assert all("SIGKILL" in line for line in job.log if "failed" in line)

    testing.run(scenario())


def test_a_worker_that_is_declared_again_while_it_stops_runs_again():
    async def scenario() -> None:
        async with testing.Job(Declares, {"a": 1}) as job:
            for config in ({}, {"a": 1}):
                await asyncio.sleep(1)
                await job.update(config)
            await asyncio.sleep(10)
            assert (running(job), job.worker("a").attempt) == ({"a": 1}, 2)

    testing.run(scenario())


@pytest.mark.parametrize(
    ("workers", "text"),
    [
        ([{}], "must be a dict of configs by name"),
        ({None: {}}, "its name must be a string"),
        ({"master": {}}, 'other than "master"'),
        ({"a/1": {}}, "letters, digits"),
        ({"b": None}, "config = None: must be a dict"),
        ({"b": {"x": object()}}, "config cannot be encoded"),
        ({"b": {"x": "y" * (5 << 20)}}, "at most"),
        ({"b": WorkerSpec(kind="other")}, "must be one of the kinds"),
        ({"b": WorkerSpec(selectors="zone=eu")}, "must be a list"),
        ({"b": WorkerSpec(resources={"memory": "much"})}, "memory"),
        ({"b": WorkerSpec(retries=-2)}, "retries = -2"),
        ({f"w{n}": {} for n in range(1_000)}, "at most 999 workers"),
    ],
)
def test_an_invalid_declaration_changes_nothing(workers: Any, text: str):
    class Master(Declares):
        async def run(self) -> Any:
            await self.set_workers({"a": {}})
            try:
                await self.set_workers(workers)
            except ValueError as error:
                await asyncio.sleep(10)
                return str(error), self.workers["a"].state

    async def scenario() -> None:
        async with testing.Job(Master, retries=0) as job:
            error, state = await job.result()
            assert (text in error, state) == (True, "running"), error

    testing.run(scenario())


def test_a_key_that_is_not_updatable_is_refused_even_if_the_job_master_was_not_asked():
    class Master(Declares):
        updatable = ("a",)

    async def scenario() -> None:
        async with testing.Job(Master, {"a": 1, "b": 1}) as job:
            await job.until(lambda: running(job))
            with pytest.raises(InvalidArgument, match="b: cannot change"):
                await job.update({"a": 1})
            job.cancel()
            await job.ended()

            await job.update({"a": 2, "b": 2})
            job.retry()
            assert (await job.ended(), "b: cannot change" in job.error) == ("failed", True)

            await job.update({"a": 2, "b": 1})
            job.retry()
            await job.until(lambda: running(job) == {"a": 2, "b": 1})

    testing.run(scenario())


def test_a_promise_is_not_broken_while_set_workers_waits_for_the_masters():
    class Idle(Worker):
        async def run(self) -> None:
            pass

    class Master(JobMaster):
        worker = Idle

        async def run(self) -> None:
            self.expect_progress(10)
            await self.set_workers({"a": {}})
            self.expect_progress(None)

    async def scenario() -> None:
        async with testing.Job(Master, latency_s=100, retries=0) as job:
            await job.ended()
            assert not job.error

    testing.run(scenario())


@pytest.mark.parametrize(("latency_s", "pause_s", "stuck"), [(0.01, 2, False), (100, 2, False), (0.01, 4, True)])
def test_a_promise_is_broken_by_the_member_but_not_by_a_slow_database(latency_s: float, pause_s: float, stuck: bool):
    class Master(JobMaster):
        async def run(self) -> None:
            for _ in range(5):
                self.expect_progress(10)
                for _ in range(3):
                    await self.save("key", 1)
                    await asyncio.sleep(pause_s)
            self.expect_progress(None)
            await asyncio.sleep(100)

    async def scenario() -> None:
        async with testing.Job(Master, latency_s=latency_s, retries=0) as job:
            await job.ended()
            assert job.error == "its job master failed: stuck: no progress within the promised 10 s" * stuck

    testing.run(scenario())
