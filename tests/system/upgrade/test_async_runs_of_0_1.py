"""The one limit of stored data: an async run of 0.1 continues, unless today's event loop would take other steps."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import REPOSITORY, Cluster
from tests.system.upgrade.sites import Site

BIDS = """
import asyncio, time

@tiflow.task
def write(book, line):
    time.sleep(0.05)
    with open(book, "a") as file:
        print(line, file=file)

@tiflow.workflow
async def bid(book, seconds):
    deadline = asyncio.get_running_loop().time() + seconds
    await write(book, "prepared")
    await write(book, "late" if asyncio.get_running_loop().time() > deadline else "bid")
    async with asyncio.timeout(3_600):
        await tiflow.signal("sold")
    await write(book, "paid")
"""
TRIPS = """
import asyncio

@tiflow.task
def write(book, line, *inputs):
    with open(book, "a") as file:
        print(line, file=file)

@tiflow.workflow
async def trip(book, shape):
    write.submit(book, "unwanted", tiflow.signal("never")).cancel()
    try:
        async with asyncio.timeout(0.01):
            await write(book, "first", tiflow.signal("never"))
    except TimeoutError:
        await (write.submit if shape == "overlapped" else write)(book, "fallback")
    try:
        await write.submit(book, "paid", tiflow.signal("go"))
    finally:
        await write(book, "closed")
        if shape == "canceling":
            await tiflow.signal("end")
"""
#: Release 0.1.0 runs this script.
LEAVE_RUNS = """
import os
import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import eventually

book, client = os.environ["BOOK"], tiflow.connect()
client.apps.deploy("bids")
for id, seconds in ("early", 3_600), ("late", 0.04):
    job = client.function("bids/bid").options(id=id).start(f"{book}-{id}", seconds)
    eventually(lambda: "signal sold" in "".join(job.info().waiting), within_s=60)

client.apps.deploy("trips")
for shape in "same", "overlapped", "canceled", "canceling":
    job = client.function("trips/trip").options(id=shape).start(f"{book}-{shape}", shape)
    eventually(lambda: "go" in [step.name for step in steps_of(job).steps[:-1]], within_s=60)
job.cancel()
eventually(lambda: steps_of(job).steps[-1].name == "end", within_s=60)
"""


@pytest.fixture(scope="module")
def site(release: Callable[[str], Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("async"), release("0.1.0"), masters=1, executors=1)
    Cluster.living.add(site.cluster)
    try:
        write_app(site.work / "bids", BIDS, app="bids")
        write_app(site.work / "trips", TRIPS, app="trips")
        site.start()
        site.python("-c", LEAVE_RUNS)
        site.switch_to(REPOSITORY)
        yield site
    finally:
        site.cluster.stop()


def lines_of(site: Site, job: tiflow.Job) -> list[str]:
    return Path(f"{site.book}-{job.id}").read_text().split()


def test_an_async_workflow_continues_unless_the_new_clock_changes_its_steps(site: Site):
    same, changed = map(site.cluster.client().job, ("early", "late"))
    same.signal("sold")
    changed.signal("sold")

    same.result(timeout=120)
    with pytest.raises(tiflow.TaskFailed, match=r"step 2 .* loop.time\(\) now includes"):
        changed.result(timeout=120)
    assert lines_of(site, same) == ["prepared", "bid", "paid"]
    assert lines_of(site, changed) == ["prepared", "bid"]


def test_an_async_workflow_continues_unless_the_new_cancellation_changes_its_steps(site: Site):
    jobs = list(map(site.cluster.client().job, ("same", "overlapped", "canceled", "canceling")))
    same, overlapped, canceled, canceling = jobs
    same.signal("go")
    overlapped.signal("go")
    canceled.cancel()
    canceling.signal("end")

    assert [job.wait(timeout=120).state for job in jobs] == ["succeeded", "failed", "canceled", "canceled"]
    assert "now cancel as asyncio does" in overlapped.info().error
    books = [lines_of(site, job) for job in jobs]
    assert books == [["fallback", "paid", "closed"], ["fallback", "paid"], *[["fallback", "closed"]] * 2]
