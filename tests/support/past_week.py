"""Gives a real cluster the app `store`, with four deploys and a week of simulated statistics.

    with Cluster(masters=3, patches=past_week.patches(masters=3)) as cluster:
        versions = past_week.simulate(cluster.client(), directory)

`store/render_invoice` has been three times slower since the deploy of `versions[SLOW_DEPLOY]`, `store/resize_image`
has become faster, and `store/charge_card` fails now and then. The statistics pass through the log, but no jobs exist.
"""

import random
from math import pi, sin
from pathlib import Path

from msgspec.structs import replace

import tiflow
from tests.support.apps import write_app
from tiflow.master.monitoring.durations import add_duration
from tiflow.master.monitoring.stats import HOUR_MS, MINUTE_MS, Period, store_period
from tiflow.sched.actions import templates
from tiflow.sched.state.state import State

DEPLOYED_HOURS_AGO = (8 * 24, 5 * 24, 3 * 24 + 5, 20)
SLOW_DEPLOY = 2
#: the median running time with each deploy
RUNS_MS = {
    "charge_card": (300, 300, 300, 300),
    "render_invoice": (400, 400, 1_300, 1_300),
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
    client.apps.resume("store")
    return versions


def install() -> None:
    """Runs inside a master: lets the first resume of the app write its past."""
    set_paused = templates.set_paused

    def set_paused_and_simulate(state: State, name: str, *, is_paused: bool) -> None:
        set_paused(state, name, is_paused=is_paused)
        if name == "store" and state.apps[name].deploys[0].at_ms > state.clock.wall_ms - 24 * HOUR_MS:
            _write_past(state)

    templates.set_paused = set_paused_and_simulate


def _write_past(state: State) -> None:
    app, now_ms = state.apps["store"], state.clock.wall_ms
    deploys = []
    for deploy, hours in zip(app.deploys, DEPLOYED_HOURS_AGO, strict=True):
        deploys.append(replace(deploy, at_ms=now_ms - hours * HOUR_MS))
        state.releases.put(replace(state.releases[app.name, deploy.version], at_ms=deploys[-1].at_ms))
    state.apps.put(replace(app, deploys=tuple(deploys)))

    rng, at_ms = random.Random(0), deploys[0].at_ms
    while at_ms < now_ms:
        current = sum(deploy.at_ms <= at_ms for deploy in deploys) - 1
        minutes = 20 if at_ms < now_ms - 90 * MINUTE_MS else 1  # only the chart of an hour shows single minutes
        load = 1 + 0.6 * sin(2 * pi * at_ms / (24 * HOUR_MS))
        for name, runs_ms in RUNS_MS.items():
            period = Period(at_ms, queued_max=round(rng.uniform(0, 5) * load**2))
            for _ in range(round(10 * load)):
                add_duration(period.runs_ms, round(runs_ms[current] * rng.lognormvariate(0, 0.25)), minutes)
                add_duration(period.waits_ms, round(20 * load * rng.lognormvariate(0, 0.7)), minutes)
                if name == "charge_card" and rng.random() < 0.03:
                    period.failed += minutes
                else:
                    period.succeeded += minutes
            store_period(state, f"store/{name}", period)
        at_ms += minutes * MINUTE_MS
