import asyncio

from tiflow.daemon.offload import current_caller, offload


async def test_a_caller_does_not_wait_for_the_queue_of_another():
    order = []

    async def call(name: str) -> None:
        current_caller.set(name)
        await offload(lambda: order.append(name))

    await asyncio.gather(*map(call, ["flood"] * 20 + ["other"]))

    assert order.index("other") == 1
