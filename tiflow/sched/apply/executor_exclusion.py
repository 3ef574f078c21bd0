"""Executors that keep failing are excluded from placement for a while, longer each time.

A failure may be caused by the executor or by one of its tasks. A task that also crashes other executors is the cause.
So a crash does not count against an executor that was running a suspect task (see `lost_tasks`), unless that task has
only ever been lost on this executor, even though other executors exist.

Tasks that cannot start count only if other tasks of their groups have succeeded. A submitter can provoke such
failures on purpose, so in a cluster with several projects, a single project cannot prolong the exclusion.
"""

from msgspec.structs import replace

from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Executor, Failures, Group


def record_crash(draft: Draft, executor: Executor, reason: str) -> None:
    """Count a failure of an executor whose process died or whose lease expired."""
    suspects = [placement for placement in draft.state.placements_on(executor.uid) if placement.suspect]
    only_here = all(set(placement.lost_on) == {executor.uid} for placement in suspects)
    others = any(uid != executor.uid for uid in draft.state.names.values())
    if not suspects or (only_here and others):
        _fail(draft, executor, reason, _failures(draft, executor).count + 1)


def record_failed_start(draft: Draft, executor: Executor, group: Group, error: str) -> None:
    """Note that no process could be started for a task; count a failure if this happens to several jobs."""
    job = draft.job(group.uid)
    if not group.succeeded and job and any(one.name != group.name for one in draft.groups_of(job)):
        return  # the successes of other groups say nothing about this program
    failures, bounds = _failures(draft, executor), draft.state.bounds
    jobs = tuple(dict.fromkeys((*failures.jobs, group.uid)))[-bounds.unstarted_jobs_max :]
    fewest = bounds.unstarted_jobs
    if sum(_has_successes(draft, job) for job in jobs) < fewest:
        draft.failures[executor.name] = replace(failures, at_ms=draft.state.now_ms, jobs=jobs)
        return
    reason = f"tasks of {fewest} jobs could not start on it, and others of them succeeded elsewhere: {error}"
    projects = {job.spec.project for uid in jobs if _has_successes(draft, uid) and (job := draft.job(uid))}
    if len(projects) == 1 and draft.state.projects.keys() - projects:
        until_ms = max(failures.excluded_until_ms, draft.state.now_ms + bounds.excluded_ms)
        reason, count = reason[: bounds.error_chars_max], max(failures.count, 1)
        draft.failures[executor.name] = Failures(executor.name, count, reason, draft.state.now_ms, until_ms)
    else:
        _fail(draft, executor, reason, max(failures.count, bounds.failures_free) + 1)


def record_success(draft: Draft, executor: Executor) -> None:
    """End the exclusion of an executor, because a task succeeded there. Its failures are still remembered."""
    failures = _failures(draft, executor)
    if failures.excluded_until_ms or failures.jobs:
        draft.failures[executor.name] = replace(failures, excluded_until_ms=0, jobs=())


def _failures(draft: Draft, executor: Executor) -> Failures:
    found = draft.failures.get(executor.name) or draft.state.failures.get(executor.name)
    if found is None or draft.state.are_forgotten(found):
        return Failures(executor.name)
    return found


def _fail(draft: Draft, executor: Executor, reason: str, count: int) -> None:
    now_ms, bounds = draft.state.now_ms, draft.state.bounds
    until_ms = 0
    if count > bounds.failures_free:
        # also limit the exponent, because the count may grow for years
        until_ms = now_ms + min(
            bounds.excluded_ms << min(count - bounds.failures_free - 1, 30), bounds.excluded_ms_max
        )
    draft.failures[executor.name] = Failures(executor.name, count, reason[: bounds.error_chars_max], now_ms, until_ms)


def _has_successes(draft: Draft, uid: int) -> bool:
    """Whether any task of the job has succeeded."""
    job = draft.job(uid)
    return job is not None and any(group.succeeded for group in draft.groups_of(job))
