"""Tasks and workflows that do no useful work, with which a cluster can be tested.

Every executor can import this module, so its functions run without any code being uploaded. `count_ticks` is the
worker of the TiDB tiflow engine's FakeJob (`tiflow.web.engine`). `tiflow.chaos` runs the other functions.
"""

import secrets
import time
from collections.abc import Callable

from tiflow.sdk.current import CurrentAttempt, current
from tiflow.sdk.publishing import publish
from tiflow.sdk.task import task
from tiflow.sdk.waiting import gather
from tiflow.sdk.workflow import signal, workflow

TICK_S = 0.05  #: the period of the engine's event loop
TICKS_PER_SAVE = 20  #: each checkpoint costs a log entry
TICKS = "ticks"  #: the name under which `publish_ticks` publishes
WORK_S = 0.2  #: duration of a call, which gives faults the time to hit it
RETRIES = 20  #: a fault that kills only the process of a call counts as a failure of that call
KEEP_WARM = "5s"  #: a test must not leave idle worker processes behind
PROCEED = "proceed"  #: the signal for which `stamp_rounds` waits after each round
STAMPS_PER_ROUND = 3


class InjectedError(Exception):
    """A failure on purpose, after which the call is retried."""


class CheckpointError(Exception):
    """The cluster has returned another checkpoint than the newest one."""


def count_ticks(settings: dict[str, int], note: Callable[[str, int], object] = lambda _event, _tick: None) -> int:
    """Count from the checkpoint to `target_tick`, and return the count.

    Args:
        settings: If `inject_error_ms` is not 0, each attempt fails after that time.
        note: Called with "resumed", "counted" or "saved" and with the tick, once that has happened.

    Raises:
        CheckpointError: The checkpoint has changed since this attempt last read or saved it.
    """
    target = stop = settings["target_tick"]
    attempt = current()
    saved = attempt.checkpoint or 0
    note("resumed", saved)
    if settings["inject_error_ms"]:
        per_attempt = max(1, round(settings["inject_error_ms"] / 1_000 / TICK_S))
        stop = min(saved + per_attempt, target)
    for tick in range(saved + 1, stop + 1):
        time.sleep(TICK_S)
        attempt.report(tick, target)
        note("counted", tick)
        if tick % TICKS_PER_SAVE == 0 or tick == stop:
            _replace_checkpoint(attempt, saved, tick)
            saved = tick
            note("saved", saved)
    if stop < target:
        raise InjectedError(f"at tick {stop} of {target}")
    return target


def _replace_checkpoint(attempt: CurrentAttempt, old: int, new: int) -> None:
    found = attempt.checkpoint or 0
    if found != old:
        raise CheckpointError(f"the checkpoint was tick {old}, but now is tick {found}")
    attempt.save(new)


@task(retries=RETRIES, backoff="100ms", backoff_max="1s", keep_warm=KEEP_WARM)
def publish_ticks(target: int) -> int:
    """Count in at least two attempts, and publish each event with its tick under the name TICKS."""
    settings = {"target_tick": target, "inject_error_ms": round(1_000 * TICK_S * (target - 1))}
    return count_ticks(settings, lambda event, tick: publish(TICKS, (event, tick)))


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
