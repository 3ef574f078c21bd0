"""Functions with `batch_size`, whose calls a worker process joins into batches."""

import asyncio
import datetime
import os
import signal
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.exec.worker.collector import Collector
from tiflow.python import running
from tiflow.sdk.batches import Batched
from tiflow.testing import EagerClient

pytestmark = pytest.mark.production

WAIT_S = 120
NEVER = "1h"  #: as `batch_wait`, so that only a full batch begins


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=2) as one:
        yield one


@pytest.fixture
def client(cluster: Cluster) -> Iterator[tiflow.Client]:
    with cluster.client() as one:
        yield one


def note(directory: Path, items: list) -> None:
    with (directory / "batches").open("a") as file:
        file.write(f"{os.getpid()} {len(items)}\n")


def sizes(directory: Path) -> list[int]:
    file = directory / "batches"
    return [int(line.split()[1]) for line in file.read_text().splitlines()] if file.exists() else []


def answer(items: list[tuple[Path, int]]) -> list:
    note(items[0][0], items)
    print("batch of", len(items))
    return [ValueError(number) if number == 5 else number * number for _, number in items]


@tiflow.task(batch_size=4, batch_wait=NEVER)
def square(items):
    return answer(items)


@tiflow.task(batch_size=4, batch_wait=NEVER)
async def asquare(items):
    return answer(items)


def outcomes(futures) -> list:
    values = tiflow.gather(futures, timeout=WAIT_S, return_exceptions=True)
    return [type(value) if isinstance(value, Exception) else value for value in values]


@tiflow.workflow
def squares(task, items):
    return outcomes(task.map(items))


@pytest.mark.parametrize("task", [square, asquare], ids=["plain", "async"])
@pytest.mark.parametrize("way", ["start", "map", "start_map", "steps"])
def test_each_call_gets_its_own_result_or_exception(way, task, client, tmp_path: Path):
    items = [(tmp_path, number) for number in range(8)]
    if way == "start":
        jobs = task.start_many(items)
        found = outcomes(jobs)
        assert all(b"batch of 4\n" in b"".join(chunk.data for chunk in job.logs()) for job in jobs)
    elif way == "map":
        found = outcomes(task.map(items))
    elif way == "start_map":
        results = task.options(max_failures=1).start_map(items).results(details=True)
        found = [
            one.value if one.state == "succeeded" else ValueError for one in sorted(results, key=lambda r: r.index)
        ]
    else:
        found = squares.start(task, items).result(WAIT_S)

    assert found == [0, 1, 4, 9, 16, ValueError, 36, 49]
    assert sizes(tmp_path) == [4, 4]


def test_closures_with_other_values_share_no_batch(client):
    def adder(offset: int):
        return tiflow.task(batch_size=2, batch_wait=NEVER)(lambda numbers: [offset + one for one in numbers])

    ten, hundred = adder(10), adder(100)
    futures = [ten.submit(1), hundred.submit(1), ten.submit(2), hundred.submit(2)]

    assert tiflow.gather(futures, timeout=WAIT_S) == [11, 101, 12, 102]


@tiflow.task(batch_size=2, batch_wait=NEVER)
def misbehave(ways):
    attempt = tiflow.current()
    match ways[0]:
        case "snoozes" if attempt.attempt == 1:
            raise tiflow.Snooze(0)
        case "raises":
            raise LookupError
        case "is short":
            return [1]
        case "reads its key":
            return [attempt.key] * 2
        case "saves":
            attempt.save(1)
        case "publishes":
            tiflow.publish("name", 1)
        case "submits":
            tiflow.task(abs).submit(1)
        case "waits":
            tiflow.task(abs).start(1).result()
        case "gathers":
            tiflow.gather([tiflow.task(abs).start(1)])
    return [attempt.attempt] * 2


