"""The loss of the masters' state, and the ways in which an operator recovers from it."""

from random import Random

from msgspec import Struct
from msgspec.structs import replace

from tests.sim.durable.model import KnownJob
from tests.sim.durable.world import BOUNDS, EXECUTORS, World
from tiflow.sched.actions import archive, attempts, cancel_and_pause
from tiflow.sched.actions.admin.cluster import name_history
from tiflow.sched.actions.attempts import Report
from tiflow.sched.actions.recovery import rebuild
from tiflow.sched.actions.recovery.code import Rows
from tiflow.sched.machine import Machine, rows_of_job
from tiflow.sched.state.calls import Call, Code, Outcome
from tiflow.sched.state.cluster import History
from tiflow.sched.state.state import State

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
    archive: dict[int, Rows]
    known: dict[int, KnownJob]


def _begin_history(state: State) -> None:
    state.cluster.put(replace(state.cluster_row, histories=(*state.lineage("cluster"), History(""))))
    name_history(state)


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
        leased = self._start_from(chosen.state)
        for name in EXECUTORS:
            if self._rng.random() < 0.5:
                world.register(name)
        for call in leased:  # as in `Dispatcher`, a lease from before the restore is not sent again
            report = Report(call.uid, call.lease.fence, Outcome(Code.STOPPED))
            world.apply(attempts.record, call.lease.seat.executor, report)
        self._submit_again()
        world.model.counts["restores"] += 1

    def move(self) -> None:
        """Restore the newest state, while all processes go on."""
        self._start_from(b"".join(self._world.machine.snapshot()))
        self._world.model.counts["moves"] += 1

    def rebuild(self) -> None:
        """Take over the unfinished jobs from the metadata database, as in `Takeover`."""
        world, old = self._world, self._world.state
        active = [job for job in world.jobs if job.outcome is None]
        known = {job.uid: world.model.jobs[job.uid].identity for job in active}
        self._start_new_cluster()
        world.apply(rebuild.begin, f"lost-{world.now_ms}", old.cluster_row.origin, old.next_uid)
        for job in active:
            is_stopping = bool(job.stop or job.cleanup_from)
            world.model.jobs[job.uid] = KnownJob(identity=known[job.uid], was_canceled=is_stopping)
            world.apply(rebuild.restore_job, rows_of_job(old, job.uid) | {"inputs": []})
        world.apply(rebuild.finish)
        world.apply(rebuild.resume, with_limits=True)
        world.apply(name_history)
        world.found()
        for job_id in world.submissions:
            world.apply(cancel_and_pause.set_paused, job_id, is_paused=False)
        world.model.counts["rebuilds"] += 1

    def start_empty(self) -> None:
        """The same requests start other jobs in another cluster."""
        self._start_new_cluster()
        self._world.found()
        self._world.cluster = self._world.now_ms
        self._submit_again()
        self._world.model.counts["empty starts"] += 1

    def reuse_id(self) -> None:
        """Delete a job that has ended, and submit its program again."""
        world = self._world
        job_id = self._rng.choice(list(world.submissions))
        if world.apply(archive.delete_job, job_id).error is None:
            world.submissions[job_id] = world.submissions[job_id]._replace(token=f"token {self._rng.random()}")
            world.send_submission(job_id)
            world.model.counts["reused ids"] += 1

    def expire_child(self) -> None:
        world = self._world
        for job in [rows["calls"][0] for uid, rows in world.archive.items() if uid not in world.state.calls]:
            if job.request.id not in world.submissions and self._rng.random() < 0.5:
                world.apply(archive.remove_archived, job.request.id, job.uid, "expire")
                world.model.counts["expired"] += 1

    def _lose_all(self) -> None:
        world = self._world
        world.kill_processes()
        for lost in (world.sent, world.signals, world.archive, world.model.jobs):
            lost.clear()
        world.clock.now += 0.01  # the least that the fencing tokens need

    def _start_from(self, snapshot: bytes) -> list[Call]:
        """Begin a new history. Return the calls that have a lease in the snapshot."""
        world = self._world
        world.machine.restore(snapshot)
        world.replica.restore(snapshot)
        leased = [
            world.state.calls[uid]
            for name in sorted(world.state.index.loads)
            for uid in world.state.index.leased_on(name)
        ]
        world.begin_term()
        world.apply(_begin_history)
        return leased

    def _start_new_cluster(self) -> None:
        self._lose_all()
        self._world.machine, self._world.replica = Machine(BOUNDS), Machine(BOUNDS)
        self._world.begin_term()

    def _submit_again(self) -> None:
        """Clients repeat their submissions in any order, so a uid passes to another job."""
        for job_id in self._rng.sample(list(self._world.submissions), len(self._world.submissions)):
            self._world.send_submission(job_id)
