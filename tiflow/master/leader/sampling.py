"""In a large cluster, tasks that can run anywhere are planned on a sample of the executors, so that the cost of a
plan does not grow with the cluster. Executors with a free slot take turns in the samples."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from tiflow.master.sessions.session import Session
from tiflow.sched.plan.locality import Holders, preferences, preferred
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Group, Job, group_spec
from tiflow.sched.state.room import UNLIMITED_UNLESS_GIVEN, room_max
from tiflow.spec.model import GroupSpec, Millis

SAMPLE_MAX = 32
SPARE = 8  #: executors in a sample beyond one per task, so that the plan has a choice
GROUPS_MAX = 200  #: with more waiting groups, a plan over all executors is worth its cost


class Sampler:
    def __init__(self, sessions: Mapping[str, Session]) -> None:
        self._sessions = sessions
        self._round: Iterator[str] = iter(())  #: uids of the executors that have not had their turn

    def targets(self, state: State, tasks: int, now_ms: Millis, near: Iterable[str] = ()) -> dict[str, int]:
        """Return the targets of a plan for this many tasks. Empty if too few executors have a free slot. `near`: uids
        of executors with the data of the tasks, which join the sample without a turn."""
        found: dict[str, int] = {}
        wanted = min(tasks + SPARE, SAMPLE_MAX)
        for _ in range(len(self._sessions)):
            uid = next(self._round, None)
            if uid is None:
                self._round = iter(list(self._sessions))
                uid = next(self._round)
            if room := self._room(state, uid, now_ms):
                found[uid] = room
                if len(found) == wanted:
                    holders = ((one, room) for one in near if (room := self._room(state, one, now_ms)))
                    return found | dict(islice(holders, 2 * SAMPLE_MAX))
        return {}

    def _room(self, state: State, uid: str, now_ms: Millis) -> int:
        """Return the target of an executor; 0 if it has no free slot for tasks."""
        executor, session = state.executors.get(uid), self._sessions.get(uid)
        if executor is None or state.active(uid) >= executor.slots or executor.name in state.drains:
            return 0
        is_able = session is not None and session.takes_tasks and not state.excluded_ms(executor, now_ms)
        return room_max(state, executor) if is_able else 0


def near_data(holders: Holders, groups: Iterable[tuple[Job, Group]]) -> Iterator[str]:
    """Yield the uids of the executors that hold the data for the next new tasks of the first few groups."""
    with_specs = ((job, group, group_spec(job, group)) for job, group in groups)
    with_data = ((job, group, spec) for job, group, spec in with_specs if spec.attachments)
    for job, group, spec in islice(with_data, SAMPLE_MAX):
        tasks = range(group.cursor, group.count)[:SAMPLE_MAX]
        yield from preferred(preferences(holders, job.spec.project, spec.attachments, [tasks]))


def waiting_groups(state: State) -> Iterator[tuple[Job, Group]]:
    for uid, names in state.waiting.items():
        yield from ((state.jobs[state.job_ids[uid]], state.groups[uid, name]) for name in names)


def run_anywhere(specs: Iterable[GroupSpec]) -> bool:
    """Whether every group can run on any executor, and no group's policy compares all executors."""
    return not any(
        spec.selectors
        or spec.calls_per_worker > 1
        or spec.placement.spread_over
        or spec.placement.strategy == "binpack"
        or spec.resources.keys() - UNLIMITED_UNLESS_GIVEN
        for spec in specs
    )


def tasks_for_sample(state: State) -> int:
    """Return the number of waiting tasks; 0 if their plan needs all executors."""
    waiting = (state.groups[uid, name] for uid, names in state.waiting.items() for name in names)
    groups = list(islice(waiting, GROUPS_MAX + 1))
    if len(groups) > GROUPS_MAX or not run_anywhere(map(state.spec_of, groups)):
        return 0
    return sum(group.waiting for group in groups)
