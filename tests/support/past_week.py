"""Gives a real cluster the app `store`, with four deploys and a week of simulated statistics.

    with Cluster(masters=3, patches=past_week.patches(masters=3)) as cluster:
        versions = past_week.simulate(cluster.client(), directory)

`store/render_invoice` has been much slower since the deploy of `versions[SLOW_DEPLOY]`, `store/resize_image`
has become faster, and `store/charge_card` fails now and then. The statistics pass through the log, but no jobs exist.
"""

import random
from bisect import bisect
from math import pi, sin
from pathlib import Path

from msgspec.structs import replace

import tiflow
from tests.support.apps import write_app
from tiflow.master.monitoring.durations import add_duration
from tiflow.master.monitoring.function_stats import HOUR_MS, MINUTE_MS, SCALES, Period, store_period
from tiflow.sched.actions import app_versions
from tiflow.sched.state.state import State

DEPLOYED_HOURS_AGO = (8 * 24, 5 * 24, 3 * 24 + 5, 20)
SLOW_DEPLOY = 2
#: the median running time with each deploy
RUNS_MS = {
    "charge_card": (300, 300, 300, 300),
    "render_invoice": (400, 400, 1_400, 1_400),
    "resize_image": (2_000, 900, 900, 900),
    "send_email": (80, 80, 80, 80),
}
_FUNCTION = """
@tiflow.task(retries={retries})
def {name}(order: int):
    time.sleep({seconds})
"""


def patches(masters: int = 3) -> dict[str, str]:
    """Return the `patches` for a `Cluster` on which `simulate` works."""
    return {f"m{number + 1}": f"import {__name__}; {__name__}.install()" for number in range(masters)}


def simulate(client: tiflow.Client, directory: Path) -> list[str]:
    """Deploy the app from this directory, and simulate its past. Return its versions, oldest first."""
    versions = []
    for deploy in range(len(DEPLOYED_HOURS_AGO)):
        code = "import time\n"
        for name, runs_ms in RUNS_MS.items():
            retries = deploy if name == "send_email" else 0
            code += _FUNCTION.format(name=name, retries=retries, seconds=runs_ms[deploy] / 1_000)
        versions.append(client.apps.deploy(write_app(directory, code, app="store")).version)
    for _ in RUNS_MS:  # one function at a time, so that the leader does not stall
        client.apps.resume("store")
    return versions


def install() -> None:
    """Runs inside a master: lets each resume of the app write the past of a function that has none."""
    set_paused = app_versions.set_paused

    def set_paused_and_simulate(state: State, name: str, *, is_paused: bool) -> None:
        set_paused(state, name, is_paused=is_paused)
        missing = [function for function in RUNS_MS if (f"store/{function}", "hour") not in state.stats]
        if name == "store" and missing:
            _write_past(state, missing[0], _backdate_deploys(state))

    app_versions.set_paused = set_paused_and_simulate


def _backdate_deploys(state: State) -> list[int]:
    """Return the new times of the deploys."""
    times_ms = [state.clock.wall_ms - hours * HOUR_MS for hours in DEPLOYED_HOURS_AGO]
    for number, at_ms in enumerate(times_ms, 1):
        deploy = state.deploys.put(replace(state.deploys["store", number], at_ms=at_ms))
        state.releases.put(replace(state.releases["store", deploy.version], at_ms=at_ms))
    return times_ms


def _write_past(state: State, name: str, deploys_ms: list[int]) -> None:
    rng, now_ms = random.Random(name), state.clock.wall_ms
    at_ms = SCALES["week"].start_of(deploys_ms[0]) + 2 * HOUR_MS
    while at_ms < now_ms:
        minutes = 1  # older periods are longer, because no chart shows their details
        if at_ms < now_ms - 27 * HOUR_MS:
            minutes = 120
        elif at_ms < now_ms - 90 * MINUTE_MS:
            minutes = 20
        run_ms = RUNS_MS[name][bisect(deploys_ms, at_ms) - 1]
        load = 1 + 0.6 * sin(2 * pi * at_ms / (24 * HOUR_MS))
        period = Period(at_ms, queued_max=round(rng.uniform(0, 5) * load**2))
        for _ in range(round(20 * load)):
            add_duration(period.runs_ms, round(run_ms * rng.lognormvariate(0, 0.15)), minutes)
            add_duration(period.waits_ms, round(20 * load * rng.lognormvariate(0, 0.7)), minutes)
            if name == "charge_card" and rng.random() < 0.03:
                period.failed += minutes
            else:
                period.succeeded += minutes
        store_period(state, f"store/{name}", period)
        at_ms += minutes * MINUTE_MS
