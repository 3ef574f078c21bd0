"""The faults. Each starts at once what it has killed, unless that is the task of the cluster."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from signal import SIGKILL, SIGSTOP

from packages.replicate.tests.system.job import Job
from packages.replicate.tests.system.servers import crash
from tests.support.mysql import Server


@dataclass(frozen=True)
class Hit:
    """A fault that has happened. Times are `time.monotonic()`."""

    victim: str
    at_s: float
    is_over: Callable[[], bool] = lambda: True  #: whether the victim runs again
    accepts_s: float | None = None  #: when a killed database answered again


def signal_member(prefix: str, signal: int, job: Job, random: Random) -> Hit | None:
    """Send a signal to a member whose name has this prefix. None: there is none."""
    members = job.running(prefix)
    for member in random.sample(members, len(members)):
        if job.cluster.signal_member(job.handle.id, member.name, signal):
            return Hit(member.name, time.monotonic(), partial(_is_replaced, job, member.name, member.attempt))
    return None


def kill_executor(job: Job, random: Random) -> Hit | None:
    """Kill the executor of a follower, with all its tasks."""
    if not (followers := job.running("follow-")):
        return None
    name = random.choice(followers).executor
    members = [member for member in job.running() if member.executor == name]
    job.cluster.kill_host(name)
    at_s = time.monotonic()
    job.cluster.restart(name)
    victim = f"{name} with {', '.join(member.name for member in members)}"
    return Hit(victim, at_s, lambda: all(_is_replaced(job, one.name, one.attempt) for one in members))


def kill_leader(job: Job, random: Random) -> Hit:
    cluster = job.cluster
    name = cluster.wait_leader()
    cluster.kill(name)
    at_s = time.monotonic()
    cluster.restart(name)
    return Hit(name, at_s, lambda: len(cluster.status()) == len(cluster.masters) and cluster.leader() is not None)


def kill_source(job: Job, random: Random) -> Hit:
    source = random.choice(job.servers.sources)
    return _kill_database(source.id, source.server)


def kill_target(job: Job, random: Random) -> Hit:
    return _kill_database("", job.servers.target)


def _kill_database(name: str, server: Server) -> Hit:
    at_s = time.monotonic()
    crash(server)
    return Hit(name, at_s, accepts_s=time.monotonic())


def _is_replaced(job: Job, name: str, attempt: int) -> bool:
    member = job.members().get(name)
    if member is None or member.state == "succeeded":  # workers for chunks end with the copy
        return name.startswith("chunks-")
    return member.state == "running" and member.attempt > attempt


FAULTS: dict[str, Callable[[Job, Random], Hit | None]] = {
    "job-master": partial(signal_member, "master", SIGKILL),
    "follower": partial(signal_member, "follow-", SIGKILL),
    "chunk-worker": partial(signal_member, "chunks-", SIGKILL),
    "executor": kill_executor,
    "leader": kill_leader,
    "source": kill_source,
    "target": kill_target,
    "frozen-follower": partial(signal_member, "follow-", SIGSTOP),  # it never continues
}