@pytest.mark.parametrize(
    ("way", "outcome"),
    [
        ("snoozes", 2),
        ("raises", LookupError),
        ("is short", ValueError),
        *((way, FailedPrecondition) for way in ("reads its key", "saves", "publishes")),
        *((way, FailedPrecondition) for way in ("submits", "waits", "gathers")),
    ],
)
def test_what_a_batch_raises_applies_to_all_its_calls(client, way: str, outcome: object):
    assert outcomes(misbehave.start_many([way, way])) == [outcome, outcome]


@pytest.mark.tier(1)
async def test_the_exception_of_a_batch_does_not_collect_the_frames_of_all_its_calls():
    async def fail(items):
        raise LookupError

    function = Batched(fail, 4, NEVER)
    collector = Collector(asyncio.get_running_loop(), Mock())

    async def frames_of_call(id: int) -> list[str]:
        collector.expect(Mock(id=id, key=(id, 0), stopped=False, rate_waste=0), function, 4)
        with pytest.raises(LookupError) as raised:
            await function(id)
        return [frame.name for frame in traceback.extract_tb(raised.value.__traceback__)]

    for frames in await asyncio.gather(*map(frames_of_call, range(4))):
        assert frames.count("frames_of_call") == 1
        assert frames[-1] == "fail"


def test_the_timeout_does_not_count_the_collecting(client):
    """The lone call waits longer than its timeout. A slow machine can only make that wait longer."""
    lone = tiflow.task(batch_size=100, batch_wait="3s", timeout="2s")(lambda items: items)

    assert lone.start("alone").result(WAIT_S) == "alone"


@tiflow.task(batch_size=2, batch_wait=NEVER, grace=0)
def gated(directories):
    note(directories[0], directories)
    while not ((directories[0] / "gate").exists() or tiflow.current().stop_reason):
        time.sleep(0.02)
    return [tiflow.current().attempt] * 2


@tiflow.task(batch_size=2, batch_wait=NEVER, grace=0)
async def agated(directories):
    note(directories[0], directories)
    while not (directories[0] / "gate").exists():  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return [tiflow.current().attempt] * 2


@pytest.mark.parametrize("task", [gated, agated], ids=["plain", "async"])
def test_a_canceled_call_does_not_stop_the_others(client, task, tmp_path: Path):
    pair = task.start_many([tmp_path] * 2)
    eventually(lambda: sizes(tmp_path))
    waiting = task.start(tmp_path)
    eventually(lambda: waiting.info().running)

    pair[0].cancel()
    waiting.cancel()
    assert waiting.wait(timeout=WAIT_S).state == "canceled", "a call without a batch ends at once"
    # By the end of this timeout, the grace period of the canceled call is over too.
    with pytest.raises(tiflow.TaskFailed, match="timed out"):
        tiflow.task(time.sleep, timeout="1s").start(WAIT_S).result(WAIT_S)
    assert not pair[0].info().ended
    (tmp_path / "gate").touch()

    assert pair[1].result(WAIT_S) == 1
    assert pair[0].wait(timeout=WAIT_S).state == "canceled"
    assert sizes(tmp_path) == [2]


@tiflow.task(batch_size=2, batch_wait=NEVER)
def start_follow_ups(directories):
    attempt = tiflow.current()
    tiflow.task(abs).start(0)  # this opens a stream with the token of the first call
    (directories[0] / "first").write_text(attempt.job_id)
    note(directories[0], directories)
    while not running.stop_reason_of(attempt.calls[0]):
        time.sleep(0.02)
    (directories[0] / "stopped").touch()
    while not (directories[0] / "gate").exists():
        time.sleep(0.02)
    return [tiflow.task(abs).start(-1).id] * 2


def test_a_batch_can_start_jobs_after_its_first_call_was_canceled(client, tmp_path: Path):
    pair = start_follow_ups.start_many([tmp_path] * 2)
    eventually(lambda: sizes(tmp_path))
    first, other = sorted(pair, key=lambda job: job.id != (tmp_path / "first").read_text())

    first.cancel()
    eventually((tmp_path / "stopped").exists)
    later = start_follow_ups.start(tmp_path)
    eventually(lambda: later.info().running)
    later.cancel()
    later.wait(timeout=WAIT_S)  # the process handles stops in order, so it is done with the first one
    (tmp_path / "gate").touch()

    assert client.job(other.result(WAIT_S)).result(WAIT_S) == 1


