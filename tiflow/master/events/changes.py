"""Records the revision at which each job, executor and chunk of tasks last changed. The values are in the state."""

from collections import deque
from collections.abc import Iterator, Sized

from msgspec import Struct

from tiflow.sched.apply.machine import Machine
from tiflow.sched.query.grid import chunks_of
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import CHUNK_TASKS
from tiflow.sched.state.tables import GroupKey

CHANGES_MAX, KEPT_S = 100_000, 900.0
PERIOD_CHANGES, PERIOD_S = 5_000, 30.0
WHOLE = -1  #: a special chunk number that means all chunks


class _Period(Struct):
    """Changes that are forgotten together. The values are revisions."""

    after: int
    began_s: float
    size: int = 0
    jobs: dict[str, int] = {}  #: by id, the newest last; negative: the job was deleted
    executors: dict[str, int] = {}  #: by uid, the newest last
    loads: dict[str, int] = {}  #: like `executors`, for changes in the number of an executor's tasks
    grids: dict[GroupKey, dict[int, int]] = {}  #: by chunk; for a small group, `mod_revision` counts too


class Changes:
    """Follows a state machine. All masters apply the same log, so they give the same answers."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._periods = deque([_Period(machine.state.revision, 0.0)])  #: the newest first
        self.snapshots = 0  #: how often the state was replaced
        machine.before_commit.append(self._note)
        machine.on_restored.append(self._forget)

    @property
    def known_after(self) -> int:
        return self._periods[-1].after

    def since(self, after: int, table: str) -> Iterator[tuple[str, int]]:
        """Yield each changed key of jobs, executors or loads with its revision, the newest first."""
        seen = set()
        for period in self._since(after):
            for key, revision in reversed(getattr(period, table).items()):
                if abs(revision) <= after:
                    return
                if key not in seen:
                    seen.add(key)
                    yield key, revision

    def of_job(self, after: int, job_id: str) -> int:
        """Return the revision as in `since`; 0 if the job has not changed."""
        revision = next((period.jobs[job_id] for period in self._since(after) if job_id in period.jobs), 0)
        return revision if abs(revision) > after else 0

    def of_grid(self, after: int, key: GroupKey) -> dict[int, int]:
        chunks: dict[int, int] = {}
        for period in reversed(list(self._since(after))):
            chunks.update(period.grids.get(key, ()))
        return {chunk: revision for chunk, revision in chunks.items() if revision > after}

    def trim(self, now_s: float) -> None:
        """Forget old changes. Call this about once a second."""
        periods, newest = self._periods, self._periods[0]
        tables: list[Sized] = [newest.jobs, newest.executors, newest.loads, newest.grids, *newest.grids.values()]
        newest.size = sum(map(len, tables))
        if newest.size >= PERIOD_CHANGES or now_s - newest.began_s >= PERIOD_S:
            periods.appendleft(_Period(self._machine.state.revision, now_s))
        while len(periods) > 1 and (
            sum(one.size for one in periods) > CHANGES_MAX or now_s - periods[-2].began_s > KEPT_S
        ):
            periods.pop()

    def _since(self, after: int) -> Iterator[_Period]:
        for period in self._periods:
            yield period
            if period.after <= after:
                return

    def _forget(self) -> None:
        self._periods = deque([_Period(self._machine.state.revision, 0.0)])
        self.snapshots += 1

    def _note(self, draft: Draft, _command: object) -> None:
        """This is a part of `apply`, so the frequent cases call no functions."""
        state, period, groups = draft.state, self._periods[0], draft.groups
        revision = draft.revision if draft.revision > state.revision else state.revision
        jobs, loads, has_large = period.jobs, period.loads, False
        for job_id in draft.jobs:
            jobs.pop(job_id, 0)
            jobs[job_id] = revision
        for group in groups.values():
            has_large = has_large or group.count > CHUNK_TASKS
            if job_id := state.job_ids.get(group.uid, ""):
                jobs.pop(job_id, 0)
                jobs[job_id] = revision
        for id, placement in draft.placements.items():
            row = placement or state.placements.get(id)
            if row:
                has_new_counts = (row.uid, row.group) in groups
                if has_new_counts:
                    loads.pop(row.executor, 0)
                    loads[row.executor] = revision
                if has_large or not has_new_counts:
                    for chunk in chunks_of(row.start, row.stop):
                        period.grids.setdefault((row.uid, row.group), {})[chunk] = revision
        if has_large:
            _note_large_groups(period, draft, revision)
        if draft.dropped or draft.deleted_jobs or draft.deleted_archived:
            _note_removals(period, draft, revision)
        if draft.executors or draft.drains or draft.failures:
            _note_executors(period, draft, revision)


def _note_large_groups(period: _Period, draft: Draft, revision: int) -> None:
    for uid, name, chunk in draft.ended:
        period.grids.setdefault((uid, name), {})[chunk] = revision
    for key, new in draft.groups.items():
        old = draft.state.groups.get(key)
        if (
            old is None
            or (old.closed, old.count) != (new.closed, new.count)
            or (old.cursor != new.cursor and not draft.placements)
        ):
            period.grids[key] = {WHOLE: revision}


def _note_removals(period: _Period, draft: Draft, revision: int) -> None:
    for key in draft.dropped:
        period.grids[key] = {WHOLE: revision}
    for job_id in [job.id for job in draft.deleted_archived] + [job.id for job in draft.deleted_jobs]:
        period.jobs.pop(job_id, 0)
        period.jobs[job_id] = -revision


def _note_executors(period: _Period, draft: Draft, revision: int) -> None:
    state, uids = draft.state, list(draft.executors)
    if names := {*draft.drains, *draft.failures}:
        uids += [one.uid for one in state.executors.values() if one.name in names]
    dead = len(state.dead) + sum(not one.alive for one in draft.executors.values() if one)
    uids += list(state.dead)[: max(0, dead - state.bounds.executors_dead_max)]  # the commit removes them
    for uid in uids:
        period.executors.pop(uid, 0)
        period.executors[uid] = revision
