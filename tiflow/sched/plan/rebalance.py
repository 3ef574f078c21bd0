"""Finds workers to move to executors that have become available since the workers were placed.

Workers run until they are stopped, so after a rolling restart the last executor would stay empty. A worker is moved
by stopping it, after which the planner places it like any other task. This module therefore first asks the planner
where the worker would end up. Like a plan, this is policy and not part of the log.

A worker cannot move back and forth forever: it moves only to an executor that is newer than its placement, and the
move gives it a newer placement.
"""

from collections import Counter
from collections.abc import Iterator, Mapping

from tiflow.sched.plan.budget import STEPS_MAX
from tiflow.sched.plan.candidates import Candidates, Demand, rooms, workers_by_kind
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Job, Placement
from tiflow.spec.model import Millis

TRIALS_MAX = 10  #: workers with different requirements for which the planner is asked, per job


def members_per_executor(state: State) -> Counter[str]:
    """Return the number of job masters and workers by uid of the executor."""
    return Counter(row.executor for uid in state.framework for row in state.placements_of(uid))


def search_worker_to_move(
    state: State, job: Job, targets: Mapping[str, int], arrivals: Mapping[str, Millis], members: Counter[str]
) -> Iterator[Placement | None]:
    """Yield the placement of a worker that would be placed better if it were stopped now, if there is one. Yield None
    before each step that costs O(executors), so that the caller can pause.

    Args:
        targets: See `plan`.
        arrivals: For each executor that workers may move to, by uid: the wall clock time at which it became
            available.
        members: See `members_per_executor`.
    """
    if job.closed or job.paused or not arrivals:
        return
    workers, newest_at_ms = workers_by_kind(state, job), max(arrivals.values())

    def crowding(demand: Demand, executor: Executor) -> tuple[int, int, int]:
        label, spread = demand.policy.spread_over, demand.spread
        in_zone = spread.per_zone(label).get(executor.labels.get(label), 0) if label else 0
        return in_zone, spread.per_executor.get(executor.uid, 0), members[executor.uid]

    movable = [
        (Demand(state, job, state.groups[job.uid, row.group], 0, workers), state.executors[row.executor], row)
        for row in state.placements_of(job.uid)
        if row.started and not row.revoked and row.placed_at_ms < newest_at_ms and row.executor in targets
    ]
    movable.sort(key=lambda one: crowding(one[0], one[1]))
    most_crowded = {(one[0].spread, one[0].constraint): one for one in movable if one[0].even}
    for demand, source, row in list(most_crowded.values())[-TRIALS_MAX:]:
        yield None
        demand.spread.add(source, -1)
        in_zone, siblings, others = crowding(demand, source)
        for target, _ in Candidates(rooms(state, targets, {source.uid: 1}), STEPS_MAX).allocate(demand, 1):
            demand.spread.add(target, -1)
            is_newer = arrivals.get(target.uid, 0) > row.placed_at_ms
            if is_newer and crowding(demand, target) < (in_zone, siblings, others - 1):
                yield row
                return
        demand.spread.add(source, 1)
