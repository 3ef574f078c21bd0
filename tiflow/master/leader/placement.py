"""Task placement on the leader: commits the plans of `sched.plan` and sends the tasks to the executors."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from math import ceil
from time import monotonic

import structlog
from msgspec.structs import replace

from tiflow.daemon.histogram import Histogram
from tiflow.errors import TiflowError
from tiflow.master.leader.avoided import AvoidedExecutors
from tiflow.master.leader.dispatch import Dispatcher
from tiflow.master.leader.gpu_refusals import GpuRefusals
from tiflow.master.leader.job_faults import JobFaults
from tiflow.master.leader.sampling import (
    SAMPLE_MAX,
    Sampler,
    near_data,
    run_anywhere,
    tasks_for_sample,
    waiting_groups,
)
from tiflow.master.leader.task_times import TaskTimes
from tiflow.master.leader.term import Term
from tiflow.master.sessions.leases import SMALL_CLUSTER
from tiflow.sched.apply.calls import due_rebinds
from tiflow.sched.apply.tasks import reusable_slots
from tiflow.sched.plan.budget import ScanBudget
from tiflow.sched.plan.candidates import Cap
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.limited_tasks import Avoided
from tiflow.sched.plan.locality import Holders
from tiflow.sched.plan.planner import backfill, first_places, plan
from tiflow.sched.plan.reservations import Reservations
from tiflow.sched.plan.reserver import Reserver
from tiflow.sched.state.commands import Place, PlaceTasks, RebindJobs, TaskEvents
from tiflow.sched.state.model import Group, Job, group_spec
from tiflow.sched.state.quota import free_slots
from tiflow.sched.state.room import room_max
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.deployed.calls import version_of
from tiflow.spec.keys import first_fence
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.views.records import Explanation

TASKS_PER_PLAN_MAX = 10_000
FIRST_CALLS_MAX = 256  #: a new group with at most this many calls may fill backlogs without a plan
PLACES_PER_ENTRY_MAX = 32  #: applies in a large cluster, where each place needs a separate message
#: in a large cluster, a plan over all executors is followed by a pause of this many times its duration
PAUSE_FACTOR, PAUSE_S_MAX = 9, 0.25
PLAN_SECONDS = Histogram()  #: covers all terms of this process

log = structlog.get_logger()


class Placer:
    """Places tasks during one term. `holders` tells which executors have a blob, and `is_paused` whether placement
    must wait."""

    def __init__(
        self, term: Term, dispatcher: Dispatcher, faults: JobFaults, holders: Holders, is_paused: Callable[[], bool]
    ) -> None:
        self.times = TaskTimes()
        self.refusals = AvoidedExecutors()
        self.gpus = GpuRefusals()
        self.holders = holders
        self._term = term
        self._machine = term.machine
        self._proposer = term.proposer
        self._sessions = term.sessions
        self._dispatcher = dispatcher
        self._faults = faults
        self._is_paused = is_paused
        self._scans = ScanBudget()
        self._reserver = Reserver()
        self._sampler = Sampler(term.sessions)
        self._paused_until_s = 0.0  #: see PAUSE_FACTOR
        self._first_id = 0  #: the lowest id of a placement in this term; 0: not chosen yet
        self._lock = asyncio.Lock()  #: held from planning until dispatch, since each plan builds on the previous one

    @property
    def _is_large(self) -> bool:
        return len(self._sessions) > SMALL_CLUSTER

    def targets(self) -> dict[str, int]:
        """Return the executors that can take tasks now, and how many tasks each may have in total. Executors that are
        disconnected, draining, unhealthy or slow to read their messages are left out. Executors that keep failing are
        also left out, unless all executors are failing."""
        state = self._machine.state
        executors = state.executors
        able = {
            uid: room_max(state, executors[uid])
            for uid, session in self._sessions.items()
            if uid in executors and session.takes_tasks
        }
        if not state.failures:
            return able
        now_ms = self._proposer.now_ms()
        return {uid: room for uid, room in able.items() if not state.excluded_ms(executors[uid], now_ms)} or able

    def _full_executors(self) -> dict[str, tuple[str, ...]]:
        """Return, for each project, the uids of the executors where its files use too much of the disk. If a cluster
        has only one project, that project may fill the disks."""
        found: dict[str, tuple[str, ...]] = {}
        if any(name != DEFAULT_PROJECT for name in self._machine.state.projects):
            for uid, session in self._sessions.items():
                for project in session.full_projects:
                    found[project] = (*found.get(project, ()), uid)
        return found

    def _avoided(self) -> Avoided:
        groups: dict[GroupKey, tuple[str | Cap, ...]] = dict(self.refusals.avoided(monotonic()))
        for key, uids in self.gpus.avoided(self._machine.state).items():
            groups[key] = groups.get(key, ()) + uids
        return dict(chain(groups.items(), self._full_executors().items()))

    def _backlog(self, uid: int, group: str) -> int:
        return self.times.backlog(self._machine.state, uid, group)

    @property
    def reservations(self) -> Reservations:
        return self._reserver.reservations

    def explain(self, uid: int) -> Iterator[Explanation]:
        """Explain why the waiting tasks of a job are not placed, by the rules of the next plan."""
        state, now_ms, keys = self._machine.state, self._proposer.now_ms(), self._dispatcher.keys
        job = state.job_of(uid)
        full = self._full_executors().get(job.spec.project, ()) if job else ()
        wall_ms, reservations = self._proposer.wall_ms(), self._reserver.reservations
        return explain(state, uid, now_ms, self.targets(), self._backlog, keys, full, wall_ms, reservations)

    def _plan(self, now_ms: int) -> PlaceTasks:
        state = self._machine.state
        reservations, tasks = self._reserver.reservations, 0
        if self._is_large and not (self._scans.limits.open or reservations.held):
            tasks = tasks_for_sample(state)
        keys, holders, avoided = self._dispatcher.keys, self.holders, self._avoided()
        sample: dict[str, int] = {}
        if tasks:
            sample = self._sampler.targets(state, tasks, now_ms, near_data(holders, waiting_groups(state)))
        if sample:
            share = min(len(sample) * ceil(tasks / len(self._sessions)), TASKS_PER_PLAN_MAX)
            if places := plan(
                state,
                now_ms,
                sample,
                share,
                self._backlog,
                keys=keys,
                holders=holders,
                avoided=avoided,
                with_limits=False,
            ):
                return PlaceTasks(tuple(places))
        began_s = monotonic()
        places = plan(
            state,
            now_ms,
            self.targets(),
            TASKS_PER_PLAN_MAX,
            self._backlog,
            self._scans,
            keys=keys,
            holders=holders,
            avoided=avoided,
            reservations=reservations,
        )
        if reservations.fillers and not (places or self._scans.cut):
            places = backfill(state, now_ms, self.targets(), reservations, keys, avoided)
            self._reserver.lend(places)
        if self._is_large:
            self._paused_until_s = monotonic() + min(PAUSE_FACTOR * (monotonic() - began_s), PAUSE_S_MAX)
        return PlaceTasks(tuple(places))

    async def place(self, now_ms: int) -> bool:
        """Place all tasks that can be placed now. Return whether to plan again immediately."""
        pause_s = self._paused_until_s - monotonic()
        if pause_s > 0:
            await asyncio.sleep(pause_s)
            now_ms = self._proposer.now_ms()
        async with self._lock:
            self._dispatcher.revoke(now_ms)
            if self._is_paused():
                return False
            state, limits = self._machine.state, self._scans.limits
            limits.update(state, now_ms)
            if self._reserver.is_due(state, now_ms) and await self._review(now_ms):
                return True
            if not (state.waiting or limits.open):
                return limits.is_behind
            return await self._propose(await self._plan_or_fail_jobs(now_ms)) or self._scans.cut

    async def _review(self, now_ms: int) -> bool:
        """Renew the reservations, and preempt tasks. Return whether the state has changed meanwhile."""
        state, keys = self._machine.state, self._dispatcher.keys
        try:
            command = self._reserver.review(state, now_ms, self.targets(), self._scans.limits, keys, self._avoided())
        except Exception:  # tasks are still placed, and the next plan finds a job that causes the error
            log.exception("review_failed", throttle="review")
            self._reserver = Reserver()
            return False
        if command is None:
            return False
        await self._proposer.propose_internal(command)
        placements = (self._machine.state.placements.get(one.placement) for one in command.preemptions)
        self._dispatcher.revoke_preempted(filter(None, placements))
        return True

    def next_start_ms(self) -> int | None:
        """Return the next log time at which a rate limit or a review may let a task start, or None."""
        if self._is_paused():
            return None
        times_ms = (self._scans.limits.next_ms(), self._reserver.next_ms)
        return min((at_ms for at_ms in times_ms if at_ms is not None), default=None)

    async def rebind(self) -> bool:
        """Move a slice of outdated calls to the current versions of their apps. Return whether there were any."""
        command = due_rebinds(self._machine.state)
        if command is None:
            return False
        async with self._lock:  # a plan that was made for the old version must not be applied after this command
            await self._faults.propose(command.uids, RebindJobs, lambda uid: uid)
            self._dispatcher.revoke_outdated(command.uids)
        return True

    async def revoke(self) -> None:
        """Tell executors which tasks to stop, without placing others."""
        async with self._lock:
            self._dispatcher.revoke(self._proposer.now_ms())

    async def revoke_tasks(self, uid: int, group: str) -> None:
        """Tell executors which tasks of a group were revoked, after they have received these tasks."""
        async with self._lock:
            self._dispatcher.revoke_tasks(uid, group)

    async def _plan_or_fail_jobs(self, now_ms: int) -> PlaceTasks:
        """Return a plan. If planning raises an exception, fail the jobs that cause it and return an empty plan."""
        began_s = monotonic()
        try:
            command = self._plan(now_ms)
        except Exception:
            state = self._machine.state
            queued = {*state.waiting, *(uid for uid, _ in state.limit_index.queued)}
            errors = {uid: self._planning_error(uid) for uid in sorted(queued)}
            broken = {uid: error for uid, error in errors.items() if error}
            if not broken:
                raise
            for uid, error in broken.items():
                await self._faults.fail_job(uid, error)
            return PlaceTasks(())
        PLAN_SECONDS.observe(monotonic() - began_s)
        return command

    def _planning_error(self, uid: int) -> Exception | None:
        """Return the exception that the job causes during planning, if any."""
        try:
            for _ in self.explain(uid):
                pass
        except Exception as error:  # noqa: BLE001  returned to the caller
            return error
        return None

    async def _propose(self, command: PlaceTasks) -> bool:
        """Commit a plan and dispatch its tasks. Return whether any task was placed."""
        if not command.places:
            return False
        # choose it as late as possible, because the clocks are still being compared when a term begins
        if not self._first_id:
            self._first_id = first_fence(self._proposer.wall_ms())
        if self._machine.state.next_placement < self._first_id:
            command = replace(command, first_id=self._first_id)
        any_placed = False
        for part in self._in_entries(command.places):
            # proposes the command; if a job makes `apply` fail, it fails only that job
            replies = await self._faults.propose(
                part,
                lambda places: replace(command, places=places),
                lambda place: place.uid,
            )
            placed = tuple(chain.from_iterable(replies))
            self._dispatcher.dispatch(placed)
            any_placed |= bool(placed)
        return any_placed

    def _in_entries(self, places: tuple[Place, ...]) -> Iterator[tuple[Place, ...]]:
        """Split a plan into log entries. The places of a gang are adjacent, and stay in one entry."""
        if not self._is_large:
            yield places
            return
        start = 0
        for at in range(PLACES_PER_ENTRY_MAX, len(places)):
            key, before = (places[at].uid, places[at].group), (places[at - 1].uid, places[at - 1].group)
            # The places of a job that is being submitted have no uid yet. They may belong to a gang.
            is_inside_gang = key == before and (not places[at].uid or self._machine.state.is_gang(key))
            if at - start >= PLACES_PER_ENTRY_MAX and not is_inside_gang:
                yield places[start:at]
                start = at
        yield places[start:]

    def place_new(self, job: Job | None, groups: Iterable[Group]) -> None:
        """Place the first tasks of new groups in the log entry that adds the groups; see `_place_with`.

        Args:
            job: The job that is being submitted (uid 0), or to which the groups are added; None: do nothing.
        """
        if job is None or self._machine.state.waiting or self._reserver.reservations.held:
            return

        def first() -> PlaceTasks:
            new = list(groups)
            state, targets = self._machine.state, self._first_targets(job, new)
            places = first_places(state, job, new, targets, self.holders, self._backlog, self._first_depth(job, new))
            return (
                PlaceTasks(places) if job.uid else PlaceTasks(places, job.id, job.token, version=version_of(job.spec))
            )

        self._place_with(first)

    def _first_depth(self, job: Job, groups: list[Group]) -> int:
        """Return the backlog for a few short calls. If they only got the free slots, the rest would need another
        commit, and their results would reach the client in several parts."""
        state = self._machine.state
        if len(groups) != 1 or groups[0].fresh > FIRST_CALLS_MAX or self._is_large:
            return 0
        if state.has_waiting():  # a plan may have to keep slots free for tasks with limits
            return 0
        if groups[0].fresh > free_slots(state, job.spec.project) or self.refusals.avoided(monotonic()):
            return 0
        return self.times.measured_backlog(state, job.uid, group_spec(job, groups[0]))

    def _first_targets(self, job: Job, groups: list[Group]) -> dict[str, int]:
        if job.spec.project in self._full_executors():
            return {}  # the next plan places them
        if not self._is_large:
            return self.targets()
        tasks = sum(group.fresh for group in groups)
        if tasks > SAMPLE_MAX or not run_anywhere(group_spec(job, group) for group in groups):
            return {}  # the next plan places them
        near = near_data(self.holders, ((job, group) for group in groups))
        return self._sampler.targets(self._machine.state, tasks, self._proposer.now_ms(), near)

    def place_next(self, ended: TaskEvents) -> None:
        """Place waiting tasks in the slots that these events free, in the same log entry; see `_place_with`."""

        def following() -> PlaceTasks:
            state = self._machine.state
            count = reusable_slots(state, ended)
            if not count:
                return PlaceTasks(())
            # the next plan fills the backlogs: a client that sees a result may want to cancel tasks that have not
            # started
            now_ms, targets, ending = self._proposer.now_ms(), self.targets(), {ended.executor: count}
            places = plan(
                state,
                now_ms,
                targets,
                count,
                lambda uid, group: 0,
                self._scans,
                ending,
                self._dispatcher.keys,
                self.holders,
                self._avoided(),
            )
            return PlaceTasks(tuple(places))

        if self._reserver.reservations.held:
            return
        if self._machine.state.waiting and not self._is_large:  # in a large cluster, one plan serves many reports
            self._place_with(following)

    def _place_with(self, make: Callable[[], PlaceTasks]) -> None:
        """Place tasks in the same log entry as the command that makes it possible, which saves one commit. Call this
        immediately before proposing that command. Placement runs as a separate task: the caller may be canceled, but
        tasks that were placed must be dispatched."""
        self._term.spawn(self._try_to_place(make))

    async def _try_to_place(self, make: Callable[[], PlaceTasks]) -> None:
        if self._lock.locked() or self._is_paused():
            return
        async with self._lock:  # may wait for a plan that is about to start, so `make` reads the state again
            try:
                command = make()
            except Exception:  # noqa: BLE001  the next plan finds the job that causes the error
                return
            with suppress(TiflowError):  # the next plan places these tasks
                await self._propose(command)
