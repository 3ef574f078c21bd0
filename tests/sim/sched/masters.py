"""Three real `Machine`s and a `SchedulerLeader` on a modelled log, and how a master serves executors."""

from collections import deque
from collections.abc import Callable
from fractions import Fraction
from functools import partial
from unittest import mock

from msgspec import Struct

from tests.sim.sched import liveness
from tests.sim.sched.cleanups import Cleanups
from tests.sim.sched.expiries import Expiries
from tests.sim.sched.leases import Silences
from tests.sim.sched.oracle import Violation, require
from tests.sim.sched.timing import Timing
from tests.sim.sched.world import Stream
from tests.unit.sched import invariants
from tests.unit.sched.support import WALL_MS
from tiflow.master.replica.proposer import LogTime
from tiflow.sched import leader
from tiflow.sched.actions import inputs
from tiflow.sched.actions.lookup import key_of
from tiflow.sched.actions.recovery import outages
from tiflow.sched.leader import SchedulerLeader
from tiflow.sched.machine import Machine
from tiflow.sched.plan.demands import Conditions
from tiflow.sched.state.calls import Call, CallRequest, Kind, Outcome

NAMES = ("m1", "m2", "m3")
EMPTY_ITERATIONS_MAX = 200
ITERATIONS_MAX = 30_000  #: about ten times what a busy schedule needs


class Message(Struct, frozen=True):
    """An action that a client or an executor sends."""

    action: Callable
    #: Tells the oracle that the action has succeeded and is committed, even if its sender never learns that.
    on_commit: Callable = lambda value: None


class Dispatch(Struct, frozen=True):
    """What an executor is told about a lease, whenever the lease changes."""

    call: Call
    request: CallRequest  #: for items, the request of their map
    key: str
    inputs: tuple[Outcome, ...]
    is_gang_ready: bool
    expires_in_ms: int | None
    sent_at_ms: int  #: true time, which only the oracle may read


class Master:
    def __init__(self, bounds):
        self.machine = Machine(bounds)
        self.applied = 0  #: entries
        self.skew_ms = 0  #: of its wall clock
        self.silent_until_ms = 0  #: until then, a leader cannot read its clock
        self.snapshot = (0, b"")  #: the number of entries that it includes, and its data
        self.saving = None  #: the same for an unfinished snapshot, and the iterator of its other slices


class Session:
    """The connection between an executor and the leader."""

    def __init__(self, world, executor):
        self.executor = executor
        self.up = Stream(world)
        self.down = Stream(world)


