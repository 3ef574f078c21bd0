"""A script whose functions keep state in their worker processes."""

import asyncio
import functools
import os
import sys

import tiflow

RATE = 1
CACHE: dict[str, int] = {}


class Predictor:
    model = None

    def __call__(self, _: int) -> tuple[bool, int]:
        must_load = self.model is None
        self.model = abs
        return must_load, os.getpid()


def cached(_: int) -> tuple[bool, int]:
    must_load = not CACHE
    CACHE["model"] = 1
    return must_load, os.getpid()


async def shared(gate: str) -> tuple[int, int, int]:
    """Return the rate, and how many calls have used this copy of the globals."""
    CACHE["calls"] = CACHE.get("calls", 0) + 1
    while not os.path.exists(gate):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.01)
    return RATE, CACHE["calls"], os.getpid()


@tiflow.task
def spoil() -> None:
    CACHE["step"] = 1


def make_workflow() -> object:
    runs = 0

    @tiflow.workflow
    def replayed() -> object:
        nonlocal runs
        runs += 1
        seen = runs, dict(CACHE), Predictor.model
        CACHE["workflow"] = Predictor.model = 1
        spoil.submit().result()
        tiflow.sleep(1.1)  # long enough for a replay
        return seen

    return replayed


def check_loads(calls: list[tuple[bool, int]]) -> None:
    assert sum(loaded for loaded, _ in calls) == len({pid for _, pid in calls}), calls


with tiflow.connect(os.environ["TIFLOW_MASTER_ADDRS"]):
    predict = tiflow.task(Predictor())
    check_loads([predict.submit(number).result(60) for number in range(5)])
    check_loads(tiflow.gather(tiflow.task(Predictor()).map(range(5))))
    predict = tiflow.task(Predictor())
    check_loads([predict.start(number).result(60) for number in range(5)])
    check_loads([tiflow.task(functools.partial(cached, number)).submit().result(60) for number in range(5)])

    for options in ({}, {"calls_per_worker": 10}):
        gate, futures = f"{sys.argv[1]}/gate{len(options)}", []
        for rate in (1, 1, 2, 2, 3):
            RATE = rate
            futures.append(tiflow.task(shared, **options).submit(gate))
        open(gate, "w").close()
        assert [rate for rate, _, _ in tiflow.gather(futures)] == [1, 1, 2, 2, 3]
        RATE = 4
        calls = [tiflow.task(shared, **options).submit(gate).result(60) for _ in range(5)]
        check_loads([(count == 1, pid) for _, count, pid in calls])

    workflow = make_workflow()
    assert [workflow.start().result(60) for _ in range(2)] == [(1, {}, None)] * 2
print("right")
