"""The functions that the workloads call by name. Most of them return a value, and the attempt that computed it."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import datetime
from functools import partial
from hashlib import sha256

import soak_record
from soak_record import EVERY_S, stay_alive
from soak_version import VERSION

import tiflow
from tiflow import fake

soak_record.check_loadable(VERSION)

KEEP_WARM = "5s"
#: With `retries=-1`, a task is never given up, however many executors it loses.
task = tiflow.task(retries=-1, backoff_max="2s", keep_warm=KEEP_WARM)
in_threads = partial(tiflow.task, retries=-1, backoff_max="2s", keep_warm=KEEP_WARM, calls_per_worker=10)
IN_ORDER = tiflow.Limit("soak-order", key="account", ordered=True)
API = tiflow.Limit("soak-api", concurrency=4, rate="1000/s", cost="tokens")
sharing = set()  #: the keys of the calls of `shared` that are running in this process


@task
def square(workload, number):
    return soak_record.square(workload, number)


@task
def hold(seconds):
    return seconds, stay_alive("hold", seconds)


@tiflow.task(retries=-1, backoff_max="2s", keep_warm=KEEP_WARM, limit="soak")
def limited(number, seconds):
    return number * number, stay_alive("limited", seconds)


@task
def leased(seconds, saves):
    attempt = stay_alive("leased", seconds)
    if saves:
        tiflow.publish("seconds", seconds)
        with ThreadPoolExecutor(1) as thread:
            saving = thread.submit(copy_context().run, tiflow.current().save, seconds)
            while not saving.done():
                stay_alive("leased", EVERY_S)
            saving.result()
    return seconds, attempt


@tiflow.task(at_most_once=True, keep_warm=KEEP_WARM)
def once(seconds):
    return seconds, stay_alive("once", seconds)


@tiflow.task(at_most_once=True, keep_warm=KEEP_WARM, calls_per_worker=10)
def once_in_thread(seconds):
    return seconds, stay_alive("once", seconds)


@task
def nothing():
    pass


@task
def padded(seconds, size):
    return "x" * size, stay_alive("padded", seconds)


@tiflow.task(retries=-1, keep_warm=KEEP_WARM, priority=100)
def bait(seconds):
    """The priority gives a second attempt the next free slot."""
    stay_alive("bait", seconds if tiflow.current().attempt == 1 else 0.5, suffix="-bait")


@in_threads(limit=tiflow.Limit("soak-rate", rate="4/3s"))
def rated():
    return None, stay_alive("rated", 0.1)


@in_threads(limit=[tiflow.Limit("soak-all", concurrency=3), tiflow.Limit("soak-each", concurrency=2, key="key")])
def keyed(key, seconds):
    return None, stay_alive("keyed", seconds, detail=key)


@task
def version():
    return VERSION, stay_alive("version", 0)


@task
def digest(data):
    """The value is as large as the argument, so that it is stored as a blob too."""
    return (sha256(data).hexdigest(), data[::-1]), stay_alive("digest", 0.1)


@tiflow.task(retries=-1, backoff_max="2s", keep_warm=KEEP_WARM, gang=True)
def member(seconds):
    attempt = tiflow.current()
    return (attempt.rank, attempt.world_size), stay_alive("member", seconds)


@task
def tick(due: datetime = tiflow.SCHEDULED):
    stay_alive("tick", 0.1, detail=int(due.timestamp()))


@task
def day(due: datetime = tiflow.SCHEDULED):
    stay_alive("day", 0.3, detail=int(due.timestamp()))


@tiflow.task(retries=-1, backoff="300ms", backoff_max="2s", keep_warm=KEEP_WARM, limit=IN_ORDER)
def entry(account, position, fails_once):
    attempt = stay_alive("entry", 0.1, detail=position)
    if fails_once and tiflow.current().attempt == 1:
        raise ValueError("the first attempt fails")
    return position, attempt


@tiflow.task(retries=-1, backoff_max="2s", keep_warm=KEEP_WARM, limit=IN_ORDER)
def gate(account):
    """Hold back the later calls for this account, until this call is canceled."""
    time.sleep(3_600)


@tiflow.task(keep_warm=KEEP_WARM, batch_size=8, batch_wait="500ms", retries=3, backoff="300ms")
def squares(items):
    """Each result also has the size, the user and the token of its batch. -1 is refused, and -2 crashes."""
    ids, numbers = zip(*items, strict=True)
    batch = soak_record.batch_stays_alive(ids, 0.3)
    if -2 in numbers:
        os._exit(1)
    refusal = ValueError("this item is refused")
    return [refusal if number < 0 else (number * number, len(numbers), os.getuid(), batch) for number in numbers]


@task
def sole(seconds):
    return seconds, stay_alive("sole", seconds)


@task
def relay(value):
    return value, stay_alive("relay", 0)


@tiflow.task(retries=-1, backoff_max="2s", keep_warm=KEEP_WARM, keep="1d")
def report(end):
    return (end["job_id"], end["state"], end["args"]), stay_alive("report", 0.1)


@tiflow.task(retries=1, backoff="300ms", keep_warm=KEEP_WARM, on_failure=report)
def doomed(number):
    stay_alive("doomed", 0.1)
    raise ValueError(f"{number} always fails")


@in_threads()
async def shared(seconds):
    """The value also tells how many calls were running in this process when this call began."""
    key, end_s = tiflow.current().key, time.monotonic() + seconds
    sharing.add(key)
    at_once = len(sharing)
    try:
        while time.monotonic() < end_s:
            stay_alive("shared", 0)
            await asyncio.sleep(EVERY_S)
    finally:
        sharing.discard(key)
    return (seconds, at_once), stay_alive("shared", 0)


# On a busy machine, the leader may need several seconds for the two requests of an attempt.
@in_threads(limit=API, timeout=20, grace=1)
def api(tokens, hangs_once):
    current = tiflow.current()
    attempt = stay_alive("api", 60 if hangs_once and current.attempt == 1 else 0.3)
    if current.checkpoint is None:
        current.save(tokens)
        raise tiflow.Snooze("200ms", pause=API)
    return current.checkpoint, attempt


@task
def clean_up():
    stay_alive("clean_up", 0.3)


@task
def count(target, inject_error_ms):
    """Record the checkpoint that this attempt has read, and the newest checkpoint whose `save` has returned."""
    newest = {}

    def note(event, tick):
        newest[event] = tick
        newest["attempt"] = stay_alive("count", 0, detail=newest["resumed"], saved=newest.get("saved", 0))
        tiflow.publish(fake.TICKS, (event, tick))

    return fake.count_ticks({"target_tick": target, "inject_error_ms": inject_error_ms}, note), newest["attempt"]


@task
def step(position, total):
    return (total + position, VERSION), stay_alive("step", 0.3, detail=position)


@tiflow.workflow(keep_warm=KEEP_WARM)
def order(total):
    """Run two steps, add the value of a signal, and run two more steps. Return the results of all steps."""
    results = []
    for position in (1, 2, 3, 4):
        if position == 3:
            total += tiflow.signal("go").result()
        result = step(position, total)
        results.append(result)
        (total, _), _ = result
    return results


@tiflow.workflow(keep_warm=KEEP_WARM)
def fixed(total, fixed_in):
    """Run two steps, fail in the versions before `fixed_in`, and run two more steps."""
    results = []
    for position in (1, 2, 3, 4):
        if position == 3 and fixed_in > VERSION:
            raise ValueError(f"version {VERSION} has a bug")
        result = step(position, total)
        results.append(result)
        (total, _), _ = result
    return results


@tiflow.workflow(keep_warm=KEEP_WARM)
def in_line(account, position):
    return step(1, 0), entry(account, position, False), step(2, 0)


@tiflow.workflow(keep_warm=KEEP_WARM)
def listen():
    events = []
    while (event := tiflow.signal("paid").result()) != "stop":
        events.append(event)
    return events


@tiflow.workflow(keep_warm=KEEP_WARM)
def share(id):
    return padded.options(id=id, keep="1d").start(0.4, 2_000).result()


async def two_steps(total):
    first = await step(1, total)
    (total, _), _ = first
    return first, await step(2, total)


@tiflow.workflow(keep_warm=KEEP_WARM)
async def child(total):
    return await relay(total)


@tiflow.workflow(keep_warm=KEEP_WARM)
async def branches():
    """Run two branches and a child for two signals, reply with their results, and run calls until it is canceled."""
    try:
        first = await tiflow.signal("number")
        second = await tiflow.signal("number")
        results = await asyncio.gather(two_steps(first), two_steps(second), child.submit(first + second))
        request = await tiflow.request("results")
        request.reply(results)
        while True:
            await hold(5.0)
    except asyncio.CancelledError:
        await clean_up()
        raise