@tiflow.task(batch_size=2, batch_wait=NEVER, timeout="2s", grace=0)
def may_hang(items):
    if "hangs" in items:
        time.sleep(10 * WAIT_S)
    return items


def test_a_batch_that_hangs_is_killed_although_other_calls_wait(client):
    hung = may_hang.start_many(["hangs", "neighbor"])
    eventually(lambda: all(job.info().running or job.info().ended for job in hung))
    waiting = may_hang.start_many(["third", "fourth"])

    assert outcomes([*hung, *waiting]) == [tiflow.TaskFailed, tiflow.TaskFailed, "third", "fourth"]


@tiflow.task(batch_size=100, batch_wait="2s")
def embed(items):
    directory = items[0][0]
    note(directory, items)
    if any(number < 0 for _, number in items):
        os._exit(3)
    while (directory / "held").exists():
        time.sleep(0.02)
    return [number * number for _, number in items]


def start_waiting(cluster: Cluster, directory: Path, numbers) -> list[tiflow.Job]:
    """Start jobs that all wait before the first one runs."""
    cluster.cli("executor", "drain", "e1", check=True)
    jobs = embed.start_many([(directory, number) for number in numbers])
    cluster.cli("executor", "drain", "e1", "--undo", check=True)
    return jobs


def test_an_item_that_crashes_its_process_fails_alone(client, cluster: Cluster, tmp_path: Path):
    numbers = [*range(37), -1, *range(38, 100)]
    jobs = start_waiting(cluster, tmp_path, numbers)

    assert outcomes(jobs) == [tiflow.TaskFailed if number < 0 else number * number for number in numbers]
    assert "exit code 3" in jobs[37].info().error
    assert sizes(tmp_path)[0] == 100
    assert len(sizes(tmp_path)) <= 1 + 20
    assert b"in a batch of at most 50" in b"".join(chunk.data for chunk in jobs[0].logs())


def test_each_job_gets_its_result_although_a_worker_and_an_executor_are_killed(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1)
    with cluster.client():
        (tmp_path / "held").touch()
        jobs = start_waiting(cluster, tmp_path, range(300))
        eventually(lambda: sizes(tmp_path))
        os.kill(int((tmp_path / "batches").read_text().split()[0]), signal.SIGKILL)
        eventually(lambda: len(sizes(tmp_path)) > 1)
        cluster.kill_host("e1")
        (tmp_path / "held").unlink()
        cluster.restart("e1")

        assert outcomes(jobs) == [number * number for number in range(300)]


@pytest.mark.tier(3)
def test_ten_thousand_waiting_jobs_need_few_batches(client, cluster: Cluster, tmp_path: Path):
    jobs = start_waiting(cluster, tmp_path, range(10_000))

    assert tiflow.gather(jobs, timeout=5 * WAIT_S) == [number * number for number in range(10_000)]
    assert sum(sizes(tmp_path)) == 10_000
    assert len(sizes(tmp_path)) <= 130


APP = """
import datetime

@tiflow.task(batch_size=2, batch_wait="1h")
def weekday(days: "list[datetime.date]"):
    return [day.isoweekday() for day in days]

@tiflow.workflow
def plan(day: datetime.date):
    return weekday(day)
"""


def test_a_deployed_function_takes_one_item_of_its_type(client, cluster: Cluster, tmp_path: Path):
    client.apps.deploy(write_app(tmp_path, APP))
    days = [datetime.date(2030, 5, 1), datetime.date(2030, 5, 2)]
    job = client.function("shop/weekday").start(days[0])

    assert cluster.cli("job", "run", "shop/weekday", "2030-05-02", check=True).stdout == "4\n"
    assert job.result(WAIT_S) == 3
    assert outcomes(client.function("shop/plan").start_many(days)) == [3, 4], "the steps of two runs share a batch"
    with pytest.raises(tiflow.TaskFailed, match="batch_size: conflicts with at_most_once"):
        client.function("shop/weekday").options(at_most_once=True).start("2030-05-02").result(WAIT_S)


