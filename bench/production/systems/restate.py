"""Restate with three nodes. It has no slots, and retries by default."""

import asyncio
import time
from typing import Any

import restate

from bench.peers.systems import restate as peer
from bench.production import work

service = restate.Service("production")


async def step(order: work.Order) -> None:
    async with asyncio.timeout(work.TIMEOUT_S):
        began_s = time.monotonic()
        if order["duration_s"]:
            await asyncio.sleep(order["duration_s"])
        work.finish(order, began_s)


@service.handler()
async def handle(context: restate.Context, order: Any) -> None:
    await step(order)


@service.handler()
async def render(context: restate.Context, order: Any) -> str:
    return work.render(order)


@service.handler()
async def fulfill(context: restate.Context, order: Any) -> int:
    for _ in range(work.STEPS):
        await context.run_typed("step", step, order=order)
    return work.STEPS


def create_app() -> Any:
    """The base class calls its own service to find the leading node."""
    return restate.app([peer.service, service])


class RestateCaller:
    def __init__(self, address: str) -> None:
        self._client = peer.RestateClient(address)

    def start(self, function: str, order: work.Order, id: str | None) -> None:
        self._client.post(f"/production/{function}/send", order, id)

    def call(self, function: str, order: work.Order) -> object:
        return self._client.post(f"/production/{function}", order)


class Restate(peer.Restate):
    app_factory = f"{__name__}:create_app"
    caller = RestateCaller
    prefetch = 0
