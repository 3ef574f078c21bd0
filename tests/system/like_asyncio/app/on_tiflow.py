"""Runs the programs of `behaviors` as workflows."""

import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from behaviors import PROGRAMS, log, work

import tiflow


def die_once(directory: Path, place: str) -> None:
    """Kill this worker when it first gets to a place, if the test asks for that."""
    mark = directory / f"died-{place}"
    if (directory / "kill").exists() and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)


@tiflow.task(retries=5, retry_on=tiflow.TaskFailed, backoff=0.01)
async def step(directory, name):
    die_once(directory, "in-a-step")
    return await work(directory, name)


@dataclass
class World:
    directory: Path
    program: str
    state: Any

    async def step(self, name):
        die_once(self.directory, f"before-{name}")
        value = await step(self.directory, name)
        die_once(self.directory, f"after-{name}")
        return value

    def handle(self, name):
        return step.submit(self.directory, name)

    async def signal(self, name):
        value = await tiflow.signal(name)
        die_once(self.directory, f"signal-{name}-{value}")
        return value

    def request(self, name):
        return tiflow.request(name)

    def note(self, text):
        log(self.directory, f"note:{text}")

    async def child(self, program):
        return await flow.submit(self.directory, program)

    async def again(self, state):
        tiflow.continue_as_new(self.directory, self.program, state)


@tiflow.workflow
async def flow(directory, program, state=()):
    return await PROGRAMS[program](World(directory, program, state))
