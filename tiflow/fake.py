"""Tasks and workflows that do no useful work, with which a cluster can be tested.

Every executor can import this module, so its functions run without any code being uploaded. `count_ticks` is the
worker of the TiDB tiflow engine's FakeJob (`tiflow.web.engine`). `tiflow.chaos` runs the other functions.
"""

import secrets
import time

from tiflow.sdk.current import current
from tiflow.sdk.task import task
from tiflow.sdk.waiting import gather
from tiflow.sdk.workflow import signal, workflow

TICK_S = 0.05  #: the period of the engine's event loop
WORK_S = 0.2  #: duration of a call, which gives faults the time to hit it
RETRIES = 20  #: a fault that kills only the process of a call counts as a failure of that call
KEEP_WARM = "5s"  #: a test must not leave idle worker processes behind
PROCEED = "proceed"  #: the signal for which `stamp_rounds` waits after each round
STAMPS_PER_ROUND = 3


class InjectedError(Exception):
    """A failure on purpose, after which the call is retried."""


def count_ticks(settings: dict[str, int]) -> int:
    """Count to `target_tick`, and return the count.

    If `inject_error_ms` is not 0, each attempt fails after that time, and the next attempt counts on from there.
    """
    target = settings["target_tick"]
    attempt = current()
    start, stop = 0, target
    if settings["inject_error_ms"]:
        per_attempt = max(1, round(settings["inject_error_ms"] / 1_000 / TICK_S))
        start = (attempt.attempt - 1) * per_attempt
        stop = min(start + per_attempt, target)
    for tick in range(start, stop):
        time.sleep(TICK_S)
        attempt.report(tick + 1, target)
    if stop < target:
        raise InjectedError(f"at tick {stop} of {target}")
    return target


@task(retries=RETRIES, backoff="100ms", backoff_max="1s", keep_warm=KEEP_WARM)
def square(number: int) -> int:
    """Return the square of a number. For multiples of five, the first attempt fails."""
    time.sleep(WORK_S)
    if number % 5 == 0 and current().attempt == 1:
        raise InjectedError(f"in the first attempt for {number}")
    return number * number


@task(retries=RETRIES, backoff="100ms", backoff_max="1s")
def stamp() -> int:
    """Return a random number, by which two runs of the same step can be told apart."""
    time.sleep(WORK_S)
    return secrets.randbits(48)


@workflow(keep_warm=KEEP_WARM)
def stamp_rounds(rounds: int) -> list[int]:
    """Return the results of all `stamp` steps in order. After each round of steps, wait for the signal PROCEED."""
    stamps = []
    for _ in range(rounds):
        stamps.append(stamp())  # runs in the process of the workflow, whereas the other steps are placed
        futures = [stamp.submit() for _ in range(STAMPS_PER_ROUND - 1)]
        stamps += gather(futures)
        signal(PROCEED).result()
    return stamps
