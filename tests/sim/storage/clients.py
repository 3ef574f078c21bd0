"""The simulated clients: they take jobs through their life cycle, and read archived jobs."""

import asyncio
from contextlib import nullcontext, suppress

from tests.sim.raft.clients import Clients
from tests.sim.raft.ledger import Violation
from tiflow.errors import TiflowError
from tiflow.sched.state import commands
from tiflow.sched.state.bounds import Bounds
from tiflow.spec.model import Command, GroupSpec, JobSpec

JOBS_MAX = 3  # in the state; with few, requests concern the same jobs


class StorageClients(Clients):
    def __init__(self, world):
        super().__init__(world.ledger, world.rng)
        self._model, self._counts = world.model, world.counts

    def call(self, master):
        if not master.node.is_leader:
            return "nothing"
        rng, dice = self._rng, self._rng.random()
        recent = list(self._model.jobs)[-6:]
        if dice < 0.1 and recent:
            job = self._model.jobs[rng.choice(recent)]
            request = (rng.choice((self._unarchive, self._unarchive, self._delete)), job.id)
        elif dice < 0.15:
            request = (self._expire,)
        elif dice < 0.35 and recent:
            request = (self._read, rng.choice(recent))
        else:
            request = (self._propose, self._job_command(master))
        task = master.loop.create_task(request[0](master, *request[1:]))
        if request[0] != self._expire and rng.random() < 0.1:  # the client gives up
            master.loop.call_later(rng.uniform(0, 0.03), task.cancel)
        return f"{request[0].__name__[1:]} {request[1:]}"

    def _job_command(self, master):
        rng, state = self._rng, master.machine.state
        if len(state.jobs) < JOBS_MAX:
            return self._submission(master, reuses_id=rng.random() < 0.3)
        job = rng.choice(list(state.jobs.values()))
        if job.ended_at_ms:
            if rng.random() < 0.25:
                return commands.DeleteJob(job.id, job.uid)
            due = master.jobs._due()
            return commands.PruneJobs(due.persisted if due else 0, ((job.uid, job.mod_revision),))
        if rng.random() < (0.05 if job.uid == min(state.job_ids) else 0.5):
            return commands.CancelJob(job.id, job.uid)
        return (commands.ResumeJob if job.paused else commands.PauseJob)(job.id, job.uid)

    def _submission(self, master, *, reuses_id=False):
        name = f"job-{next(self._numbers)}"
        expired = [job.id for job in self._model.jobs.values() if job.place == "expired"]
        id = expired[-1] if expired and reuses_id else name
        spec = JobSpec(id, (GroupSpec("main", Command(("true",))),))
        return commands.SubmitJob(spec, name, master.now_ms())

    async def _propose(self, master, command):
        async with master.jobs._lock if isinstance(command, commands.PruneJobs) else nullcontext():
            await master.proposer.propose(command)

    async def _unarchive(self, master, id):
        await master.jobs.unarchive(id)

    async def _delete(self, master, id):
        await master.jobs.delete(id)

    async def _expire(self, master):
        await master.jobs.expire_once()

    async def _read(self, master, uid):
        """A job that stays in the archive, or in the database, during a read is found in its newest version."""
        job = self._model.jobs[uid]
        before = job.place, job.mod_revision
        await master.node.barrier()
        found = await master.jobs.job(job.id, uid)
        if (job.place, job.mod_revision) != before or job.place == "state":
            return
        if job.place == "deleted" and found is not None:
            raise Violation(f"job {uid} was read after its deletion")
        if self._model.is_readable(uid):
            revision = found and found.job_of(uid).mod_revision
            if revision != job.mod_revision:
                raise Violation(f"job {uid} was read at revision {revision}, not {job.mod_revision}")
            self._counts["reads"] += 1

    async def set_up(self, master):
        """Return True unless it must be repeated; the same below."""
        with suppress(TiflowError):
            await master.proposer.propose(commands.SetFormat(commands.FORMAT))
            await master.proposer.propose(commands.SetBounds(Bounds(events_max=6)))
            return True

    async def read_all(self, master):
        with suppress(TiflowError):
            await asyncio.gather(*(self._read(master, uid) for uid in self._model.jobs))
            return True

    async def write_once(self, master):
        """The masters agree only after an entry of the current term."""
        with suppress(TiflowError):
            await master.proposer.propose(self._submission(master))
            return True
