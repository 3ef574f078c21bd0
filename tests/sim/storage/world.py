"""The world of tests.sim.raft with masters as its members, and with faults of their storage."""

from collections import Counter

from tests.sim.raft.world import SETTLE_S, World
from tests.sim.storage.clients import StorageClients
from tests.sim.storage.database import Database
from tests.sim.storage.environment import CALL_TIMEOUT_S
from tests.sim.storage.master import Master
from tests.sim.storage.model import Model
from tiflow.sched.state.cluster import Bounds

FAULTS = ("slow_threads", "damage_archive", "stop_database", "revert_database")
STEP_S = 0.002  # so that threads end while the network is busy
PAGE_S = 0.3  # fetching and writing a page of the archive takes about half as long
EVENTS_PER_STEP = 4  # a request needs more events than one of tests.sim.raft


class StorageWorld(World):
    def __init__(self, weather, rng, clock, trace, rates, *, has_database):
        self.database = Database(clock) if has_database else None
        self.archive_limits = rng.choice((0, 1_000, 1 << 40)), rng.choice((1, 3_000))  #: age in ms, and bytes
        self.bounds = Bounds(ended_kept_ms=rng.choice((0, 100)))
        self.model = Model(self.database)
        self.counts = Counter()
        self._was_reverted = False
        super().__init__(weather, rng, clock, trace)
        self.clients = StorageClients(self)
        self._faults += [(rate, getattr(self, f"_{name}")) for name, rate in rates.items()]

    def _new_member(self, name, rng):
        return Master(name, self, rng)

    def _progress(self):
        self.clock.now += STEP_S
        for _ in range(EVENTS_PER_STEP):
            super()._progress()

    def on_leader(self, request, what):
        """Repeat a request until it succeeds."""
        task = master = node = None

        def done():
            nonlocal task, master, node
            if task is not None and task.done() and task.result():
                return True
            if task is None or task.done() or master.node is not node:
                for leader in self.members.values():
                    if leader.node is not None and leader.jobs is not None:
                        task, master, node = leader.loop.create_task(request(leader)), leader, leader.node
            return False

        self.run_until(done, self._settle_s, what)

    @property
    def _settle_s(self):
        """A master may first have to copy the archive, and a page may hold a single job."""
        return SETTLE_S + PAGE_S * self.model.archive_changes

    # --- faults

    def _slow_threads(self):
        name, seconds = self.rng.choice(self.names), self.rng.choice((0.2, 1.0, 3.0))
        self.note("threads", name, f"slow for {seconds} s")
        self.members[name].threads_slow_until = self.clock.now + seconds

    def _damage_archive(self):
        master = self.members[self.rng.choice(self.names)]
        if not self.impaired:
            self.note("damage", master.name, "archive")
            master.archive.damaged = master.lost_archive = master.lost_data = True

    def _stop_database(self):
        if self.database is not None:
            if not self._was_reverted and self._is_mirrored():  # at the end, the archive has replaced most rows
                self.model.check_database()
            seconds = self.rng.choice((0.05, 0.3, 1.0))
            self.note("database", "down", f"for {seconds} s")
            self.database.down_until = self.clock.now + seconds

    def _revert_database(self):
        if self.database is None:
            return
        if self.rng.random() < 0.6:
            self.database.back_up()
            return
        self.note("database", "reverted", "")
        self.database.revert()
        self._was_reverted = True
        self.model.database_reverted()

    def wipe(self, member):
        super().wipe(member)
        member.archive.set_aside()
        member.archive.written_before = 0
        member.lost_data = True

    @property
    def impaired(self):
        for master in self.members.values():
            if master.lost_data and self._has_all(master):
                master.lost_data = master.lost_archive = False
        has_lost_data = any(master.lost_data for master in self.members.values())
        return super().impaired or has_lost_data or self._has_one_usable_archive()

    def _has_one_usable_archive(self):
        """Whether all other masters are behind the horizon of one master, and may thus begin their copies again."""
        extents = [master.archive.extent() for master in self.members.values()]
        horizon = max(extent.horizon for extent in extents)
        return sum(extent.position >= horizon for extent in extents) < 2

    # --- invariants

    def check(self, member):
        super().check(member)
        member.check_storage()

    def _is_current(self, member):
        return member.machine.state.revision == self.model.state.revision

    def _has_all(self, master):
        return (
            not master.archive.damaged
            and master.archive.written == master.copy.position == self.model.archive_changes
        )

    def settle(self):
        self.network.end_faults()
        self._await_pauses()
        for master in self.members.values():
            master.disk.repair()
            master.paused_until = master.slow_until = 0.0
            master.archive.damaged = False  # unless it was noticed
        if self.database is not None:
            self.database.down_until = 0.0
        end = max(self.clock.now, *(master.threads_slow_until for master in self.members.values())) + CALL_TIMEOUT_S
        self.run_until(lambda: self.clock.now > end, self._settle_s, "end their requests")
        self.on_leader(self.clients.read_all, "answer reads")
        masters = self.members.values()
        self.on_leader(self.clients.write_once, "accept a write")
        self.run_until(lambda: not self.model.state.index.ended.size, self._settle_s, "archive the ended jobs")
        self.run_until(lambda: all(map(self._is_current, masters)), self._settle_s, "apply the log")
        self.run_until(lambda: all(map(self._has_all, masters)), self._settle_s, "complete their copies")
        self.run_until(lambda: not any(m.copy.behind for m in masters), self._settle_s, "report that")
        self.run_until(
            lambda: not any(m.node._snapshots.saving for m in masters), self._settle_s, "end their snapshots"
        )
        self.run_until(self._settled, self._settle_s, "agree")
        for master in masters:
            self.model.check_archive(master.name, master.archive)
        if self.database is not None:
            self.run_until(self._is_mirrored, self._settle_s, "update the database")
            self.model.check_database()

    def _is_mirrored(self):
        leaders = [master for master in self.members.values() if master.node is not None and master.jobs is not None]
        mirrors = [master.mirror for master in leaders if self._is_current(master)]
        return bool(mirrors) and not any(mirrors[0].status()[field] for field in ("behind", "refused", "error"))
