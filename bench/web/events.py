"""The event stream: its delay, its cost for the leader, and the loss of a master. The size of a grid."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPException
from random import Random
from statistics import median, quantiles

from msgspec.structs import replace

from bench.processes import cpu_s
from tests.support.cluster import Cluster
from tests.support.event_stream import Subscriber
from tests.support.rest import WAITS, Http
from tests.unit.sched import support
from tiflow.master.views.tasks import get_grid
from tiflow.sched.state.model import CHUNK_TASKS, Ended

Rows = list[tuple[str, float, float]]
JOBS, SUBSCRIBERS, REQUESTS_PER_S, ROUNDS, ROUND_S = 150, 200, 50, 3, 3


def measure() -> Rows:
    with Cluster(masters=3, executors=2, slots=8) as cluster:
        return [*_grid(), *_cost(cluster), *_delay(cluster)]


def _grid() -> Rows:
    cluster, random = support.Cluster(), Random(1)
    job, state = cluster.submit(count=1_000_000), cluster.state
    state.groups[job.uid, "g"] = replace(state.groups[job.uid, "g"], cursor=1_000_000)
    for chunk in range(1_000_000 // CHUNK_TASKS):
        failed = sum(1 << index for index in random.sample(range(CHUNK_TASKS), CHUNK_TASKS // 100))
        state.ended[job.uid, "g", chunk] = Ended((1 << CHUNK_TASKS) - 1 - failed, failed)
    _, packed = asyncio.run(get_grid(state, job, "g"))
    return [("grid of 1,000,000 tasks, a random 1 % failed: KB sent", len(packed) / 1_000, 50)]


def _cost(cluster: Cluster) -> Rows:
    """The tasks sleep, because executors usually do not share their cores with the leader and its clients."""
    leader = cluster.wait_leader()
    http, term = Http.of(cluster, leader), cluster.status()[leader].term
    items = [f"0.{100 + index * 77 % 200}" for index in range(20_000)]  # equal tasks would end in waves
    http("POST", "jobs", {"id": "load", "argv": ["sleep", "{item}"], "items": items})

    def counters() -> tuple[float, float, int]:
        return time.monotonic(), cpu_s([cluster.pid(leader)]), http("GET", "jobs/load")["groups"][0]["succeeded"]

    def rates(subscribers: int) -> tuple[float, float]:
        with ExitStack() as stack:
            for _ in range(subscribers):  # the messages of a round fit into the buffers of the sockets
                stack.enter_context(closing(Subscriber(http, "topic=jobs&topic=executors&topic=grid:load/main")))
            before = counters()
            for number in range(1, ROUND_S * REQUESTS_PER_S + 1):
                if subscribers:
                    http("GET", ("jobs", "jobs/load", "executors")[number % 3] + "?consistency=stale")
                time.sleep(max(0, before[0] + number / REQUESTS_PER_S - time.monotonic()))
            took_s, used_s, tasks = (new - old for old, new in zip(before, counters(), strict=True))
        return used_s / took_s, tasks / took_s

    rates(0)  # the leader learns how long tasks take
    rounds = [(rates(0), rates(SUBSCRIBERS)) for _ in range(ROUNDS)]
    http("POST", "jobs/load/cancel")
    what = f"{SUBSCRIBERS} subscribers and {REQUESTS_PER_S} requests/s"
    return [
        (f"{what}: more cores of the leader", median(new[0] - old[0] for old, new in rounds), 0.25),
        (f"{what}: % fewer tasks/s", median(100 - 100 * new[1] / old[1] for old, new in rounds), 5),
        (f"{what}: elections", cluster.status()[leader].term - term, 0),
    ]


def _delay(cluster: Cluster) -> Rows:
    leader, random = cluster.wait_leader(), Random(1)
    http = Http.of(cluster, min(set(cluster.masters) - {leader}))

    def follow(stream: Subscriber) -> list[tuple[str, float]]:
        seen: list[tuple[str, float]] = []
        while "last" not in dict(seen):
            with closing(stream), suppress(OSError, HTTPException):
                while "last" not in dict(seen):
                    seen += [(one["job"]["id"], time.monotonic()) for one in stream.next()]
                break
            time.sleep(0.5)  # `retry` of the stream
            stream = Subscriber(http, "topic=jobs", stream.last_id)
        return [one for one in seen if one[0] != "load"]

    def submit(id: str) -> float:
        time.sleep(random.uniform(0, 0.05))
        while http.send("POST", "jobs", WAITS | {"id": id}, idempotency_key=id)[0] in (503, 504):
            time.sleep(0.02)
        return time.monotonic()

    with ThreadPoolExecutor() as threads:
        masters = (http, Http.of(cluster, leader))
        stays, moves = (threads.submit(follow, Subscriber(one, "topic=jobs")) for one in masters)
        committed_s = {f"j{number}": submit(f"j{number}") for number in range(JOBS)}
        killed_s = time.monotonic()
        cluster.kill(leader)
        submit("last")
    delays_ms = [(at_s - committed_s[id]) * 1_000 for id, at_s in stays.result() if id in committed_s]
    ids = [id for id, _ in moves.result()]
    return [
        ("from the commit of a change to a subscriber of a follower: p95 in ms", quantiles(delays_ms, n=20)[-1], 300),
        ("the leader is killed: s until its subscriber sees a new job", moves.result()[-1][1] - killed_s, 3),
        ("the leader is killed: lost or doubled events", sum(abs(ids.count(id) - 1) for id in committed_s), 0),
    ]
