"""The simulated clients: they take jobs through their life cycle, and read archived jobs."""

import asyncio
from contextlib import suppress
from functools import partial

from tests.sim.raft.clients import Clients
from tests.sim.raft.oracle import Violation
from tiflow.errors import Internal, TiflowError
from tiflow.master.admission import admission, starting
from tiflow.sched.actions import archive, cancel_and_pause
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.actions.repairs import manual_retries
from tiflow.spec.model import Command, JobSpec, TaskSpec

UNFINISHED_MAX = 3  # with few, requests concern the same jobs
PROGRAMS = ("true", "false", "sync")  # jobs with the same program share their code


class StorageClients(Clients):
    def __init__(self, world):
        super().__init__(world.oracle, world.rng)
        self._model, self._counts = world.model, world.counts

    def call(self, master):
        if master.jobs is None:
            return "nothing"
        rng, dice = self._rng, self._rng.random()
        recent = list(self._model.jobs)[-6:]
        if dice < 0.15 and recent:
            job = self._model.jobs[rng.choice(recent)]
            request = (rng.choice((self._unarchive, self._retry, self._delete)), job.id)
        elif dice < 0.22:
            request = (self._expire,)
        elif dice < 0.42 and recent:
            request = (self._read, rng.choice(recent))
        else:
            request = self._job_request(master)
        task = master.loop.create_task(self._run(request[0], master, master.jobs, *request[1:]))
        if request[0] != self._expire and rng.random() < 0.1:  # the client gives up
            master.loop.call_later(rng.uniform(0, 0.03), task.cancel)
        return f"{request[0].__name__[1:]} {request[1:]}"

    async def _run(self, request, *arguments):
        try:
            await request(*arguments)
        except Internal as error:
            raise Violation(str(error)) from error

    def _job_request(self, master):
        rng, calls = self._rng, list(master.machine.state.calls.values())
        if sum(call.outcome is None for call in calls) < UNFINISHED_MAX:
            expired = [job.id for job in self._model.jobs.values() if job.place == "expired"]
            reused_id = expired[-1] if expired and rng.random() < 0.3 else ""
            return self._start, reused_id, rng.choice(PROGRAMS)
        job = rng.choice(calls)
        if job.outcome is not None:
            return rng.choice((self._retry, self._delete_from_state)), job.request.id
        if rng.random() < 0.6:
            return self._cancel, job.request.id
        return self._set_paused, job.request.id, not job.is_paused

    # --- requests; each receives the archive of the term in which it has arrived

    async def _start(self, master, _, id="", program="true"):
        name = f"job-{next(self._numbers)}"
        admitted = admission.admit(JobSpec(id or name, TaskSpec(Command((program,)))), "")
        await master.proposer.propose(
            starting.start, admitted, repeated_starts.Token(name, 1, master.proposer.now_ms())
        )

    async def _cancel(self, master, _, id):
        await master.proposer.propose(cancel_and_pause.cancel, id)

    async def _set_paused(self, master, _, id, is_paused):
        await master.proposer.propose(cancel_and_pause.set_paused, id, is_paused=is_paused)

    async def _delete_from_state(self, master, _, id):
        await master.proposer.propose(archive.delete_job, id)

    async def _unarchive(self, _, archived, id):
        await archived.unarchive(id)

    async def _retry(self, _, archived, id):
        await archived.unarchive(
            id, 0, partial(manual_retries.retry, job_id=id, uid=0, token=str(next(self._numbers)))
        )

    async def _delete(self, _, archived, id):
        await archived.delete(id)

    async def _expire(self, _, archived):
        await archived.expire_once()

    async def _read(self, master, archived, uid):
        """A job that stays in the archive, or in the database, during a read is found in its newest version."""
        job = self._model.jobs[uid]
        before = job.place, job.call
        await master.node.barrier()
        found = await archived.job(job.id, uid)
        if (job.place, job.call) != before or job.place == "state":
            return
        # A database that was reverted has the job again until the leader notices that.
        if job.place == "deleted" and found is not None and not job.may_be_outdated:
            raise Violation(f"job {uid} was read after its deletion")
        if self._model.is_readable(uid):
            is_expired = job.place == "expired"
            expected = job.mirrored if is_expired else job.call
            if found is None or found.calls[uid] != expected or found.is_expired != is_expired:
                raise Violation(f"job {uid} in the place {job.place} was read as {found and found.calls}")
            self._counts["reads"] += 1

    async def read_all(self, master):
        """Return True unless it must be repeated; the same below."""
        with suppress(TiflowError):
            await asyncio.gather(*(self._read(master, master.jobs, uid) for uid in self._model.jobs))
            return True

    async def write_once(self, master):
        """The masters agree only after an entry of the current term."""
        with suppress(TiflowError):
            await self._start(master, None)
            return True
