"""Limits the memory that the results of active jobs take in each master.

A result cannot be refused, because its task has already run. So the leader measures them from time to time, and fails
jobs before the masters run out of memory.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import NoReturn

import structlog

from tiflow.daemon.pacing import in_slices
from tiflow.errors import TiflowError
from tiflow.master.replica.proposer import Proposer
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import CloseGroups
from tiflow.sched.state.commit import State

INTERVAL_S = 5.0

log = structlog.get_logger()


async def limit_results(machine: Machine, proposer: Proposer, bytes_max: int, wake: Callable[[], None]) -> NoReturn:
    """Fail jobs whenever the limit is exceeded, until canceled."""
    while True:
        await asyncio.sleep(INTERVAL_S)
        while (command := await _over_limit(machine.state, bytes_max)) is not None:
            log.warning("results_too_large", uid=command.uid, reason=command.failure)
            try:
                if not await proposer.propose_internal(command):
                    break
            except TiflowError:
                break  # the next round tries again
            wake()


async def _over_limit(state: State, bytes_max: int) -> CloseGroups | None:
    """Return the command that fails the largest job of the project with the most results; None: all results fit."""
    sizes, of_project = Counter[int](), Counter[str]()
    async for uid, size in in_slices(state.results.sizes()):
        sizes[uid] += size
    if sizes.total() <= bytes_max:
        return None
    projects: dict[int, str] = {}
    async for uid in in_slices(sizes):
        if (job := state.job_of(uid)) is not None and not (job.closed or job.ended_at_ms):
            projects[uid] = job.spec.project
            of_project[job.spec.project] += sizes[uid]
    if of_project.total() <= bytes_max:
        return None
    ((project, _),) = of_project.most_common(1)
    uid = max((uid for uid in projects if projects[uid] == project), key=sizes.__getitem__)
    return CloseGroups(
        uid,
        f"its results and errors take {sizes[uid]} bytes in the memory of the masters, and those of all active jobs "
        f"{of_project.total()} (at most {bytes_max}); split the job, return less, or raise [metadata] "
        "active-results-bytes-max of the masters and retry the job",
    )
