"""Tests of the job type `fake` with `tiflow.testing`: its workers count exactly, whatever fails."""

import asyncio
import re
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiflow import testing
from tiflow.framework import Final
from tiflow.framework.types import find_type
from tiflow.job_types.fake import Fake, watch
from tiflow.job_types.fake.config import FakeConfig
from tiflow.job_types.fake.job import FakeWorker
from tiflow.job_types.fake.judge import behind
from tiflow.job_types.fake.protocol import Change
from tiflow.job_types.fake.source import BadRequest, Source

URL = "http://source:80"
POLL_S = 0.05


class FakeSource:
    """A source without HTTP, which uses the simulated clock. It can be made unavailable."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store = Source()
        self.unavailable = False
        monkeypatch.setattr(watch, "changes", self._changes)

    def change(self, workers: int, times: int = 1) -> None:
        for _ in range(times):
            for number in range(workers):
                self.store.put(f"key-{number}", f"value {self.store.put('other', 'x')}")

    async def _changes(self, source: tuple[str, int], key: str, after: int, wait_s: float) -> list[Change]:
        assert source == ("source", 80)
        deadline = asyncio.get_running_loop().time() + wait_s
        while True:
            if self.unavailable:
                raise watch.SourceUnavailable("connection refused")
            try:
                events = self.store.after(key, after, 0)
            except BadRequest as error:
                raise watch.SourceRejected(str(error)) from None
            if events or asyncio.get_running_loop().time() >= deadline:
                return events[:3]  # so that there are several pages
            await asyncio.sleep(POLL_S)


@pytest.fixture
def source(monkeypatch: pytest.MonkeyPatch) -> FakeSource:
    return FakeSource(monkeypatch)


def is_exact(job: testing.Job, source: FakeSource, workers: int) -> bool:
    statuses = {f"key-{number}": job.worker(f"worker-{number}").status for number in range(workers)}
    truth = {key: wanted for key, wanted in source.store.counts().items() if key in statuses}
    if behind(statuses, truth):
        return False
    for key, wanted in truth.items():
        source.store.forget(key, wanted["revision"])  # a worker that loses its checkpoint is now rejected
    return True


def test_workers_tick_to_their_target_and_the_job_returns_the_sums():
    async def scenario() -> None:
        async with testing.Job(Fake, {"worker-count": 3, "target-tick": 20}) as job:
            assert await job.result() == {"workers": 3, "ended": 3, "tick": 60, "count": 0}
            assert job.status == {"workers": 3, "ended": 3, "tick": 60, "count": 0, "attempt": 1}
            assert job.worker("worker-2").result == {"tick": 20, "revision": 0, "count": 0}
            assert 20 < asyncio.get_running_loop().time() < 25

    testing.run(scenario())


def test_a_worker_counts_the_changes_of_its_key_and_reports_the_last_value(source: FakeSource):
    async def scenario() -> None:
        async with testing.Job(Fake, {"worker-count": 2, "source-url": URL}) as job:
            await job.until(lambda: job.worker("worker-1").state == "running" if len(job.workers) == 2 else False)
            source.change(2, times=10)
            await job.until(lambda: is_exact(job, source, 2), within_s=30)
            status = job.worker("worker-1").status
            assert (status["key"], status["count"], status["attempt"], status["error"]) == ("key-1", 10, 1, "")
            assert status["value"] == source.store.counts()["key-1"]["value"]
            await job.until(lambda: job.status.get("count") == 20)
            shown = await job.request("GET", "/workers")
            assert f'"value":"{status["value"]}"'.encode() in shown.body.replace(b": ", b":")

    testing.run(scenario())


def test_a_worker_ends_when_it_has_counted_enough_changes(source: FakeSource):
    config = {"worker-count": 2, "source-url": URL, "target-tick": 3, "target-count": 7}

    async def scenario() -> None:
        async with testing.Job(Fake, config) as job:
            source.change(2, times=6)
            await asyncio.sleep(60)
            assert job.state == "running"
            assert job.worker("worker-0").status["tick"] == 3, "ticks stop at the target"
            source.change(2)
            assert await job.result() == {"workers": 2, "ended": 2, "tick": 6, "count": 14}

    testing.run(scenario())


def test_a_long_value_does_not_make_the_result_too_large(source: FakeSource):
    async def scenario() -> None:
        async with testing.Job(
            Fake, {"worker-count": 1, "source-url": URL, "target-tick": 2, "target-count": 1}
        ) as job:
            source.store.put("key-0", "v" * 1_024)
            assert (await job.result())["count"] == 1

    testing.run(scenario())


def test_workers_resume_from_their_checkpoints_after_injected_errors(
    source: FakeSource, monkeypatch: pytest.MonkeyPatch
):
    config = {
        "worker-count": 2,
        "target-tick": 100,
        "tick-interval": "100ms",
        "inject-error-interval": "3s",
        "source-url": URL,
    }

    async def scenario() -> None:
        async with testing.Job(Fake, config) as job:
            source.change(2, times=5)
            assert await job.result() == {"workers": 2, "ended": 2, "tick": 200, "count": 10}
            worker = job.worker("worker-0")
            assert worker.status["attempt"] >= 4
            assert "InjectedError: after 3s" in worker.error
            assert job.attempt == 1

    testing.run(scenario())


def test_an_unavailable_source_is_reported_and_retried(source: FakeSource):
    async def scenario() -> None:
        async with testing.Job(Fake, {"worker-count": 1, "source-url": URL}) as job:
            source.change(1)
            await job.until(lambda: bool(job.workers) and is_exact(job, source, 1))
            source.unavailable = True
            source.change(1, times=4)
            await job.until(lambda: job.worker("worker-0").status["error"] == f"source {URL}: connection refused")
            await asyncio.sleep(600)
            source.unavailable = False
            await job.until(lambda: is_exact(job, source, 1) and not job.worker("worker-0").status["error"], 5)
            assert job.worker("worker-0").attempt == 1

    testing.run(scenario())


def test_a_restarted_source_fails_the_job(source: FakeSource):
    """Exact counts are no longer possible. This must not be mistaken for a source without changes."""

    async def scenario() -> None:
        async with testing.Job(Fake, {"worker-count": 2, "source-url": URL}) as job:
            source.change(2)
            await job.until(lambda: len(job.workers) == 2 and is_exact(job, source, 2))
            source.store = Source()
            assert await job.ended() == "failed"
            assert "was restarted" in job.error

    testing.run(scenario())


def test_a_lost_checkpoint_fails_the_job(source: FakeSource):
    async def scenario() -> None:
        async with testing.Job(Fake, {"worker-count": 1, "source-url": URL}) as job:
            source.change(1, times=5)
            await job.until(lambda: bool(job.workers) and is_exact(job, source, 1))
            job.checkpoints.clear()
            job.kill("worker-0")
            assert await job.ended() == "failed"
            assert "are forgotten" in job.error

    testing.run(scenario())


def test_the_job_fails_even_if_the_job_master_missed_the_failure_of_a_worker(
    monkeypatch: pytest.MonkeyPatch,
):
    async def ignore(self: Fake, worker: Any) -> None:
        """Simulate a job master that died in this hook."""

    async def fail(self: FakeWorker) -> None:
        raise Final("bang")

    monkeypatch.setattr(Fake, "on_failed", ignore)
    monkeypatch.setattr(FakeWorker, "run", fail)

    async def scenario() -> None:
        async with testing.Job(Fake, {"worker-count": 2, "target-tick": 5}) as job:
            assert await job.ended() == "failed"
            assert job.error == "its job master failed: worker-0 is failed: bang"

    testing.run(scenario())


def test_checkpoints_contain_matching_revisions_and_counts(source: FakeSource):
    """So a worker may die at any time."""

    async def scenario() -> None:
        async with testing.Job(Fake, {"worker-count": 1, "source-url": URL, "tick-interval": "70ms"}) as job:
            for number in range(1, 50):
                source.change(1)
                await asyncio.sleep(0.13)
                kept = job.checkpoints.get("key-0")
                if kept is not None and kept["count"]:
                    history = source.store.after("key-0", 0, 0)
                    assert (kept["revision"], kept["value"]) == history[kept["count"] - 1], number

    testing.run(scenario())


@pytest.mark.tier(2)
@settings(max_examples=60, deadline=None)
@given(data=st.data(), seed=st.integers(0, 1 << 30))
def test_counts_are_exact_whatever_fails(data: st.DataObject, seed: int):
    workers = data.draw(st.integers(1, 4))
    config = {"worker-count": workers, "source-url": URL, "tick-interval": "300ms"}
    if data.draw(st.booleans()):
        config["inject-error-interval"] = data.draw(st.sampled_from(["400ms", "1700ms", "5s"]))

    async def scenario(source: FakeSource) -> None:
        executors = [f"e{number}" for number in range(20)]
        async with testing.Job(
            Fake,
            config,
            executors=executors,
            faults=data.draw(st.sampled_from([0.0, 0.1, 0.3])),
            latency_s=data.draw(st.sampled_from([0.001, 0.05])),
            rng=Random(seed),
        ) as job:
            source.change(workers)
            await job.until(lambda: len(job.workers) == workers and is_exact(job, source, workers), within_s=60)
            for _ in range(data.draw(st.integers(0, 8))):
                await asyncio.sleep(data.draw(st.floats(0, 3)))
                source.change(workers, data.draw(st.integers(0, 5)))
                names = ["", *job.workers]
                match data.draw(
                    st.sampled_from(["kill", "lose", "drain", "pause", "resume", "source down", "source up"])
                ):
                    case "kill":
                        job.kill(data.draw(st.sampled_from(names)))
                    case "lose":
                        job.lose(job.executors[0])
                    case "drain":
                        job.drain(job.executors[0])
                    case "pause":
                        job.pause()
                    case "resume":
                        job.resume()
                    case "source down":
                        source.unavailable = True
                    case "source up":
                        source.unavailable = False
            source.unavailable = False
            job.resume()
            source.change(workers)
            await job.until(
                lambda: job.state == "failed" or (len(job.workers) == workers and is_exact(job, source, workers)),
                within_s=60,
            )
            if job.state == "failed":
                assert "killed by SIGKILL" in job.error, "the job master was killed too often"

    with pytest.MonkeyPatch.context() as monkeypatch:
        testing.run(scenario(FakeSource(monkeypatch)))


@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({"workercount": 4}, "unknown key workercount = 4; did you mean worker-count?"),
        ({"worker-count": "4"}, 'worker-count = "4": must be a whole number'),
        ({"worker-count": 0}, "worker-count = 0: "),
        ({"worker-count": 1_001}, "worker-count = 1001: "),
        ({"target-tick": -1}, "target-tick = -1: "),
        ({"tick-interval": "0s"}, 'tick-interval = "0s": must be between 1ms and 1h'),
        ({"tick-interval": 5}, "tick-interval = 5: must be a string in quotes"),
        ({"checkpoint-interval": "soon"}, 'checkpoint-interval = "soon": is not a duration'),
        ({"inject-error-interval": "1d"}, 'inject-error-interval = "1d": must be between 0ms and 1h'),
        ({"inject-error-interval": "100ms"}, 'inject-error-interval = "100ms": must be longer than checkpoint'),
        ({"source-url": "http://"}, 'source-url = "http://": is empty'),
        ({"source-url": "http://host"}, 'source-url = "http://host": has no port'),
        ({"source-url": "https://host:1"}, "the source supports only http"),
        ({"key-prefix": "a b"}, 'key-prefix = "a b": must consist of at most 124 letters'),
        ({"key-prefix": "k" * 126}, "key-prefix = "),
        ({"target-count": 3, "target-tick": 1}, "target-count = 3: requires target-tick and source-url"),
    ],
)
def test_an_invalid_config_is_rejected_with_key_value_and_remedy(config: dict[str, Any], text: str):
    with pytest.raises(ValueError, match=re.escape(text)):
        Fake.check(config)


def test_an_empty_config_is_valid_and_durations_are_parsed():
    assert FakeConfig.of({}).worker_count == 4
    assert FakeConfig.of({"tick-interval": "250ms"}).tick_s == 0.25
    assert FakeConfig.of({"source-url": "http://[::1]:8080/"}).source == ("::1", 8080)


def test_the_type_is_found_by_its_name():
    assert find_type("fake") is Fake


def test_the_documentation_lists_every_key_with_its_default():
    text = (Path(__file__).resolve().parents[3] / "docs" / "reference" / "job-types.md").read_text()
    documented = dict(re.findall(r"^\| `([a-z-]+)` \| ([^|]+?) \|", text, re.MULTILINE))

    def shown(default: object) -> str:
        return "none" if default == "" else f'`"{default}"`' if isinstance(default, str) else f"{default}"

    assert documented == {field.encode_name: shown(field.default) for field in msgspec.structs.fields(FakeConfig)}
