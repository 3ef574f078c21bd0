"""Common patterns of `async def` workflows, which continue after the leader and all executors were killed."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient

import tiflow
import tiflow.testing
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.work.agent import assistant
from tests.support.work.durable import note, wait_for

CONFIG = {"keepalive-ttl": "3s", "keepalive-interval": "300ms"}
LONG_S = 90 * SLOWDOWN


async def process(item: str, directory: Path) -> str:
    await note(directory / "log", f"fetch-{item}")
    converted = await wait_for(directory / "gate", item.upper())
    await note(directory / "log", f"store-{item}")
    return converted


@tiflow.workflow
async def process_all(items: list[str], directory: Path) -> list[str]:
    return await asyncio.gather(*(process(item, directory) for item in items))


def web_app(client: tiflow.Client) -> FastAPI:
    app = FastAPI()

    @app.get("/answers/{id}")
    def stream_answer(id: str) -> StreamingResponse:
        return StreamingResponse(client.job(id).follow("tokens"))

    return app


def has_run(job: tiflow.Job[Any], name: str, count: int) -> bool:
    return sum(step.name == name and step.state == "succeeded" for step in steps_of(job).steps) == count


def test_parallel_branches_and_an_agent_survive_the_leader_and_all_executors(new_cluster, tmp_path: Path):
    cluster: Cluster = new_cluster(slots=4, master_config=CONFIG)
    with ThreadPoolExecutor(1) as browser, tiflow.connect(cluster.master_addrs) as client:
        branches = process_all.start(["a", "b", "c"], tmp_path)
        agent = assistant.start("Can we eat outside?", tmp_path)
        response = browser.submit(TestClient(web_app(client)).get, f"/answers/{agent.id}")
        eventually(lambda: has_run(branches, "note", 3) and has_run(agent, "note", 2), within_s=LONG_S)

        for name in (cluster.wait_leader(), *cluster.executors):
            cluster.restart(name)
        (tmp_path / "gate").touch()
        agent.signal("approval", "booked")

        assert branches.result(timeout=LONG_S) == ["A", "B", "C"]
        assert json.loads(agent.result(timeout=LONG_S)) == {"weather": "sunny", "book_table": "booked"}
        assert response.result(LONG_S).text == agent.result()
        assert has_run(agent, "waiter.model", 2)
        tiflow.testing.replay(assistant, agent)

    effects = (tmp_path / "log").read_text().split()[::2]
    expected = [f"{action}-{item}" for action in ("fetch", "store") for item in "abc"]
    assert sorted(effects) == sorted([*expected, "weather", "book_table"])
