"""The functions that the rows call. They do next to nothing, so that the figures show what tiflow costs."""

import asyncio
from concurrent.futures import FIRST_COMPLETED
from pathlib import Path

import tiflow


@tiflow.task
def echo(value):
    return value


@tiflow.task
def length(value, prompt=""):
    return len(value) + len(prompt)


@tiflow.task
def total(orders: list[dict[str, int]]) -> int:
    return sum(order["cents"] for order in orders)


@tiflow.task
def fail(value):
    raise ValueError(f"cannot read {value}")


@tiflow.task(retries=1, backoff=0)
def fail_once(value):
    if tiflow.current().attempt == 1:
        raise ValueError(value)
    return value


@tiflow.task(batch_size=50)
def echo_batch(values):
    return values


@tiflow.task(calls_per_worker=100)
async def echo_async(value):
    await asyncio.sleep(0)
    return value


@tiflow.task(limit=tiflow.Limit("customers", concurrency=1, key="{value}"))
def echo_limited(value):
    return value


@tiflow.task
def print_if(value, wanted):
    if value == wanted:
        print(value)


@tiflow.task
def print_all(lines):
    for line in lines:
        print(line)


@tiflow.task
def publish_all(values):
    for value in values:
        tiflow.publish("words", value)


@tiflow.task
def save_all(values):
    for value in values:
        tiflow.current().save(value)
    return tiflow.current().checkpoint


@tiflow.task(outputs=["*.txt"])
def write_files(names):
    for name in names:
        Path(f"{name}.txt").write_text(name)


@tiflow.workflow
def chain(values):
    return [echo(value) for value in values]


@tiflow.workflow
def fan_out(values):
    return tiflow.gather(echo.map(values))


@tiflow.workflow
def submit_each(values):
    return tiflow.gather([echo.submit(value) for value in values])


@tiflow.workflow
async def gather_async(values):
    return await asyncio.gather(*(echo.submit(value) for value in values))


@tiflow.workflow
def wait_loop(values):
    pending, found = {echo.submit(value) for value in values}, []
    while pending:
        done, pending = tiflow.wait(pending, return_when=FIRST_COMPLETED)
        found += sorted(one.result() for one in done)
    return sorted(found)


@tiflow.workflow
def in_order_of_ends(values):
    return sorted(one.result() for one in tiflow.as_completed([echo.submit(value) for value in values]))


@tiflow.workflow
def children(values):
    return tiflow.gather([chain.submit([value]) for value in values])


@tiflow.workflow
def collect(count):
    return [tiflow.signal("word").result() for _ in range(count)]


@tiflow.workflow
def answer(count):
    for _ in range(count):
        request = tiflow.request("word").result()
        request.reply(request.value)
