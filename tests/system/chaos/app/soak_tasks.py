"""The functions that the workloads call by name. Most of them return a value, and the attempt that computed it."""

from datetime import datetime
from hashlib import sha256

from soak_record import stay_alive
from soak_version import VERSION

import tiflow
from tiflow import fake

KEEP_WARM = "5s"
#: With `retries=-1`, a task is never given up, however many executors it loses.
task = tiflow.task(retries=-1, backoff_max="2s", keep_warm=KEEP_WARM)


@task
def hold(seconds):
    return seconds, stay_alive("hold", seconds)


@tiflow.task(retries=-1, backoff_max="2s", keep_warm=KEEP_WARM, limit="soak")
def limited(number, seconds):
    return number * number, stay_alive("limited", seconds)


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
