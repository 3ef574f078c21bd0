"""The simulation: a cluster of real RaftNodes in one thread, with a virtual clock, network and disks."""

from collections.abc import Callable
from random import Random

from tests.sim.raft.clients import Clients
from tests.sim.raft.loop import Clock
from tests.sim.raft.member import Member
from tests.sim.raft.nemesis import Nemesis
from tests.sim.raft.network import END, Network, Wire
from tests.sim.raft.oracle import Oracle, Violation
from tests.sim.raft.weather import Weather
from tests.support.linearizability import find_anomaly, growing_list, picture
from tiflow.errors import FailedPrecondition
from tiflow.raft.network.transport import PEER_TIMEOUT_S

EVENT_S = 1e-4  # virtual time between two events
#: "Another master takes over within about a second" (docs/concepts/guarantees.md). The timers allow up to 1.9 s, if a
#: follower first refuses a pre-vote, and the longest backoff follows.
ELECTION_S = 2.0
ELECTIONS_MAX = 10  # split votes are frequent here, because all members run in the same steps of time
SETTLE_S = 6.0  # from the end of all faults: the timeout of a handover, which is 3 s, and a few elections
MOVES_MAX = 2000  # rounds of messages at one virtual time
RETURN_S = 3.0  # duration of the partition in `check_returning_member`

#: callback for each event: (event, member, details); None: no trace
Trace = Callable[[str, str, str], None] | None


