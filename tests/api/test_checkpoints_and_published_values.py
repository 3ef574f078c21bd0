"""Checkpoints, `heartbeat` and published values. Most tests run both on a cluster and in eager mode."""

import asyncio
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

import tiflow
import tiflow.testing
from tests.support.cluster import eventually, leader_overview
from tiflow.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from tiflow.testing import eager_scheduler

pytestmark = pytest.mark.tier(2)
WAIT_S = 60


@pytest.fixture(params=[pytest.param("eager", marks=pytest.mark.tier(1)), "cluster"])
def anywhere(request: pytest.FixtureRequest) -> Iterator[None]:
    if request.param == "cluster":
        request.getfixturevalue("client")
        yield
        return
    with tiflow.testing.eager():
        yield


def counting_task(**options):
    """Each attempt adds one entry to the checkpoint, and fails until there are three."""

    @tiflow.task(**options)
    def count(name):
        attempt = tiflow.current()
        entries = [*(attempt.checkpoint or []), name]
        attempt.save(entries)
        assert attempt.checkpoint == entries
        if len(entries) < 3:
            raise ValueError("not yet")
        return "".join(entries)

    return count


def test_each_kind_of_call_continues_from_its_own_checkpoint(anywhere: None):
    count = counting_task(retries=2, backoff=0.001)

    @tiflow.workflow
    def steps(done=()):
        done = [*done, count("f"), *tiflow.gather(count.map(["g", "h"]))]
        if len(done) == 3:  # the steps of the next round have the same numbers
            tiflow.continue_as_new(done)
        return done

    jobs = [count.start("a"), count.start_map(["b", "c"]), steps.start()]

    assert tiflow.gather([count.submit("d"), *count.map(["e", "f"])], WAIT_S) == ["ddd", "eee", "fff"]
    assert tiflow.gather(jobs, WAIT_S) == ["aaa", ["bbb", "ccc"], ["fff", "ggg", "hhh"] * 2]
    assert [job.info().checkpoints for job in jobs] == [(), (), ()]


def test_a_retry_continues_from_the_checkpoint_unless_it_repeats_earlier_steps(client: tiflow.Client):
    count = counting_task()

    @tiflow.workflow
    def steps():
        return count(str(tiflow.uuid()))

    job, run = count.start("a"), steps.start()
    assert [(one.text, one.task) for one in job.wait(WAIT_S) and job.info().checkpoints] == [("['a']", 0)]
    for _ in range(2):
        job.retry()
        job.wait(WAIT_S)
    assert job.result() == "aaa"

    run.wait(WAIT_S)
    for from_step in (None, 1, None, None):
        assert [one.task for one in run.info().checkpoints] == [2]
        run.retry(from_step=from_step, confirm=True)
        run.wait(WAIT_S)
    assert run.result() == run.result()[:36] * 3


@pytest.mark.parametrize("options", [{}, {"timeout": WAIT_S}], ids=["local", "remote"])
def test_a_step_does_not_continue_the_work_of_other_arguments(client: tiflow.Client, tmp_path: Path, options):
    """The file stands for a deploy that changes the arguments."""
    count = counting_task(**options)

    @tiflow.workflow
    def steps():
        count((tmp_path / "table").read_text())

    checkpoints, job = [], None
    for table in "aab":
        (tmp_path / "table").write_text(table)
        if job is None:
            job = steps.start()
        else:
            job.retry()
        job.wait(WAIT_S)
        checkpoints += [one.text for one in job.info().checkpoints]

    assert checkpoints == ["['a']", "['a', 'a']", "['b']"]


def test_a_subprocess_of_a_step_shares_its_checkpoint(client: tiflow.Client):
    @tiflow.task
    def parent():
        tiflow.current().save(1)
        code = "import tiflow; tiflow.current().save(tiflow.current().checkpoint + 1)"
        subprocess.run([sys.executable, "-c", code], check=True)
        return tiflow.current().checkpoint

    @tiflow.workflow
    def steps():
        return parent.submit().result()

    assert steps.start().result(WAIT_S) == 2


