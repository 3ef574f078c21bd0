"""Finds workflows that hold limits and wait for each other.

A workflow holds its limits until it ends. So two workflows can each hold what a step of the other needs, and neither
would ever continue. The leader then fails the younger workflow. Only a definite deadlock counts: a workflow that is
running, or that a timer or a signal can wake, may still end without help.

The search assumes that all suspended holders are stuck, and then releases those that wait for anything that is not
stuck, until nothing changes. Source: Holt, "Some deadlock properties of computer systems" (1972), graph reduction.
"""

from collections import Counter
from collections.abc import Iterator

from tiflow.sched.apply.limits import describe_limit
from tiflow.sched.state.commands import CloseGroups
from tiflow.sched.state.commit import State
from tiflow.sched.state.limit_index import buckets_of
from tiflow.sched.state.model import Bucket
from tiflow.spec.model import MASTER_GROUP
from tiflow.spec.names import bare
from tiflow.spec.steps import ANY

_Task = tuple[Bucket, ...]  #: what a waiting task needs


def deadlock_victim(state: State) -> CloseGroups | None:
    """Return the command that fails one workflow of a deadlock; None: there is none. O(suspended holders + their
    open steps), and less if no task waits for a limit that a workflow holds."""
    index = state.limit_index
    if not _is_contended(state):
        return None
    waits: dict[int, list[_Task]] = {}
    for uid in index.holders:
        if tasks := _awaited_tasks(state, uid):
            waits[uid] = tasks
    stuck = _stuck_buckets(state, waits)
    while released := [uid for uid, tasks in waits.items() if any(stuck.isdisjoint(task) for task in tasks)]:
        for uid in released:
            del waits[uid]
        stuck = _stuck_buckets(state, waits)
    if not waits:
        return None
    uid, bucket, other = max(_cycle(state, waits, stuck))
    needed = describe_limit(state.limits[bucket[0]])
    return CloseGroups(
        uid,
        f"deadlock: it waits for {needed}, which job {bare(state.job_ids[other])} holds, and that job cannot end "
        "before this one; use different limits for workflows and for their steps, or retry this job",
    )


def _is_contended(state: State) -> bool:
    """Whether a step or a child waits for a limit that workflows hold. This is much faster than the full search."""
    index = state.limit_index
    if not (index.queued and index.holders):
        return False
    held = {id for buckets in index.holders.values() for id, _ in buckets}
    for key in index.queued:
        if not held.isdisjoint(index.groups[key].ids):
            job = state.jobs[state.job_ids[key[0]]]
            if job.parent or (job.spec.durable and key[1] != MASTER_GROUP):
                return True
    return False


def _stuck_buckets(state: State, stuck_uids: dict[int, list[_Task]]) -> set[Bucket]:
    """Return the buckets whose concurrency is used up entirely by these workflows."""
    held = Counter(bucket for uid in stuck_uids for bucket in state.limit_index.holders[uid])
    return {bucket for bucket, count in held.items() if 0 < state.limits[bucket[0]].concurrency <= count}


def _cycle(state: State, waits: dict[int, list[_Task]], stuck: set[Bucket]) -> list[tuple[int, Bucket, int]]:
    """Return a cycle of (workflow, a bucket that it waits for, a holder of that bucket). Other workflows may only
    wait behind a cycle, and failing them would not help."""
    holder_of = {bucket: uid for uid in sorted(waits) for bucket in state.limit_index.holders[uid]}
    path: dict[int, tuple[int, Bucket, int]] = {}
    uid = max(waits)
    while uid not in path:
        bucket = next(one for one in waits[uid][0] if one in stuck)
        path[uid] = (uid, bucket, holder_of[bucket])
        uid = holder_of[bucket]
    return list(path.values())[list(path).index(uid) :]


def _awaited_tasks(state: State, uid: int) -> list[_Task]:
    """Return the tasks that wait for limits, one of which must start before the workflow can continue. The list is
    empty if anything else could wake the workflow."""
    tasks: list[_Task] = []
    jobs = [uid]
    for job_uid in jobs:  # awaited children are appended during the loop
        master = state.groups.get((job_uid, MASTER_GROUP))
        if master is None or master.closed or master.running or master.need is not None:
            return []
        if not master.awaits:
            task = _limited_task(state, job_uid, MASTER_GROUP, 0)
            if not task:
                return []
            tasks.append(task)
            continue
        for number in _awaited_steps(state, job_uid, master.awaits):
            step = state.steps.of(job_uid).steps.get(number)
            if step is not None and step.child_uid:
                jobs.append(step.child_uid)
            elif step is not None and (task := _limited_task(state, job_uid, step.group, step.index)):
                tasks.append(task)
            else:
                return []
    return tasks


def _awaited_steps(state: State, uid: int, awaits: int) -> Iterator[int]:
    """Yield the open steps that a suspended workflow waits for, and that wait for no other step."""
    steps = state.steps.of(uid)
    if awaits == ANY:
        yield from (number for number in steps.open if not steps.steps[number].needed)
        return
    while awaits in steps.steps and steps.steps[awaits].needed:
        awaits = steps.steps[awaits].needed
    yield awaits


def _limited_task(state: State, uid: int, name: str, index: int) -> _Task:
    """Return the buckets that a task needs, or an empty tuple if it is not waiting for limits."""
    key = (uid, name)
    if key not in state.limit_index.queued:
        return ()
    if index < state.groups[key].cursor and not any(state.retries_in(key, index, index + 1)):
        return ()
    limited = state.limit_index.groups[key]
    return buckets_of(limited.ids, limited.spec, index)
