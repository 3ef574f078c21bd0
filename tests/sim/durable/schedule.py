"""Random schedules of workflows, each reproducible by its seed."""

import io
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, redirect_stderr
from copy import deepcopy
from functools import partial
from hashlib import sha256
from random import Random
from types import SimpleNamespace
from unittest import mock

from tests.sim.durable import async_programs, disasters, inboxes, limits, programs, timed_steps, values
from tests.sim.durable.faults import RATES, Faults
from tests.sim.durable.upgrades import Upgrades
from tests.sim.durable.world import World
from tests.sim.raft.schedule import STEPS
from tests.sim.raft.world import Trace
from tiflow.master.workflows import step_requests
from tiflow.replay import data
from tiflow.sched.actions.workflows import history
from tiflow.sched.state.calls import Phase
from tiflow.spec.model import Blob


def _stop_reason(_attempt: object) -> str | None:
    return programs.Process.current.stop_reason


@contextmanager
def simulation(rng: Random, trace: Trace = None, *, is_crowded: bool = False) -> Iterator[World]:
    blobs: dict[Blob, bytes] = {}

    def upload(_store: data.WorkerStore, content: bytes) -> Blob:
        blobs[blob := Blob(sha256(content).hexdigest(), len(content))] = content
        return blob

    with (
        mock.patch.object(data.WorkerStore, "_upload", upload),
        mock.patch.object(data, "_download", lambda project, blob: blobs[blob]),
        mock.patch.object(step_requests, "PAGE_STEPS", rng.choice((2, 2_000))),
        mock.patch.object(history, "PAGE_STEPS", rng.choice((2, 2_000))),
        mock.patch("tiflow.replay.history.PARKED_STEPS_MIN", 0),
        mock.patch("time.process_time", float),
        mock.patch("tiflow.replay.replay.time", SimpleNamespace(monotonic_ns=int)),
        mock.patch("tiflow.python.running.stop_reason_of", _stop_reason),
        mock.patch.dict(os.environ),
        redirect_stderr(io.StringIO()),
        closing(World(rng, trace, blobs, is_crowded=is_crowded)) as world,
    ):
        yield world


def run(seed, *, changes=None, steps=STEPS, trace=None, may_be_async=True) -> Counter[str]:
    """Run a schedule, and return counts of what has happened. `changes` may set both `RATES`. Raises Violation."""
    rng, changes = Random(seed), changes or {}
    if changes.get("inboxes", not changes and seed % 20 == 19):
        with simulation(rng, trace) as world:
            return inboxes.run(world, rng, steps)
    rates = {name: changes.get(name, most * rng.choice((0, 0.3, 1))) for name, most in RATES.items()}
    chance = Random(f"disasters {seed}")  # a generator of their own leaves schedules without them unchanged
    has_disasters = not changes and seed % 2
    has_limits = changes.get("limits", not changes and seed % 5 == 4)
    has_upgrades = changes.get("upgrades", not changes and seed % 10 == 8)
    has_values = changes.get("values", not changes and seed % 7 in (1, 3, 6))
    # Tests rely on the schedules of the first seeds.
    is_async = changes.get("async", may_be_async and not changes and seed > 16 and seed % 7 < 2)
    risks = {name: changes.get(name, most * has_disasters) for name, most in disasters.RATES.items()}
    has_guards = changes.get("guards", is_async and not changes and seed % 3 == 0)
    is_crowded = changes.get("crowded", is_async and not changes and seed % 4 < 2)
    is_timed = changes.get("timed", not changes and seed > 16 and seed % 13 in (0, 1, 2, 3))
    with (
        simulation(rng, trace, is_crowded=is_crowded) as world,
        world.values.turned_on() if has_values else nullcontext(),
    ):
        if changes.get("parks", not changes and seed % 3 != 0):
            world.parked = []
        operator = disasters.Disasters(world, chance)
        operator.back_up()  # from before the submissions
        faults, world.model.failure_rate = Faults(world), changes.get("failures", rng.choice((0, 0.1, 0.3)))
        world.model.cleanups_fail = changes.get("cleanups", not changes and seed > 16 and seed % 11 < 4)
        upgrades = Upgrades(world) if has_upgrades else None
        if is_timed:
            world.on_boundary = partial(timed_steps.disturb, world)
        for number in range(3 if is_timed else rng.randint(1, 3)):
            program = programs.draw(rng, rng.randint(3, 12))
            if rng.random() < changes.get("strays", 0.1) and not upgrades:
                program.insert(rng.randint(0, len(program)), ["stray", rng.choice(programs.STRAYS)])
            program = [*changes.get("first", ()), *program, *changes.get("last", ())]
            held = limits.add_limits(rng, program, number) if has_limits else ()
            if has_guards:
                world.stops_slowly = True
                program = [
                    ["map", {}, 3, False],
                    ["child", [["sleep", 5]], []],
                    ["guard", program, programs.draw(rng, 2), rng.random() < 0.5],
                ]
            if is_async:
                program, held = async_programs.draw(rng, rng.randint(2, 6)) + changes.get("async_last", []), ()
                if has_guards:
                    program[1:1] = async_programs.BOOKINGS
                program[1:1] = changes.get("async_first", [])
            if is_timed:
                program = timed_steps.add_to(rng, program, is_async=is_async)
            if has_values:
                program = deepcopy(program)  # it shares operations with `changes`
                values.add_to(rng, program)
            world.trace("program", *program)
            world.submit(f"job-{number}", program, held)
        for _ in range(steps // 4 if has_disasters else steps):  # disasters keep jobs from ending early
            for name in rng.choices(list(rates), list(rates.values())) if rng.random() < sum(rates.values()) else ():
                world.trace("fault", name)
                getattr(faults, name)()
            if has_guards and chance.random() < 0.03:
                faults.cancel_during_a_call()
            if chance.random() < sum(risks.values()):
                (name,) = chance.choices(list(risks), list(risks.values()))
                world.trace("disaster", name)
                getattr(operator, name)()
            if upgrades:
                upgrades.act()
            if not (world.step() or world.idle()) and all(job.phase is Phase.SUCCEEDED for job in world.jobs):
                break
        faults.stop()
        world.on_boundary = lambda process: None
        world.settle()
        for uid in world.roots:
            faults.retry(uid)
        faults.resume()  # a retry pauses a workflow whose steps were lost in a rebuild
        world.settle()
        for uid in world.roots * changes.get("repeats", int(not changes and seed % 10 == 6)):
            faults.retry_from(uid)
            world.settle()
        world.model.counts["finished"] = sum(job.phase is Phase.SUCCEEDED for job in world.jobs)
        return world.model.counts
