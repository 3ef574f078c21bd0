"""Tasks and waits outlast an outage of real masters, while new starts fail without an effect."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.cluster import eventually
from tiflow.errors import Unavailable

LONG_S = 90
REQUESTS = ("save", "publish", "start", "result")


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("silent", marks=pytest.mark.tier(2)),
        pytest.param("refused", marks=pytest.mark.tier(3)),
        pytest.param("no quorum", marks=pytest.mark.tier(3)),
    ],
)
def test_whatever_waits_outlasts_an_outage(new_cluster: Any, tmp_path: Path, monkeypatch: Any, kind: str):
    @tiflow.task(heartbeat=3)
    def work(what: str) -> None:
        from tiflow.client import connect

        for own in (connect.current_client(), connect.client_of_worker()):
            own.services.masters.timeout_s = 2
        while not (tmp_path / "down").exists():
            (tmp_path / what).touch()
            tiflow.current().report(0)
            time.sleep(0.05)
        if what == "save":
            tiflow.current().save(1)
        elif what == "publish":
            tiflow.publish("progress", 1)
        elif what == "start":
            tiflow.command(["true"]).start()
        else:
            connect.current_client().job("ended").result()

    @tiflow.workflow
    def approval() -> None:
        tiflow.publish("state", "waiting")
        tiflow.signal("go").result()
        tiflow.publish("end", True)

    async def awaited() -> None:
        await run

    monkeypatch.setattr("tiflow.client.futures.runner.CLIENT_TTL_S", 4)
    cluster = new_cluster(masters=3 if kind == "no quorum" else 1, executors=1, slots=8)
    victims = cluster.masters[:2]
    with ThreadPoolExecutor(16) as threads, cluster.client() as client:
        tiflow.command(["true"]).options(id="ended").start().wait(LONG_S)
        run = approval.start()
        jobs = [work.start(what) for what in REQUESTS]
        futures = [work.submit("submitted")]
        eventually(lambda: all((tmp_path / what).exists() for what in (*REQUESTS, "submitted")), within_s=LONG_S)
        client.admin.hold("5m")

        for name in victims:
            (cluster.pause if kind == "silent" else cluster.kill)(name)
        try:
            (tmp_path / "down").touch()
            client.services.masters.timeout_s = 1
            waits = [run.result, run.wait, lambda: list(run.follow("state")), lambda: run.get("end", "1h")]
            waits += [lambda: asyncio.run(awaited()), lambda: list(jobs[0].logs(follow=True))]
            futures += [*map(threads.submit, waits), work.submit("late")]
            with pytest.raises(TimeoutError):
                run.wait(6)  # longer than the timeouts, the heartbeat and the lease of the submitted calls
            with pytest.raises(Unavailable, match="was not sent"):
                tiflow.command(["true"]).start()
            futures.append(tiflow.task(len).submit(bytes(1 << 20)))
            with pytest.raises(TimeoutError):
                futures[-1].result(2)
        finally:
            client.services.masters.timeout_s = LONG_S
            for name in victims:
                (cluster.resume if kind == "silent" else cluster.restart)(name)
            # even after a failure, because the threads would wait forever
            eventually(lambda: [run.signal("go")], LONG_S, retry=(Unavailable,))

        for one in (*futures, *jobs):
            one.result(LONG_S)
        assert {job.tasks()[0].attempt for job in jobs} == {1}
        assert sum(job.id.startswith("true-") for job in client.jobs()) == 1