class Masters:
    """The leader has one entry in flight at a time. The followers apply the log at their own pace."""

    def __init__(self, world, oracle):
        self.world = world
        self.oracle = oracle
        self.members = [Master(world.weather.bounds) for _ in NAMES]
        self.observers = []  #: each is called with the state after every entry
        self.cleanups = Cleanups(world)
        self.timing = Timing(world)
        self.expiries = Expiries(world, self.timing)
        self.leading = self.members[0]  #: during an election, the next leader
        self.leader = None
        self.sessions = {}  #: by the uid of the executor
        self.conditions = Conditions(self.sessions)
        #: Until then, most entries are made with the bounds in `backlog`, as if other work had used up the real ones.
        self.backlog_until_ms = 0
        self.backlog = {}
        self._log = []
        self._term = 0
        self._actions = deque()
        self._senders = deque()  #: for each action, its message and the receiver of its reply
        self._in_flight = None  #: a proposal, and the senders of its actions
        self._alarm = 0  #: only the newest alarm wakes the leader
        self._empty_iterations = 0  #: since the leader last slept or made an entry
        self._lead(self._term)

    @property
    def state(self):
        """The committed state."""
        return self.leading.machine.state

    @property
    def clock(self):
        return self._time.read(self._monotonic_s(), self._wall_ms())

    def _monotonic_s(self):
        return Fraction(self.world.now_ms, 1_000)

    def _wall_ms(self):
        return WALL_MS + self.world.now_ms + self.leading.skew_ms

    def _readings(self, log_ms):
        offsets = {}
        for name, master in zip(NAMES, self.members, strict=True):
            if master is self.leading or self.world.now_ms >= master.silent_until_ms:
                offset_ms = WALL_MS + self.world.now_ms + master.skew_ms - log_ms
                offsets[name] = outages.Offset(offset_ms - 2, offset_ms + 2)
        return outages.Readings(NAMES, offsets)

    def compare_clocks(self):
        readings = self._readings(self.clock.now_ms)
        if outages.needs_record(self.state, readings):
            self.receive(Message(partial(outages.record_clocks, readings=readings)))

    def set_clock(self, master, skew_ms):
        master.skew_ms = skew_ms
        self.timing.wrong_clocks.add(master)
        self.world.after(500, self.compare_clocks)
        self.wake()

    # ---- the leader's loop

    def receive(self, message, on_reply=lambda reply: None):
        if self.leader is None:
            return
        self._actions.append(message.action)
        self._senders.append((message, on_reply))
        self.wake()

    def propose(self, action, on_reply):
        self.receive(Message(action), on_reply)

    def wake(self, delay_ms=0):
        self._alarm += 1
        self.world.after(delay_ms, self._run_once, self._alarm)

    def _run_once(self, alarm):
        if alarm != self._alarm or self.leader is None or self._in_flight is not None:
            return
        self.world.counts["iterations"] += 1
        if self.world.counts["iterations"] > ITERATIONS_MAX:
            raise Violation("the cluster never comes to rest")
        proposal = self._next_entry()
        if proposal.bugs:
            raise proposal.bugs[0]
        if proposal.entry is None:
            self._empty_iterations += 1
            require(self._empty_iterations < EMPTY_ITERATIONS_MAX, "the leader", "spins without making an entry")
            self._rest()
            return
        self._empty_iterations = 0
        self.timing.entry_at_ms = self.world.now_ms
        self._in_flight = (proposal, [self._senders.popleft() for _ in proposal.replies])
        self.world.after(self.world.rng.randint(0, self.world.weather.commit_ms_max), self._acknowledge, self._term)

    def _next_entry(self):
        if not self._has_backlog() or self.world.chance(0.1):
            return self.leader.next_entry(self.clock, self._actions)
        with mock.patch.multiple(leader, **self.backlog):
            return self.leader.next_entry(self.clock, self._actions)

    def _has_backlog(self):
        return self.world.now_ms < self.backlog_until_ms

    def _rest(self):
        idle_ms = self.leader.idle_ms(self.clock)
        if idle_ms == 0 and not self._actions and self._has_backlog():
            self._empty_iterations = 0
            self.wake(30)
            return
        if self._actions or idle_ms == 0:
            self.wake()
            return
        self._empty_iterations = 0
        may_poll_memory = self.oracle.has_limited_memory and self.leader.planner.next_alarm_ms is not None
        if not may_poll_memory:
            liveness.check_nothing_could_start(self.state, self.conditions)
            liveness.check_no_spare_is_missed(self.state, self.conditions, self.oracle, self.clock.now_ms, idle_ms)
        if idle_ms is not None:
            self.wake(idle_ms)

    def _acknowledge(self, term):
        if term != self._term:
            return
        proposal, senders = self._in_flight
        applied = self._commit()
        self._dispatch_changes(applied.changes)
        for (_, on_reply), reply in zip(senders, proposal.replies, strict=True):
            on_reply(reply)
        self._rest()

    def _commit(self):
        (proposal, senders), self._in_flight = self._in_flight, None
        self._log.append(proposal.entry)
        applied = self._apply_next(self.leading)
        self.world.note("entries", len(self._log))
        for (message, _), reply in zip(senders, proposal.replies, strict=True):
            self.world.note("rejections" if reply.error else "actions", message.action, reply.error or "")
            if reply.error is None:
                message.on_commit(reply.value)
        self.oracle.observe(self.state, applied)
        self.timing.observe(self.state, applied)
        self.expiries.observe(applied)
        self.cleanups.observe(self.state, self.timing.entry_at_ms)
        for observe in self.observers:
            observe(self.state)
        if self.world.chance(0.2):
            invariants.check(self.state)
        if self.world.chance(0.02):
            self.catch_up(self.world.rng.choice(self.members))
        return applied

    # ---- replicas

    def _apply_next(self, master):
        applied = master.machine.apply(self._log[master.applied])
        master.applied += 1
        if master.saving is not None:
            count, data, slices = master.saving
            piece = next(slices, None)
            if piece is None:
                master.snapshot, master.saving = (count, data), None
            else:
                master.saving = (count, data + piece, slices)
        return applied

    def catch_up(self, master):
        while master.applied < len(self._log):
            self._apply_next(master)
        state = master.machine.state
        if invariants.rows_of(state) != invariants.rows_of(self.state):
            raise Violation("the masters have different rows")
        if invariants.index_of(state.index) != invariants.index_of(self.state.index):
            raise Violation("the masters have different indexes")

    def take_snapshot(self, master):
        master.saving = (master.applied, b"", master.machine.snapshot())

    def restart(self, master):
        """Restart a follower from the snapshot of any master."""
        master.applied, data = self.world.rng.choice(self.members).snapshot
        master.machine, master.saving = Machine(self.world.weather.bounds), None
        master.machine.restore(data)
        self.catch_up(master)

    def elect(self, successor, gap_ms):
        """Depose the leader. Its last entry may survive, but nobody is told about that entry."""
        if self._in_flight is not None and self.world.chance(0.5):
            self._commit()
        self.leader, self._in_flight = None, None
        self._actions.clear()
        self._senders.clear()
        for session in list(self.sessions.values()):
            session.executor.disconnect()
        self.catch_up(successor)
        self.leading = successor
        self._term += 1
        self.world.after(gap_ms, self._lead, self._term)

    def _lead(self, term):
        if term != self._term:
            return
        last, gap = self.state.clock, outages.Gap()
        if self.state.revision:
            gap = outages.measure_gap(self.state, self._readings(last.now_ms))
        self._time = LogTime(last, gap.confirmed_ms, self._wall_ms(), self._monotonic_s())
        self.cleanups.begin_term()
        self.expiries.begin_term()
        self.timing.begin_term(is_second_dispute=bool(gap.dispute and self.state.cluster_row.disputed_outage))
        self.leader = SchedulerLeader(self.state, self.conditions)
        self.receive(Message(partial(outages.begin_term, gap=gap, readings=self._readings(self.clock.now_ms))))
        self.silences = Silences(self.world, self)
        self.wake()

    # ---- executors

    def open_session(self, executor):
        """Connect an executor that has registered, and send it all its leases."""
        session = self.sessions[executor.uid] = Session(self.world, executor)
        for uid in self.state.index.leased_on(executor.uid):
            self._dispatch(self.state.calls[uid])
        self._wake_planner()
        return session

    def close_session(self, uid):
        session = self.sessions.pop(uid)
        session.up.is_open = session.down.is_open = False
        self.silences.expect(uid)
        self._wake_planner()

    def _wake_planner(self):
        if self.leader is not None:
            self.leader.planner.wake_all()
            self.wake()

    def _dispatch_changes(self, changes):
        state = self.state
        leased = [call for _, _, call in changes.get("calls", ()) if call is not None and call.lease is not None]
        for uid, _, progress in changes.get("maps", ()):
            if progress is not None and progress.gang is not None and not progress.gang.unready:
                members = [state.calls[key[2]] for key in state.index.owned.with_prefix((uid,))]
                leased += [member for member in members if member.lease is not None]
        for call in leased:
            self._dispatch(call)

    def _dispatch(self, call):
        state, allocation = self.state, call.lease.seat
        session = self.sessions.get(allocation.executor)
        if session is None or allocation.incarnation != state.executors[allocation.executor].incarnation:
            return
        whole, gang = call, None
        if call.kind is Kind.ITEMS:
            whole, gang = state.calls[call.owner], state.maps[call.owner].gang
        outcomes = tuple(row.outcome for row in inputs.inputs_of(state, whole.uid))
        is_gang_ready = gang is not None and not gang.unready
        expires_in_ms = None
        if call.lease.expires_at_ms:
            expires_in_ms = call.lease.expires_at_ms - self.clock.now_ms
        key = key_of(state, whole)
        dispatch = Dispatch(call, whole.request, key, outcomes, is_gang_ready, expires_in_ms, self.world.now_ms)
        session.down.send(session.executor.receive, dispatch)