def test_an_attempt_that_has_ended_cannot_save(client: tiflow.Client):
    @tiflow.task(retries=1, backoff=0.001)
    def overtaken():
        attempt = tiflow.current()
        if attempt.attempt == 1:
            attempt.save(attempt)
            raise ValueError
        first = attempt.checkpoint
        attempt.save("newer")
        with pytest.raises(FailedPrecondition, match=r"attempt 1 .* has ended"):
            first.save("older")
        return attempt.checkpoint

    @tiflow.task
    def leak():
        return tiflow.current()

    @tiflow.task
    def reuse(ended):  # this step has the same process and the same lease
        with pytest.raises(FailedPrecondition, match="has ended"):
            ended.save("older")

    @tiflow.workflow
    def steps():
        reuse(leak())
        tiflow.current().save(1)

    assert overtaken.start().result(WAIT_S) == "newer"
    with pytest.raises(FailedPrecondition, match="a workflow has no checkpoints"):
        steps.start().result(WAIT_S)


def test_a_stopped_attempt_can_still_save(client: tiflow.Client):
    @tiflow.task(grace=WAIT_S)
    def endless():
        try:
            tiflow.publish("ready", True)
            threading.Event().wait()
        finally:
            tiflow.current().save("stopped")

    job = endless.start()
    job.get("ready", WAIT_S)
    job.cancel()

    assert job.wait(WAIT_S).state == "canceled"
    assert [one.text for one in job.info().checkpoints] == ["'stopped'"]


@pytest.mark.parametrize("calls_per_worker", [1, 2])
def test_a_silent_attempt_is_stopped_and_retried(client: tiflow.Client, calls_per_worker: int):
    @tiflow.task(heartbeat=0.05, retries=1, backoff=0.001, calls_per_worker=calls_per_worker)
    async def hang():
        await asyncio.Event().wait()

    job = hang.start()

    with pytest.raises(tiflow.TaskFailed, match=r"timed out after 0\.05 s without a heartbeat"):
        job.result(WAIT_S)
    assert job.tasks()[0].attempt == 2


@pytest.mark.tier(3)
@pytest.mark.parametrize("calls_per_worker", [1, 2])
def test_each_kind_of_heartbeat_keeps_an_attempt_alive(client: tiflow.Client, calls_per_worker: int):
    @tiflow.task(heartbeat=4, calls_per_worker=calls_per_worker)
    async def hang_later():
        attempt = tiflow.current()
        for beat in (lambda: attempt.report(1), lambda: attempt.save(1), lambda: tiflow.publish("beat", 1)):
            until_s = time.monotonic() + 4.5
            while time.monotonic() < until_s:
                beat()
                await asyncio.sleep(0.05)
        await attempt.asave("hangs")
        await asyncio.Event().wait()

    job = hang_later.start()

    with pytest.raises(tiflow.TaskFailed, match=r"timed out after 4 s without a heartbeat"):
        job.result(WAIT_S)
    assert [one.text for one in job.info().checkpoints] == ["'hangs'"]


def test_a_workflow_publishes_each_value_once_however_often_it_is_replayed(anywhere: None):
    link = "https://pay.example/" + "k" * 280

    @tiflow.workflow
    def checkout():
        tiflow.publish("link", link)
        for _ in range(3):
            tiflow.publish("state", (tiflow.signal("state").result(), datetime(2030, 1, 1, tzinfo=UTC)))
        raise ValueError("declined")

    job = checkout.start()
    assert job.get("link", WAIT_S) == link
    with pytest.raises(TimeoutError, match="to publish 'state'"):
        job.get("state", timeout=0)
    states = job.follow("state")
    for state in "abc":
        job.signal("state", state)
        assert next(states) == job.get("state") == (state, datetime(2030, 1, 1, tzinfo=UTC))

    assert list(states) == []
    assert list(job.follow("link")) == [link]
    assert [state for state, _ in job.follow("state", start=1)] == ["b", "c"]
    assert [(one.name, one.count) for one in job.info().published] == [("link", 1), ("state", 3)]
    with pytest.raises(FailedPrecondition, match=r"without publishing 'other'.*failed.*declined"):
        job.get("other")