class World:
    def __init__(self, weather: Weather, rng: Random, clock: Clock, trace: Trace = None) -> None:
        self.weather = weather
        self.rng = rng
        self.clock = clock
        self.trace = trace
        self.oracle = Oracle()
        self.network = Network(rng, clock, self.oracle, weather)
        self.names = [*"ABCDE"[: weather.members]]
        self.members = {name: self._new_member(name, Random(rng.random())) for name in self.names}
        self.clients = Clients(self.oracle, rng)
        self.pairs = [
            (a, b, frozenset((a, b))) for place, a in enumerate(self.names) for b in self.names[place + 1 :]
        ]
        nemesis = Nemesis(self)
        self._faults = [(rate, getattr(nemesis, name)) for name, rate in weather.rates]
        self._heal = nemesis.heal
        for member in self.members.values():
            self.start(member)

    def _new_member(self, name: str, rng: Random) -> Member:
        return Member(name, self.names, self.oracle, self.network, rng)

    # --- events

    def step(self) -> None:
        """Execute one random event."""
        rng, weather = self.rng, self.weather
        self.oracle.step += 1
        self.clock.now += EVENT_S
        dice = rng.random()
        for rate, fault in self._faults:
            dice -= rate
            if dice < 0:
                fault()
                return
        dice = rng.random()
        if dice < weather.clients:
            member = rng.choice([m for m in self.members.values() if m.leads] or list(self.members.values()))
            if member.node is not None:
                self.note("client", member.name, self.clients.call(member))
        elif dice < weather.clients + weather.healing:
            self._heal()
        elif dice < weather.clients + weather.healing + 0.017:
            self.clock.now += rng.uniform(0.0, 2 * weather.pace_s)
        else:
            self._progress()

    def _progress(self) -> None:
        """Execute an event that is not a fault: deliver a message, write to a disk, run a loop, or open a stream."""
        rng, now = self.rng, self.clock.now
        running = [m for m in self.members.values() if m.node is not None and m.paused_until <= now]
        due = [m for m in running if m.loop.next_due() <= now]
        wires = self._deliverable()
        disks = [m for m in running if (m.writer.queue or m.executor.queue) and m.slow_until <= now]
        links = self._connectable()
        choices = [choice for choice in ((30, due), (34, wires), (22, disks), (4, links)) if choice[1]]
        dice = rng.random() * sum([weight for weight, _ in choices])
        for weight, items in choices:  # noqa: B007 - used after the loop
            dice -= weight
            if dice < 0:
                break
        else:
            self.clock.now = max(now, min(min((m.loop.next_due() for m in running), default=now), now + 0.1))
            return
        if items is due:
            self.run_once(rng.choice(due))
        elif items is wires:
            self.deliver(rng.choice(wires))
        elif items is disks:
            self.work(rng.choice(disks))
        else:
            self.connect(*rng.choice(links))

    def _deliverable(self) -> list[Wire]:
        now, members = self.clock.now, self.members
        return [wire for wire in self.network.deliverable() if members[wire[1]].paused_until <= now]

    def _connectable(self) -> list[Wire]:
        apart = [
            pair for pair in self.pairs if not self.network.connected(pair[2]) and pair[2] not in self.network.cuts
        ]
        if not apart:
            return []
        now = self.clock.now
        up = {name for name, m in self.members.items() if m.node is not None and m.paused_until <= now}
        return [(a, b) for a, b, _ in apart if a in up and b in up]

    def run_once(self, member: Member) -> None:
        member.run_once()
        self.check(member)

    def work(self, member: Member) -> None:
        member.work()
        self.check(member)

    def deliver(self, wire: Wire) -> None:
        src, dst = wire
        member = self.members[dst]
        item = self.network.receive(wire)
        self.note("deliver", dst, f"from {src}", item)
        member.loop.enter()
        if item is END:
            member.transport.close_session(src)
        else:
            member.transport.take(src, item)
        self.check(member)

    def connect(self, a: str, b: str) -> None:
        self.note("connect", a, f"to {b}")
        session = self.network.connect(a, b)
        for name, peer in ((a, b), (b, a)):
            member = self.members[name]
            member.loop.enter()
            member.transport.open(peer, session)
            self.check(member)

    # --- start and end of processes

    def start(self, member: Member) -> None:
        """Start a stopped member. With a damaged disk it must refuse to start, and gets an empty disk."""
        try:
            weather = self.weather
            member.start(self.clock, weather.limits, weather.chunk_bytes, weather.preallocate_bytes)
        except FailedPrecondition as error:
            self.note("refuses", member.name, str(error))
            if not member.damaged:
                raise Violation(f"{member.name} refuses to start with an undamaged disk: {error}") from error
            self.wipe(member)
        except OSError as error:
            self.note("fails", member.name, str(error))
            if not member.disk_faulty:
                raise
        else:
            self.note("start", member.name, "")
            member.damaged = False
            self.check(member)

    def crash(self, member: Member, *, power: bool, notify: bool = True) -> None:
        """End a process. With `notify`, its peers see their streams end immediately; otherwise these time out."""
        self.note("power" if power else "kill", member.name, "")
        keep = self.rng.random() < 0.5
        for peer in self.names:
            if peer != member.name:
                self.network.break_session(member.name, peer, keep=keep, notify=(peer,))
                if not notify:
                    self.network.stalls[member.name, peer] = self.clock.now + PEER_TIMEOUT_S
        self.network.forget(member.name)
        member.die(power=power)

    def wipe(self, member: Member) -> None:
        """Replace the disk of a stopped member with an empty one."""
        self.note("wipe", member.name, "")
        member.disk.wipe()
        member.disk_faulty = member.damaged = False
        member.is_learner = True
        self.oracle.wiped(member.name)

    @property
    def impaired(self) -> bool:
        """Whether a member may lack data that it has lost. Until it has caught up, the others must keep theirs."""
        return any(member.is_learner or member.damaged for member in self.members.values())

    # --- invariants

    def check(self, member: Member) -> None:
        """Check the invariants after an event of `member`."""
        failure = member.failure
        if failure is not None:
            self.note("fatal", member.name, repr(failure))
            if isinstance(failure.__cause__, Violation):
                raise failure.__cause__
            if not member.disk_faulty or not isinstance(failure.__cause__ or failure, OSError):
                raise Violation(f"{member.name} failed without a disk fault: {failure!r}") from failure
            self.crash(member, power=False)
            return
        self._check_progress(member)
        for leader in self.members.values():
            if leader.leads:
                for name, match in leader.matches(None if member is leader else member.name):
                    self._check_match(leader, self.members[name], match)

    def _check_progress(self, member: Member) -> None:
        node = member.node
        assert node is not None
        core, wal = node._core, node._wal
        applied, term = core.raftLastApplied, core.raftCurrentTerm
        if applied != member.applied_seen:
            if applied > max(1, wal.durable_index):
                raise Violation(f"{member.name} applied {applied} entries, but has {wal.durable_index} on disk")
            if applied < member.applied_seen:
                raise Violation(f"{member.name}: the applied index decreased from {member.applied_seen} to {applied}")
            for index in range(member.applied_seen + 1, applied + 1):
                entry_term = wal.term_of(index)
                if entry_term is not None:
                    self.oracle.committed(member.name, index, entry_term, term)
            member.applied_seen = applied
        if member.leads:
            known = core._commit_known
            if member.commit_seen[0] == term and known != member.commit_seen[1] and wal.term_of(known) != term:
                raise Violation(f"{member.name} committed entry {known} by counting, but it is not of term {term}")
            member.commit_seen = (term, known)
        if member.leads and self.oracle.leaders.get(term, ("",))[0] != member.name:
            self.note("leads", member.name, f"term {term}")
            self.oracle.leads(member.name, wal, term)
        if not core.may_vote and not member.is_learner and not self.oracle.has_lost_data(member.name):
            raise Violation(f"{member.name} became a learner, but has lost nothing")
        if member.is_learner and node.membership.identity is not None and node.membership.identity.may_vote:
            self.note("caught up", member.name, "")
            self.oracle.may_vote_again(member.name, wal)
            member.is_learner = False

    def _check_match(self, leader: Member, peer: Member, match: int) -> None:
        """Check that a follower has the entries on disk that its leader counts towards commits."""
        if leader.node is None or peer.node is None:
            return
        session = leader.transport.session_of(peer.name)
        own, other = leader.node._wal, peer.node._wal
        if session is None or session is not peer.transport.session_of(leader.name) or other.term > own.term:
            return
        if match >= other.first_index and (
            match > other.durable_index or (match >= own.first_index and own.term_of(match) != other.term_of(match))
        ):
            raise Violation(
                f"{leader.name} counts {peer.name} up to entry {match} of term {own.term_of(match)}, but that has "
                f"{other.durable_index} entries on disk, and this one has term {other.term_of(match)}"
            )

    # --- the end of a schedule

    def settle(self) -> None:
        """End all faults, and check that the members reach agreement and the clients' history is linearizable."""
        self.note("settle", "", "")
        self.network.end_faults()
        self._await_pauses()
        for member in self.members.values():
            member.disk.repair()
            member.paused_until = member.slow_until = 0.0
            if member.damaged and member.node is not None:
                self.crash(member, power=False)  # it detects the damage only at a restart
        self.run_until(self._settled, SETTLE_S, "agree")
        self.run_until(lambda: self.clients.read_all_keys(self.members.values()), SETTLE_S, "answer reads")
        anomaly = find_anomaly(self.clients.history, growing_list)
        if anomaly is not None:
            raise Violation(f"the history of key {anomaly[0].key} is not linearizable:\n{picture(anomaly)}")

    def _await_pauses(self) -> None:
        """Let pauses run out. A stopped clock was set back for the whole pause, so its timers would be late."""
        ends = [member.paused_until for member in self.members.values() if member.paused_until < float("inf")]
        self.clock.now = max([self.clock.now, *ends])

    def check_returning_member(self) -> None:
        """Check that a partitioned member does not depose the leader, neither during nor after the partition."""
        self.run_until(lambda: not self._handing_over() and self._settled(), SETTLE_S, "end their transfers")
        self.run_until(self._all_know_leader, SETTLE_S, "hear from the leader")
        leader = next(member for member in self.members.values() if member.leads)
        assert leader.node is not None
        term = leader.node.term
        away = self.rng.choice([name for name in self.names if name != leader.name])
        for other in [leader.name] if self.rng.random() < 0.5 else [name for name in self.names if name != away]:
            self.cut(away, other)
        self.wait(RETURN_S)
        self.network.end_faults()
        self.wait(RETURN_S / 2)
        if not leader.leads or leader.node.term != term:
            raise Violation(f"{away} was partitioned and deposed the healthy leader {leader.name}")

    def check_failover(self) -> None:
        """Check that a leader that is killed or frozen is replaced in time, even if a follower has stalled before."""
        self.run_until(lambda: not self._handing_over() and self._all_know_leader(), SETTLE_S, "keep a leader")
        leader = next(member for member in self.members.values() if member.leads)
        others = [member for member in self.members.values() if member is not leader]
        while len(others) > len(self.names) // 2 + 1:  # so that the election needs each of the remaining members
            self._stop(others.pop(self.rng.randrange(len(others))))
        # a slow majority cannot tell a frozen leader from a slow one, so it rightly waits longer
        may_freeze = not any(member.transport.slowness.own_s() for member in (leader, *others))
        slow = self.rng.choice(others)
        for _ in range(2):
            self._stall(slow, self.rng.choice((0.5, 2.0, 4.0)), then_s=0.5)
        if may_freeze and self.rng.random() < 0.5:
            self.note("pause", leader.name, "for good")
            leader.paused_until = float("inf")
        else:
            self._stop(leader)
        self._stall(slow, self.rng.choice((0.0, 1.2)))
        self._await_leader(others)

    def _await_leader(self, members: list[Member]) -> None:
        """Limit the time for each election, because any limit for a series of split votes would fail by chance."""

        def progress() -> tuple[bool, int]:
            return any(member.leads for member in members), max(member.node.term for member in members)

        for _ in range(ELECTIONS_MAX):
            before = progress()
            if before[0]:
                return
            self.run_until(lambda before=before: progress() != before, ELECTION_S, "hold an election")
        raise Violation(f"{ELECTIONS_MAX} elections have produced no leader")

    def _stop(self, member: Member) -> None:
        self.crash(member, power=False)
        member.paused_until = float("inf")

    def _stall(self, member: Member, seconds: float, then_s: float = 0.0) -> None:
        self.note("pause", member.name, f"{seconds} s")
        member.paused_until = self.clock.now + seconds
        self.wait(seconds + then_s)

    def wait(self, seconds: float) -> None:
        end = self.clock.now + seconds
        self.run_until(lambda: self.clock.now >= end, seconds + 1, "wait")

    def cut(self, a: str, b: str) -> None:
        self.network.cuts.add(frozenset((a, b)))
        self.network.break_session(
            a, b, keep=False, notify=tuple(n for n in (a, b) if self.members[n].node is not None)
        )

    def run_until(self, done: Callable[[], bool], within_s: float, what: str) -> None:
        """Run all members without new faults until `done()`. Raises Violation after `within_s` of virtual time."""
        end = self.clock.now + within_s
        while not done():
            if self.clock.now > end:
                states = {
                    m.name: m.node and (m.node._role(), m.node.term, m.applied_seen) for m in self.members.values()
                }
                raise Violation(f"the members do not {what} within {within_s:g} s: {states}")
            self.clock.now += 0.05
            self.oracle.step += 1
            for member in self.members.values():
                if member.node is None and member.paused_until <= self.clock.now:
                    self.start(member)
            if all(self._move_all() for _ in range(MOVES_MAX)):
                raise Violation("the members exchange messages without end")

    def _move_all(self) -> bool:
        moved = False
        for pair in self._connectable():
            self.connect(*pair)
        for member in self.members.values():
            if member.paused_until > self.clock.now:
                continue
            while member.node is not None and member.loop.next_due() <= self.clock.now:
                self.run_once(member)
                moved = True
            while member.node is not None and member.busy:
                self.work(member)
                moved = True
        for wire in self._deliverable():
            while self.network.wires.get(wire):
                self.deliver(wire)
                moved = True
        return moved

    def _settled(self) -> bool:
        nodes = [member.node for member in self.members.values()]
        return (
            sum(node is not None and node.is_leader for node in nodes) == 1
            and not self.impaired
            and all(map(self._is_current, self.members.values()))
            and len({node.term for node in nodes if node is not None}) == 1
        )

    def _is_current(self, member: Member) -> bool:
        return len(member.machine.commands) == len(self.oracle.applied)

    def _all_know_leader(self) -> bool:
        """A follower that has just reconnected has no evidence of a leader, and rightly grants a pre-vote."""
        followers = [member.node for member in self.members.values() if not member.leads]
        return self._settled() and all(node._core._leader_contact_at >= 0 for node in followers)

    def _handing_over(self) -> bool:
        return any(member.node is not None and member.node._transferring for member in self.members.values())

    def note(self, event: str, name: str, *details: object) -> None:
        if self.trace is not None:
            self.trace(event, name, " ".join(str(detail) for detail in details))
