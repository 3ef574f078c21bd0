"""What goes wrong in a world, and what users do to its jobs."""

from msgspec.structs import replace

from tests.sim.durable.model import is_paused_by_restore
from tests.sim.durable.process import Process
from tests.sim.durable.programs import SIGNALS
from tests.sim.durable.world import BOUNDS, EXECUTORS, Session, World
from tiflow.master.translation.steps import rows_of
from tiflow.sched.actions import cancel_and_pause, executors
from tiflow.sched.actions.admin.projects import set_project
from tiflow.sched.actions.lookup import newest_step
from tiflow.sched.actions.repairs import manual_retries, workflow_retries
from tiflow.sched.actions.repairs.workflow_retries import WorkflowRetry
from tiflow.sched.state.calls import CANCELLATIONS, Call, Code, Kind, Phase
from tiflow.sched.state.cluster import Bounds, Project
from tiflow.sched.state.parts import Step
from tiflow.sched.state.state import State
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.steps import END, JOB

#: methods of `Faults`, and the highest probability of each per event
RATES = {
    "kill": 0.02,
    "lose_executor": 0.005,
    "reconnect": 0.02,
    "change_leader": 0.01,
    "repeat_request": 0.03,
    "snapshot": 0.005,
    "pause": 0.004,
    "drain": 0.004,
    "cancel": 0.004,
    "retry": 0.06,
    "archive": 0.03,
    "limit": 0.004,
    "signal": 0.02,
    "pass_time": 0.04,
}