@pytest.mark.tier(1)
async def test_a_direct_call_and_a_call_in_eager_mode_are_batches_of_one(tiflow_eager: EagerClient, tmp_path: Path):
    assert square((tmp_path, 2)) == await asquare((tmp_path, 2)) == square.start((tmp_path, 2)).result() == 4
    assert square(items=(tmp_path, 3)) == 9
    assert sizes(tmp_path) == [1] * 4
    with pytest.raises(ValueError, match="has returned 2 results for 1 items"):
        misbehave("returns two")
    with pytest.raises(TypeError, match="a value of type dict"):
        tiflow.task(batch_size=2)(lambda items: {"one": 1})("one")


@pytest.mark.tier(1)
@pytest.mark.parametrize(
    "options",
    [
        {"at_most_once": True},
        {"heartbeat": "1m"},
        {"calls_per_worker": 3},
        {"recycle_after": 1},
        {"limit": tiflow.Limit("line", concurrency=1, ordered=True)},
    ],
    ids=lambda options: next(iter(options)),
)
def test_options_that_conflict_with_batches_are_refused(options: dict):
    with pytest.raises(InvalidArgument, match="conflicts with"):
        tiflow.task(batch_size=2, **options)(answer)
    with pytest.raises(InvalidArgument, match="conflicts with"):
        square.options(**options)


@pytest.mark.tier(1)
def test_mistakes_in_the_options_of_batches_are_named():
    with pytest.raises(InvalidArgument, match="needs a function with one parameter"):
        tiflow.task(batch_size=2)(lambda items, model: items)
    with pytest.raises(InvalidArgument, match="has no effect without batch_size"):
        tiflow.task(batch_wait="1s")(answer)
    with pytest.raises(InvalidArgument, match="batch_size"):
        tiflow.task(batch_size=0)(answer)
    with pytest.raises(TypeError, match=r"only @tiflow\.task"):
        square.options(batch_size=10)


@tiflow.task(batch_size=2, batch_wait=NEVER)
def measure(texts: list[str]) -> list[int]:
    return [len(text) for text in texts]


def test_a_list_in_place_of_an_item_fails_only_its_call(client):
    assert outcomes(measure.start_many([["a", "b"], "abc", "d"])) == [TypeError, 3, 1]


@pytest.mark.tier(1)
def test_a_list_is_refused_only_if_the_hint_names_its_items():
    def vectors(items: list[list[object]]):
        return items

    def anything(items: list[object]):
        return items

    with pytest.raises(TypeError, match=r"one item, not a list; .* measure\.map\(items\)"):
        measure(["a", "b"])
    for function in (vectors, anything, lambda items: items):
        assert tiflow.task(batch_size=2)(function)([["a"]]) == [["a"]]


@pytest.mark.tier(1)
@pytest.mark.parametrize(("task", "kind"), [(square, Mock), (asquare, Mock), (asquare, AsyncMock)])
def test_a_replacement_takes_a_list_like_the_function(tiflow_eager: EagerClient, task, kind):
    fake = kind(return_value=[7])
    tiflow_eager.replace(task, fake)

    assert task.start(items="abc").result() == 7
    fake.assert_called_once_with(["abc"])


@pytest.mark.tier(1)
@pytest.mark.parametrize("name", ["batchsize", "batch_timeout", "max_batch_size", "wait_ms"])
def test_a_misspelled_option_of_batches_leads_to_the_right_names(name: str):
    with pytest.raises(TypeError, match=r"batch_size=.*batch_wait="):
        tiflow.task(**{name: 2})(answer)


@pytest.mark.tier(1)
def test_a_method_and_a_wrapper_have_their_own_remedies():
    with pytest.raises(InvalidArgument, match="move the method out of its class"):
        tiflow.task(batch_size=2)(lambda self, items: items)
    with pytest.raises(InvalidArgument, match=r"must use functools\.wraps"):
        tiflow.task(batch_size=2)(lambda *args, **kwargs: args)
