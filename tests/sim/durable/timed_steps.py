"""Steps with a timeout in the process of their workflow. They last, time out, and give way to waiting work."""

from random import Random
from typing import Any

from tests.sim.durable.faults import Faults
from tests.sim.durable.process import Process
from tests.sim.durable.world import World
from tiflow.sched.plan.contenders import WORKFLOW_QUANTUM_MS

_OPTIONS = ({"timeout": 600}, {"timeout": 600, "retries": 1, "backoff": 0.01})


def add_to(rng: Random, program: list[Any], *, is_async: bool) -> list[Any]:
    """Return a program that begins with a chain of timed steps, and takes more of them if that chain is canceled."""

    def chain(length: int) -> list[Any]:
        if is_async:
            return [["attempt", [["call", rng.choice(_OPTIONS)]], []] for _ in range(length)]
        return [["attempt", [["call", rng.choice(_OPTIONS), [], 0]], [], [], False] for _ in range(length)]

    if is_async:
        return [program[0], ["guard", chain(3), chain(2)], *chain(1), *program[1:]]
    return [["guard", chain(3), chain(2), True], *chain(1), *program]


def disturb(world: World, process: Process) -> None:
    """Serves as `World.on_boundary`."""
    if process.timed_step is None or process.stopped:
        return
    if world.rng.random() < 0.3:
        world.report_start(process)
        process.announce_step()
        world.clock.now += WORKFLOW_QUANTUM_MS / 1_000
    job = world.state.calls.get(process.uid)
    if job is not None and world.rng.random() < 0.04:
        Faults(world).cancel_job(job, force=False)
    if world.rng.random() < 0.15:
        world.trace("timeout", process)
        process.time_out()
