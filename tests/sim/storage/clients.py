"""The simulated clients: they take jobs through their life cycle, and write and read their checkpoints."""

import asyncio
from contextlib import nullcontext, suppress

from tests.sim.raft.clients import Clients
from tests.sim.raft.ledger import Violation
from tests.sim.storage.model import KEYS
from tiflow.errors import FailedPrecondition, NotFound, Rejected, TiflowError
from tiflow.master.archive.checkpoints import ResolvedOwner
from tiflow.sched.state import commands
from tiflow.sched.state.bounds import Bounds
from tiflow.spec.model import Command, GroupSpec, JobSpec

INLINE_BYTES_MAX = 8
JOBS_MAX = 3  # in the state; with few, requests concern the same checkpoints


class StorageClients(Clients):
    def __init__(self, world):
        super().__init__(world.ledger, world.rng)
        self._model, self._counts = world.model, world.counts

    def call(self, master):
        if not master.node.is_leader:
            return "nothing"
        rng, uids = self._rng, list(master.machine.state.job_ids)
        dice = rng.random()
        if dice < 0.06 and self._model.jobs:
            job = rng.choice(list(self._model.jobs.values())[-6:])
            request = (rng.choice((self._unarchive, self._unarchive, self._delete)), job.id)
        elif dice < 0.09:
            request = (self._expire,)
        elif dice < 0.47 or not uids:
            request = (self._propose, self._job_command(master))
        elif dice < 0.55:
            request = (self._get, ResolvedOwner(rng.choice(list(self._model.jobs)[-6:]), "", 0), rng.choice(KEYS))
        else:
            uid, name = rng.choice((min(uids), rng.choice(uids))), rng.choice(("", "", "worker"))
            attempt = self._model.jobs[uid].fences.get(name, 1) + rng.choice((-1, 0, 0, 0, 0, 0, 1))
            request = (
                self._put if dice < 0.82 else self._get,
                ResolvedOwner(uid, name, max(1, attempt)),
                rng.choice(KEYS),
            )
        task = master.loop.create_task(request[0](master, *request[1:]))
        if request[0] != self._expire and rng.random() < 0.1:  # the client gives up
            master.loop.call_later(rng.uniform(0, 0.03), task.cancel)
        return f"{request[0].__name__[1:]} {request[1:]}"

    def _job_command(self, master):
        rng, state = self._rng, master.machine.state
        earlier = [uid for uid in self._model.jobs if uid <= state.revision][-6:]
        if len(state.jobs) < JOBS_MAX:
            from_uid = rng.choice(earlier) if earlier and rng.random() < 0.4 else 0
            return self._submission(master, from_uid, reuses_id=rng.random() < 0.3)
        job = rng.choice(list(state.jobs.values()))
        if job.ended_at_ms:
            if rng.random() < 0.25:
                return commands.DeleteJob(job.id, job.uid)
            due = master.jobs._due()
            return commands.PruneJobs(due.persisted if due else 0, ((job.uid, job.mod_revision),))
        if rng.random() < (0.05 if job.uid == min(state.job_ids) else 0.5):
            return commands.CancelJob(job.id, job.uid)
        return (commands.ResumeJob if job.paused else commands.PauseJob)(job.id, job.uid)

    def _submission(self, master, from_uid=0, *, reuses_id=False):
        name = f"job-{next(self._numbers)}"
        expired = [job.id for job in self._model.jobs.values() if job.place == "expired"]
        id = expired[-1] if expired and reuses_id else name
        spec = JobSpec(id, (GroupSpec("main", Command(("true",))),))
        return commands.SubmitJob(spec, name, master.now_ms(), from_uid=from_uid)

    async def _propose(self, master, command):
        async with master.jobs._lock if isinstance(command, commands.PruneJobs) else nullcontext():
            await master.proposer.propose(command)

    async def _unarchive(self, master, id):
        await master.jobs.unarchive(id)

    async def _delete(self, master, id):
        await master.jobs.delete(id)

    async def _expire(self, master):
        await master.jobs.expire_once()

    async def _put(self, master, holder, key):
        small = str(next(self._numbers)).encode()
        large = small + b"." * INLINE_BYTES_MAX
        value = self._rng.choice((None, small, small, large, large, large))
        try:
            await master.checkpoints.put(holder, key, value)
        except Rejected as error:
            self._check_rejection(holder, error)
            if value in self._model.written:
                raise Violation(f"{value} was rejected, but is committed") from error
            return
        if value is not None and value not in self._model.written:
            raise Violation(f"{value} was acknowledged, but is not committed")
        self._counts["large puts" if value == large else "small puts"] += 1

    async def _get(self, master, holder, key):
        job, since = self._model.jobs[holder.uid], self._model.version(holder.uid)
        is_replaced = 0 < holder.attempt < job.fences.get(holder.name, 0)
        if not holder.attempt:
            await master.node.barrier()
        try:
            found = await master.checkpoints.get(holder, key)
        except Rejected as error:
            self._check_rejection(holder, error)
            return
        if is_replaced:
            raise Violation(f"a replaced attempt has read: {holder}")
        if holder.attempt > job.fences.get(holder.name, 0):
            raise Violation(f"{holder} has read, but earlier attempts can still write")
        if self._model.is_readable(holder.uid) or (found is not None and not job.may_be_outdated):
            self._model.check_read(holder.uid, key, since, found and found.value)
        self._counts["gets"] += 1

    def _check_rejection(self, holder, error):
        """A rejection ends an attempt, so it needs a reason."""
        job = self._model.jobs[holder.uid]
        source_changed = job.source and (
            not self._model.is_readable(job.source) or self._model.version(job.source) > job.source_version
        )
        if isinstance(error, FailedPrecondition) and holder.attempt < job.fences.get(holder.name, 0):
            self._counts["fenced"] += 1
        elif not (job.place != "state" or job.was_archived if isinstance(error, NotFound) else source_changed):
            raise Violation(f"{holder} was rejected without a reason: {error}")

    async def set_up(self, master):
        """Return True unless it must be repeated; the same below."""
        with suppress(TiflowError):
            await master.proposer.propose(commands.SetFormat(commands.FORMAT))
            await master.proposer.propose(commands.SetBounds(Bounds(events_max=6)))
            return True

    async def read_all(self, master):
        with suppress(TiflowError):
            await asyncio.gather(
                *(self._get(master, ResolvedOwner(uid, "", 0), k) for uid in self._model.jobs for k in KEYS)
            )
            return True

    async def write_once(self, master):
        """The files of the last writes become garbage only with a later write."""
        with suppress(TiflowError):
            job = await master.proposer.propose(self._submission(master))
            await master.checkpoints.put(ResolvedOwner(job.uid, "", 1), KEYS[0], b"last")
            return True
