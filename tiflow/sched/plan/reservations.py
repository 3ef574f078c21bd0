"""Reservations: room on executors that smaller tasks must leave free, so that a large task or a gang can start.

A `reserver.Reserver` produces these records, and `planner.plan` receives them. They are not replicated, so a new
leader computes them from scratch.
"""

from collections.abc import Mapping
from itertools import takewhile

from msgspec import Struct

from tiflow.sched.state.model import Job
from tiflow.sched.state.room import Needs
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.model import GroupSpec, Millis, Selector


class Shape(Struct, frozen=True, cache_hash=True):
    """The requirements of waiting tasks. Groups of the same shape share their reservations."""

    priority: int
    project: str
    selectors: tuple[Selector, ...]
    needs: Needs
    gang: int  #: number of tasks that must start together; 0: the tasks start independently
    can_backfill: bool  #: whether the tasks have a timeout or are preemptible
    group: GroupKey | None  #: the only group of this shape, if its tasks per executor are limited

    @property
    def is_large(self) -> bool:
        """Whether the end of another task may not be enough for these tasks to start."""
        return bool(self.needs or self.gang)

    def exceeds(self, resources: Mapping[str, int]) -> bool:
        """Whether a task needs more of any resource than this."""
        return any(need > resources.get(resource, 0) for resource, need in self.needs)


def shape_of(job: Job, spec: GroupSpec) -> Shape:
    """Return the shape of a group of this job."""
    gang, group = 0, None
    if spec.gang:
        gang = spec.count
    if spec.placement.max_per_executor:
        group = (job.uid, spec.name)
    can_backfill = bool(spec.timeout_ms or spec.preemptible) and not spec.gang and spec.calls_per_worker == 1
    needs = tuple(spec.resources.items())
    return Shape(job.spec.priority, job.spec.project, spec.selectors, needs, gang, can_backfill, group)


class Share(Struct):
    """The part of a reservation that is on one executor."""

    tasks: int = 0
    #: Log time by which the tasks will start, according to the timeouts of the tasks in their way. UNLIMITED if those
    #: tasks have no timeout. 0 if the room is free, or will be once the stopping tasks have stopped.
    start_ms: Millis = 0


class Reservation(Struct, frozen=True):
    """The room that is kept for the tasks of one shape."""

    shape: Shape
    groups: tuple[GroupKey, ...]  #: the groups that get the room, in this order
    shares: dict[str, Share]  #: by executor uid
    #: whether jobs of the same priority must leave the room free. Otherwise only jobs of a lower priority must
    binds_equals: bool
    #: log time until which the reservation stays on its executors, even if others promise an earlier start
    stays_until_ms: Millis = 0

    def binds(self, priority: int) -> bool:
        """Whether jobs of this priority must leave the room free."""
        return priority < self.shape.priority or (self.binds_equals and priority == self.shape.priority)


class Reservations(Struct, frozen=True):
    """All reservations of the cluster."""

    #: highest priority first; within a priority, reservations that also bind their own priority come first
    held: tuple[Reservation, ...] = ()
    fillers: tuple[
        GroupKey, ...
    ] = ()  #: waiting groups that may use reserved room for a while, the most urgent first
    closed_workers: frozenset[str] = frozenset()  #: names of shared processes that are in the way, and get no calls

    def ahead_of(self, shape: Shape) -> list[Reservation]:
        """Return the reservations whose room the tasks of this shape must leave free."""
        ahead = takewhile(lambda one: one.shape != shape, self.held)
        return [one for one in ahead if one.binds(shape.priority)]

    def lendable(self) -> dict[str, Millis]:
        """Return `Share.start_ms` by the uid of each executor whose reserved room is not needed at once."""
        deadlines: dict[str, Millis] = {}
        for reservation in self.held:
            for uid, share in reservation.shares.items():
                deadlines[uid] = min(share.start_ms, deadlines.get(uid, share.start_ms))
        return {uid: start_ms for uid, start_ms in deadlines.items() if start_ms}


NO_RESERVATIONS = Reservations()