class Faults:
    def __init__(self, world: World) -> None:
        self._world, self._rng = world, world.rng

    def _job(self, *, has_ended: bool = False, is_root: bool = False) -> list[Call]:
        """Return a random job, or none."""
        found = [job for job in self._world.jobs if (job.outcome is not None) == has_ended]
        found = [job for job in found if not (is_root and job.owner)]
        return self._rng.sample(found, min(1, len(found)))

    def kill(self, process: Process | None = None) -> None:
        if self._world.processes:
            (process or self._rng.choice(self._world.processes)).kill()

    def lose_executor(self) -> None:
        """Its processes die, or go on for a while."""
        world, name = self._world, self._rng.choice(EXECUTORS)
        world.apply(executors.expire, name, world.state.executors[name].incarnation)
        for one in world.processes if self._rng.random() < 0.5 else ():
            if one.allocation.executor == name:
                one.kill()
        world.register(name)

    def reconnect(self) -> None:
        self._world.connect(self._rng.choice(EXECUTORS))

    def change_leader(self, process: Process | None = None) -> None:
        """Some of the proposed actions are committed. The replica leads from now on."""
        world = self._world
        if self._rng.random() < 0.5:
            world.commit()
        world.machine, world.replica = world.replica, world.machine
        world.begin_term()

    def repeat_request(self) -> None:
        if sent := self._world.sent[-self._rng.choice((2, 10, 1_000)) :]:
            name, call = self._rng.choice(sent)
            self._world.requests.take(Session(name), [call])

    def snapshot(self) -> None:
        self._world.compare_replica()
        self._world.replica.restore(b"".join(self._world.machine.snapshot()))

    def pause(self) -> None:
        if not self.resume():
            for job in self._job():
                self._world.apply(cancel_and_pause.set_paused, job.request.id, is_paused=True)

    def resume(self) -> list[object]:
        """Children that a rebuild has paused are left to their parents."""
        paused = [job for job in self._world.jobs if job.is_paused and not is_paused_by_restore(job)]
        return [self._world.apply(cancel_and_pause.set_paused, job.request.id, is_paused=False) for job in paused]

    def drain(self) -> None:
        if not self._undrain():
            self._world.apply(executors.drain, self._rng.choice(EXECUTORS), self._rng.choice((None, 0)))

    def _undrain(self) -> list[object]:
        return [self._world.apply(executors.undrain, name) for name in list(self._world.state.drains)]

    def cancel(self) -> None:
        for job in self._job(is_root=True) if self._rng.random() < 0.7 else self._job():
            self.cancel_job(job, force=self._rng.random() < 0.3)

    def cancel_during_a_call(self) -> None:
        state = self._world.state
        for call in [state.calls[uid] for name in sorted(state.index.loads) for uid in state.index.leased_on(name)]:
            if call.kind is Kind.CALL:
                self.cancel_job(state.calls[call.owner], force=False)

    def cancel_job(self, job: Call, *, force: bool) -> None:
        self._world.model.jobs[job.uid].was_canceled = True
        self._world.apply(cancel_and_pause.cancel, job.request.id, force=force)

    def retry(self, uid: int = 0) -> None:
        """The children stay in the archive, from which they must return when the replay reaches them."""
        world = self._world
        if not world.roots:
            return
        uid = uid or self._rng.choice(world.roots)
        if uid not in world.state.calls:
            world.archive.return_job(uid)
            world.model.counts["unarchived"] += uid in world.state.calls  # there may be no room
        job = world.state.calls.get(uid)
        if job is not None and job.outcome is not None and job.phase is not Phase.SUCCEEDED:
            self.retry_at(job, ())

    def retry_at(self, job: Call, path: tuple[int, ...]) -> bool:
        """Retry a run from the step with this path, if there is one. Return whether the retry was accepted."""
        world, known = self._world, self._world.model.jobs
        if _has_child_with_other_code(world, job):  # the leader would check the child first, as `Upgrades` does
            return False

        def retry(state: State) -> None:
            moves = workflow_retries.plan(state, job, WorkflowRetry(path, keeps_version=True))
            how = WorkflowRetry(path, keeps_version=True, checked=moves[0].digest)
            manual_retries.retry(state, job.request.id, job.uid, f"retry-{state.revision}", how=how)
            for move in moves if path else ():
                known[move.job.uid].rewind = move.rewind

        return world.apply(retry).error is None

    def retry_from(self, uid: int) -> None:
        """Repeat the last steps of a run or a child that has raised an exception. The model cannot start children
        again."""
        world = self._world
        if world.archive or not _has_raised(world.state, uid):
            return
        job, path = world.state.calls[uid], []
        while (last := _last_child(world.state, uid)) and self._rng.random() < 0.8:
            path.append(last.number)
            uid = last.call
        rows = rows_of(world.state, uid)
        kept = [row.number for row in rows if row.job_id or row.spec.begins_round]
        numbers = range(max(kept, default=0) + 1, rows[-1].number)
        if numbers:
            self.retry_at(job, (*path, self._rng.choice(numbers)))

    def archive(self) -> None:
        for job in self._job(has_ended=True):
            self._world.apply(lambda state, uid=job.uid: state.calls.put(replace(state.calls[uid], archive_at_ms=1)))
            self._world.commit(archives=True)

    def limit(self) -> None:
        state = self._world.state
        low = {
            "memory_bytes_max": state.index.memory_bytes * (8 + state.revision % 5) // 5,  # around each `Level`
            "steps_max": 12,
            "signals_max": 2,
            "slice_rows": 2,
        }
        self._set_bounds(replace(BOUNDS, **{name: value for name, value in low.items() if self._rng.random() < 0.3}))
        quotas = (self._rng.choice((0, 0, most)) for most in (1, 4, 4))
        self._world.apply(set_project, Project(DEFAULT_PROJECT, *quotas))

    def _set_bounds(self, bounds: Bounds) -> None:
        self._world.state.bounds = self._world.replica.state.bounds = bounds

    def signal(self) -> None:
        if self._world.signals and self._rng.random() < 0.3:
            self._world.apply(self._rng.choice(self._world.signals))
            return
        for job in self._job():
            if action := self._world.signal(job, self._rng.choice(SIGNALS)):
                self._world.signals.append(action)

    def pass_time(self) -> None:
        self._world.clock.now += self._rng.choice((0.001, 0.02, 0.06, 2))

    def stop(self) -> None:
        self.resume()
        self._undrain()
        self._set_bounds(BOUNDS)
        self._world.apply(set_project, Project(DEFAULT_PROJECT))
        self._world.model.failure_rate = 0


def _has_raised(state: State, uid: int) -> bool:
    end = newest_step(state, uid)
    return uid in state.calls and end is not None and end.spec.kind == END and end.outcome.code is not Code.SUCCEEDED


def _last_child(state: State, uid: int) -> Step | None:
    """Return the last step that started a job, if that job is a child whose function has raised an exception."""
    children = [row for row in rows_of(state, uid) if row.job_id]
    if not children:
        return None
    last = children[-1]
    if last.spec.kind != JOB or last.outcome is None or last.outcome.code in CANCELLATIONS:
        return None
    return last if _has_raised(state, last.call) else None


def _has_child_with_other_code(world: World, job: Call) -> bool:
    archived = {uid: rows["calls"][0] for uid, rows in world.archive.items()}
    calls = archived | dict(world.state.calls)
    uids = [job.uid]
    for uid in uids:  # the list grows during the loop
        uids += [call.uid for call in calls.values() if call.owner == uid and call.kind is Kind.WORKFLOW]
    return any(
        calls[uid].version not in ("", job.version) and calls[uid].phase is not Phase.SUCCEEDED for uid in uids
    )
