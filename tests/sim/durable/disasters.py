"""The loss of the masters' state, and the ways in which an operator recovers from it."""

from random import Random

from msgspec import Struct

from tests.sim.durable.model import KnownJob
from tests.sim.durable.world import EXECUTORS, World
from tiflow.master.archive import backup, rows, takeover
from tiflow.master.leader import dispatch
from tiflow.meta.takeover import LostCluster
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state import commands as c
from tiflow.sched.state.model import ArchivedJob, JobState
from tiflow.sched.state.snapshot import decode_state

#: methods of `Disasters`, and the highest probability of each per event
RATES = {
    "back_up": 0.01,
    "restore": 0.006,
    "move": 0.004,
    "rebuild": 0.004,
    "start_empty": 0.002,
    "reuse_id": 0.01,
    "expire_child": 0.05,
}


class Backup(Struct):
    cluster: int
    state: bytes
    archive: dict[int, bytes]
    known: dict[int, KnownJob]


class Disasters:
    def __init__(self, world: World, rng: Random) -> None:
        self._world, self._rng = world, rng
        self._backups: list[Backup] = []

    def back_up(self) -> None:
        world = self._world
        known = {uid: job.copy() for uid, job in world.model.jobs.items()}
        self._backups.append(Backup(world.cluster, b"".join(world.machine.snapshot()), dict(world.archive), known))

    def restore(self) -> None:
        """Restore any backup, perhaps for the second time. Executors may outlast this, but their processes do not."""
        world, chosen = self._world, self._rng.choice(self._backups)
        self._lose_all()
        world.cluster = chosen.cluster
        world.archive.update(chosen.archive)
        world.model.jobs.update({uid: job.copy() for uid, job in chosen.known.items()})
        self._start_from(chosen.state)
        for name in EXECUTORS:
            if self._rng.random() < 0.5:
                world.register(name)
        for placement in list(world.state.placements.values()):  # as in `Dispatcher.assign`
            if dispatch.predates_restore(world.state, placement):
                event = c.TaskEvent(placement.id, placement.start, placement.stop, "released")
                world.apply(c.TaskEvents(placement.executor, placement.incarnation, (event,)))
            else:
                world.start_processes(placement)
        self._submit_again()
        world.model.counts["restores"] += 1

    def move(self) -> None:
        """Restore the newest state, while all processes go on."""
        self._start_from(b"".join(self._world.machine.snapshot()))
        self._world.model.counts["moves"] += 1

    def rebuild(self) -> None:
        """Take over the unfinished jobs from the metadata database, as in `Takeover`."""
        world, old = self._world, self._world.state
        active = [job for _, job_id in sorted(old.job_ids.items()) if not (job := old.jobs[job_id]).ended_at_ms]
        jobs = [(rows.job_row(job, old.groups_of(job)), job.spec) for job in active]
        lost = LostCluster(
            f"lost-{world.now_ms}", old.revision, [row for row, _ in jobs], old.origin, old.next_placement
        )
        identities = {job.id: world.model.jobs[job.uid].identity for job in active}
        self._start_new_cluster()
        world.apply(c.RestoreJob(lost.cluster_id, lost.floor, origin=lost.origin))
        for row, spec in jobs:
            world.apply(takeover.restore_command(row, spec, lost))
            known = world.model.jobs[world.state.jobs[row.id].uid]
            known.identity, known.was_canceled = identities[row.id], row.state == JobState.CANCELING
            if row.state == JobState.CANCELING:
                world.apply(c.CancelJob(row.id))
        world.apply(c.PruneJobs(world.state.revision))
        world.apply(c.MarkState())
        for job_id in world.submissions:
            if job_id in world.state.jobs:
                world.apply(c.ResumeJob(job_id))
        world.model.counts["rebuilds"] += 1

    def start_empty(self) -> None:
        """The same requests start other jobs in another cluster."""
        self._start_new_cluster()
        self._world.cluster = self._world.now_ms
        self._submit_again()
        self._world.model.counts["empty starts"] += 1

    def reuse_id(self) -> None:
        """Delete a job that has ended, and submit its program again."""
        world = self._world
        job = world.state.jobs.get(self._rng.choice(list(world.submissions)))
        if job is not None and job.ended_at_ms:
            world.apply(c.DeleteJob(job.id))
            world.submissions[job.id] = world.submissions[job.id]._replace(token=f"token {self._rng.random()}")
            world.send_submission(job.id)
            world.model.counts["reused ids"] += 1

    def expire_child(self) -> None:
        world = self._world
        for job_id, uid in list(world.state.archived_jobs.uids.items()):
            if job_id not in world.submissions and self._rng.random() < 0.5:
                state = decode_state(world.archive.pop(uid))
                row = rows.job_row(state.jobs[job_id], state.groups_of(state.jobs[job_id]))
                world.apply(c.ExpireArchived(world.state.expired_total, (ArchivedJob(job_id, uid, row.state),)))
                world.model.counts["expired"] += 1

    def _lose_all(self) -> None:
        world = self._world
        for process in world.processes:
            process.kill()
        for lost in (world.processes, world.sent, world.signals, world.archive, world.model.jobs):
            lost.clear()
        world.limits.grants_ms.clear()
        world.clock.now += 0.002  # the least that the fencing tokens need

    def _start_from(self, snapshot: bytes) -> None:
        world = self._world
        world.machine.restore(snapshot)
        backup._begin_history(world.state, "cluster", lacks_jobs=False)
        world.replica.restore(b"".join(world.machine.snapshot()))
        world.begin_term()
        world.apply(c.MarkState())

    def _start_new_cluster(self) -> None:
        self._lose_all()
        self._world.machine, self._world.replica = Machine(), Machine()
        self._world.found()

    def _submit_again(self) -> None:
        """Clients repeat their submissions in any order, so a uid passes to another job."""
        for job_id in self._rng.sample(list(self._world.submissions), len(self._world.submissions)):
            self._world.send_submission(job_id)
