"""Workflows react to timeouts, signals and cancellations while all slots are busy."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import tiflow
from tests.support.cluster import Cluster, eventually

WAIT_S = 60


@tiflow.task
def occupy(mark: Path) -> None:
    mark.touch()
    time.sleep(3_600)


@tiflow.task
def touch(mark: Path) -> None:
    mark.touch()


@tiflow.workflow
async def trip(mark: Path) -> str:
    try:
        async with asyncio.timeout(1):
            await asyncio.gather(occupy(mark), occupy(mark))
    except TimeoutError:
        return "timed out"
    return "booked"


@tiflow.workflow
def hold(released: Path) -> None:
    try:
        tiflow.sleep("1d")
    except tiflow.Canceled:
        touch(released)
        raise


@tiflow.workflow
def spin(gate: Path) -> str:
    tiflow.signal("go").result()
    while not gate.exists():
        pass
    return "done"


@contextmanager
def busy_slot(mark: Path) -> Iterator[None]:
    export = occupy.start(mark)
    eventually(mark.exists)
    yield
    export.cancel()


def wait_for_reason(job: tiflow.Job, text: str) -> None:
    eventually(lambda: any(text in one.summary for one in job.info().explanations))


def test_workflows_react_without_a_free_slot(new_cluster: Callable[..., Cluster], tmp_path: Path):
    with new_cluster(masters=1, executors=1, slots=1).client():
        assert trip.start(tmp_path / "booking").result(WAIT_S) == "timed out"

        released, gate = tmp_path / "released", tmp_path / "gate"
        holder, spinner = hold.start(released), spin.start(gate)
        wait_for_reason(holder, "sleep")
        wait_for_reason(spinner, "signal go")
        with busy_slot(tmp_path / "export"):
            spinner.signal("go")
            holder.cancel()
            wait_for_reason(spinner, "took too long for a spare process")
            wait_for_reason(holder, "to run its next step; the cleanup cannot work, so its grace period is paused")
            assert not released.exists()
            gate.touch()

        assert spinner.result(WAIT_S) == "done"
        assert holder.wait(WAIT_S).state == "canceled"
        assert released.exists()