def test_a_reader_sees_where_a_retried_step_has_begun_again(anywhere: None):
    @tiflow.task(retries=1, backoff=0.001)
    def write(words):
        for word in words:
            tiflow.publish("words", word)
            if word == "b" and tiflow.current().attempt == 1:
                raise ValueError

    @tiflow.workflow
    def story():
        write("abc")
        tiflow.publish("words", "-")
        write("de")

    async def read(job):
        return [one async for one in job.follow("words", details=True)], await job.aget("words")

    values, newest = asyncio.run(read(story.start()))

    assert newest == "e"
    assert [one.position for one in values] == list(range(8))
    assert "".join(one.value.upper() if one.restarts else one.value for one in values) == "abAbc-de"
    assert [(one.task, one.attempt) for one in values] == [(1, 1)] * 2 + [(1, 2)] * 3 + [(0, 0), (3, 1), (3, 1)]


def test_values_arrive_while_their_task_runs_and_share_log_entries(client: tiflow.Client, tmp_path: Path):
    def in_child():
        tiflow.publish("child", 1)
        tiflow.publish("child", 2)
        os._exit(0)  # as when a pool terminates its processes

    @tiflow.task
    def stream():
        began_s = time.monotonic()
        for number in range(200):
            tiflow.publish("tokens", number)
            time.sleep(0.005)
        duration_s = time.monotonic() - began_s
        child = multiprocessing.get_context("fork").Process(target=in_child)
        child.start()
        child.join()
        eventually((tmp_path / "read").exists, within_s=WAIT_S)
        return duration_s

    revision = leader_overview(client).revision
    job = stream.start()
    tokens = job.follow("tokens")
    assert [next(tokens) for _ in range(200)] == list(range(200))
    (tmp_path / "read").touch()

    assert leader_overview(client).revision - revision < 15 + 10 * job.result(WAIT_S)
    assert list(job.follow("child")) == [1, 2]


def test_too_much_gets_a_clear_error(anywhere: None):
    @tiflow.task
    def many_names(count):
        for number in range(count):
            tiflow.publish(f"name-{number}", number)

    @tiflow.workflow
    def large():
        with suppress(InvalidArgument):
            tiflow.publish("lock", threading.Lock())
        tiflow.publish("large", b"x" * 70_000)

    many_names.start(100).result(WAIT_S)
    with pytest.raises(ResourceExhausted, match=r"'name-100'.* at most 100 names"):
        many_names.start(101).result(WAIT_S)
    with pytest.raises(InvalidArgument, match="value: must have at most 65536 bytes"):
        large.start().result(WAIT_S)


@pytest.mark.tier(1)
def test_a_workflow_that_continues_as_new_keeps_its_newest_values():
    @tiflow.task
    def count(start):
        for number in range(start, start + 700):
            tiflow.publish("numbers", number)

    @tiflow.workflow
    def forever(start=0):
        count(start)
        if start == 0:
            tiflow.publish("once", "kept")
        if start < 1_400:
            tiflow.continue_as_new(start + 700)

    with tiflow.testing.eager():
        job = forever.start()

        assert list(job.follow("numbers")) == list(range(400, 2_100))
        assert job.get("once") == "kept"
        with pytest.raises(FailedPrecondition, match="before position 400"):
            next(job.follow("numbers", start=399))


@pytest.mark.tier(1)
def test_continuing_as_new_makes_room_for_large_values(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(eager_scheduler, "_BOUNDS", replace(eager_scheduler._BOUNDS, published_bytes_max=40_000))

    @tiflow.workflow
    def forever(round=0):
        for name in "ab":
            tiflow.publish(name, [round] * 4_000)
        if round < 20:
            tiflow.continue_as_new(round + 1)

    with tiflow.testing.eager():
        job = forever.start()

        assert [values[0] for values in job.follow("b")] == [19, 20]
        assert [one.text for one in job.info().published] == ["<3.91 KiB>"] * 2  # a long list is not decoded


@pytest.mark.tier(1)
def test_a_plain_call_outside_the_cluster_has_a_checkpoint_of_its_own():
    @tiflow.task
    def twice():
        tiflow.publish("ignored", 1)
        before = tiflow.current().checkpoint
        tiflow.current().save({"row": 1})
        return before, tiflow.current().checkpoint

    assert twice() == twice() == (None, {"row": 1})
