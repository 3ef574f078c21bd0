"""What goes wrong in a world, and what users do to its jobs."""

from msgspec.structs import replace

from tests.sim.durable.process import Process
from tests.sim.durable.programs import SIGNALS
from tests.sim.durable.world import EXECUTORS, Session, World
from tiflow.sched.apply.step_retry import repeated_steps
from tiflow.sched.state import commands as c
from tiflow.sched.state.bounds import Bounds
from tiflow.sched.state.model import Job
from tiflow.sched.state.snapshot import encode_state
from tiflow.sched.state.step_table import JobSteps
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import DEFAULT_PROJECT, MASTER_GROUP
from tiflow.spec.steps import Step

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
        self._archived_groups = 0  #: the most that an archived job has

    def _job(self, *, has_ended: bool = False, is_root: bool = False) -> list[Job]:
        """Return a random job, or none."""
        jobs = [job for job in self._world.state.jobs.values() if bool(job.ended_at_ms) == has_ended]
        jobs = [job for job in jobs if not (is_root and job.parent)]
        return self._rng.sample(jobs, min(1, len(jobs)))

    def kill(self, process: Process | None = None) -> None:
        if self._world.processes:
            (process or self._rng.choice(self._world.processes)).kill()

    def lose_executor(self) -> None:
        """Its processes die, or go on for a while."""
        world, name = self._world, self._rng.choice(EXECUTORS)
        world.apply(c.ExpireExecutor(name, world.state.executors[name].incarnation, "its lease expired"))
        for one in world.processes if self._rng.random() < 0.5 else ():
            if one.placement.executor == name:
                one.kill()
        world.register(name)

    def reconnect(self) -> None:
        self._world.connect(self._rng.choice(EXECUTORS))

    def change_leader(self, process: Process | None = None) -> None:
        """Some of the proposed commands are committed. The replica leads from now on."""
        world = self._world
        for _ in range(self._rng.randint(0, len(world.proposed))):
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
        if not self._resume():
            for job in self._job():
                self._world.apply(c.PauseJob(job.id))

    def _resume(self) -> list[object]:
        """Children that a rebuild has paused are left to their parents."""
        paused = [job for job in self._world.state.jobs.values() if job.paused and not job.restore_note]
        return [self._world.apply(c.ResumeJob(job.id)) for job in paused]

    def drain(self) -> None:
        if not self._undrain():
            self._world.apply(c.DrainExecutor(self._rng.choice(EXECUTORS), self._rng.choice((None, 0))))

    def _undrain(self) -> list[object]:
        return [self._world.apply(c.UndrainExecutor(name)) for name in list(self._world.state.drains)]

    def cancel(self) -> None:
        for job in self._job(is_root=True) if self._rng.random() < 0.7 else self._job():
            self._world.model.jobs[job.uid].was_canceled = True
            self._world.apply(c.CancelJob(job.id, force=self._rng.random() < 0.3))

    def cancel_during_a_call(self) -> None:
        for placement in list(self._world.state.placements.values()):
            if placement.group != MASTER_GROUP:
                self._world.model.jobs[placement.uid].was_canceled = True
                self._world.apply(c.CancelJob(placement.job_id))

    def retry(self, uid: int = 0) -> None:
        """As in `RepairService.retry_job`."""
        world = self._world
        if not world.roots:
            return
        uids = [uid or self._rng.choice(world.roots)]
        for one in uids:
            if one not in world.state.job_ids:
                if one not in world.archive:  # it has expired
                    continue
                world.archive.return_job(one)
                if one not in world.state.job_ids:  # there is no room
                    return
                world.model.counts["unarchived"] += 1
            uids += [step.child_uid for step in repeated_steps(world.state, one) if step.child_uid]
        if (job := world.state.job_of(uids[0])) and job.ended_at_ms and not job.done:
            world.apply(c.RetryTasks(job.id, f"retry-{world.state.revision}", same_version=True))

    def retry_from(self, uid: int) -> None:
        """Repeat the last steps of a run or a child that has raised an exception. The model cannot start children
        again."""
        world = self._world
        job, steps = world.state.job_of(uid), world.state.steps.of(uid)
        if job is None or steps.end is None or world.state.archived_jobs.uids:
            return
        path: list[int] = []
        while (last := _last_child(world.state, steps)) and self._rng.random() < 0.8:
            path.append(last.spec.number)
            steps = world.state.steps.of(last.child_uid)
        kept = [number for number, step in steps.steps.items() if step.child_id or step.spec.begins_round]
        numbers = range(max(kept, default=0) + 1, steps.end.spec.number)
        if numbers:
            token, first = f"retry-{world.state.revision}", self._rng.choice(numbers)
            world.apply(c.RetryTasks(job.id, token, uid, same_version=True, from_step=first, child_steps=tuple(path)))

    def archive(self) -> None:
        state = self._world.state
        for job in self._job(has_ended=True):
            self._archived_groups = max(self._archived_groups, len(state.group_names[job.uid]))
            self._world.archive[job.uid] = b"".join(encode_state(state.copy_of(job)))
            self._world.apply(c.PruneJobs(state.revision, ((job.uid, job.mod_revision),)))

    def limit(self) -> None:
        state = self._world.state
        low = {  # `checks.check` does not expect more than a limit allows
            "pool_groups_max": max([3, *map(len, state.group_names.values()), self._archived_groups]),
            "memory_bytes_max": state.memory_bytes * (5 + state.revision % 4) // 4,  # around each `quota.Level`
            "step_groups_kept": 2,
            "job_steps_max": 12,
            "job_signals_max": 2,
        }
        low = {name: value for name, value in low.items() if self._rng.random() < 0.3}
        self._world.apply(c.SetBounds(replace(Bounds(), **low)))
        self._world.apply(c.SetProject(DEFAULT_PROJECT, *(self._rng.choice((0, 0, most)) for most in (1, 4, 4))))

    def signal(self) -> None:
        if self._world.signals and self._rng.random() < 0.3:
            self._world.apply(self._rng.choice(self._world.signals))
            return
        for job in self._job():
            command = self._world.signal(job, self._rng.choice(SIGNALS))
            self._world.signals += [command] * (command.token in self._world.state.steps.of(job.uid).signals)

    def pass_time(self) -> None:
        self._world.clock.now += self._rng.choice((0.001, 0.02, 0.06, 2))

    def stop(self) -> None:
        self._resume()
        self._undrain()
        self._world.apply(c.SetBounds(Bounds()))
        self._world.apply(c.SetProject(DEFAULT_PROJECT))
        self._world.model.failure_rate = 0


def _last_child(state: Tables, steps: JobSteps) -> Step | None:
    """Return the last step that started a job, if that job is a child whose function has raised an exception."""
    children = [step for step in steps.steps.values() if step.child_id]
    last = max(children, key=lambda step: step.spec.number, default=None)
    if last is None or last.outcome is None or last.outcome.is_canceled:
        return None
    end = state.steps.of(last.child_uid).end
    if end is None or not end.outcome.error:
        return None
    return last
