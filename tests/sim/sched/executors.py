"""A model of an executor, which knows only what the leader has sent to it.

The process of an attempt is a generator. It yields a number to work for that many milliseconds, a `Message` to wait
for the leader's reply, or None to wait for the next change of its lease. It returns an `Outcome`, or the messages
that end its lease in another way.
"""

from functools import partial

from msgspec.structs import replace

from tests.sim.sched import catalog
from tests.sim.sched.leases import LEASE_MS
from tests.sim.sched.masters import Message
from tests.sim.sched.oracle import require
from tests.sim.sched.workflows import Replay
from tiflow.exec.agent.lease_expiry import LongLeases
from tiflow.sched.actions import attempts, executors, gangs
from tiflow.sched.actions.attempts import Report
from tiflow.sched.state import cluster
from tiflow.sched.state.calls import Code, Kind, Outcome

SHORT_MS = 20  #: after this time, an attempt is reported as begun, and the calls behind it are given back
MEDIUM_MS = 300  #: a single call behind another one is given back only after this time
RECONNECT_MS = 150
LEASE_CHECK_MS = 50
CROWDED_UNTIL_MS = 30_000  #: later tasks are quick again, so that the backlog ends
_FAILURES = (Code.RAISED, Code.RAISED, Code.CRASHED, Code.TIMED_OUT, Code.NOT_STARTED, Code.EXECUTOR_FAULT)


class Attempt:
    """One item of a lease."""

    def __init__(self, executor, dispatch, grant, offset):
        call = dispatch.call
        self.executor = executor
        self.dispatch = dispatch  #: the newest
        self.grant = grant
        self.uid, self.fence, self.allocation = call.uid, call.lease.fence, call.lease.seat
        self.bit = 1 << offset
        self.index = call.position + offset if call.kind is Kind.ITEMS else 0
        self.transit_ms = executor.world.now_ms - dispatch.sent_at_ms
        self.expires_at_ms = float("inf")
        if dispatch.expires_in_ms is not None:
            self.expires_at_ms = executor.world.now_ms + dispatch.expires_in_ms
        self.process = None
        self.began_at_ms = None
        self.is_waiting = False  #: for a change of its lease
        self.is_blocked = False

    def __str__(self):
        return f"{self.grant.work.name}[{self.index}] with fence {self.fence} on {self.executor.uid}"


class Executor:
    def __init__(self, world, masters, uid, slots):
        self.world, self.masters, self.oracle = world, masters, masters.oracle
        self.uid, self.slots = uid, slots
        if world.weather.has_dedications and not any(catalog.DEDICATIONS[uid]):
            self.slots = catalog.GANG_MAX  # a gang may have no other machine
        self.labels, self.capacity = catalog.MACHINES[uid]
        self.session = None
        self.unreachable_until_ms = 0
        self.attempts = []  #: in the order of their arrival
        self._boot = 0
        self.outages = 0
        masters.observers.append(self._check_leases)
        self.restart()

    # ---- the session

    def restart(self):
        """Kill all processes, and forget everything."""
        for attempt in self.attempts:
            self.oracle.finish(attempt, has_succeeded=False)
        self.attempts = []
        self._fences = set()
        self._long_leases = LongLeases()
        self._unanswered = {}  #: by number, the messages without a reply, and the receivers of the replies
        self._sent = 0
        self._successes = {}  #: by fence, the attempts and the values that will share a report
        dedications = catalog.DEDICATIONS[self.uid] if self.world.weather.has_dedications else (None,)
        self.dedication = dedications[self._boot % len(dedications)]
        self._boot += 1
        self._begin_outage()

    def disconnect(self):
        if self.session is not None:
            self._begin_outage()

    def _begin_outage(self):
        if self.session is not None:
            self.session = None
            self.masters.close_session(self.uid)
        self.outages += 1
        self._long_leases.renew(self.world.now_ms / 1_000)
        self.world.after(LEASE_MS, self._lose_lease, self.outages)
        self.world.after(self.world.delay_ms(), self._connect, self.outages)

    def _is_in_outage(self, outage):
        return self.session is None and outage == self.outages

    def _lose_lease(self, outage):
        if not self._is_in_outage(outage):
            return
        begun = [attempt for attempt in self.attempts if attempt.began_at_ms is not None]
        kept = [attempt for attempt in begun if self._has_long_lease(attempt.allocation)]
        if not kept:
            self.world.note("lost leases", self.uid)
            self.restart()
            return
        self._give_back([attempt for attempt in self.attempts if attempt not in begun])
        for attempt in begun:
            if attempt not in kept:
                self.world.note("lost beside a long lease", attempt)
                self._end(attempt, Outcome(Code.STOPPED))
        self.world.after(LEASE_CHECK_MS, self._lose_lease, outage)

    def _check_leases(self, state):
        """An overlap also needs a free slot elsewhere, so this stricter check finds its cause much more often."""
        for attempt in self.attempts:
            if attempt.began_at_ms is not None and attempt.grant.work.program is None:
                require(attempt.fence in state.index.fences, attempt, "still runs after the leader has given it up")

    def _has_long_lease(self, allocation):
        fences = [attempt.fence for attempt in self._in_allocation(allocation) if attempt.began_at_ms is not None]
        return self._long_leases.end_of(fences) > self.world.now_ms / 1_000

    def _connect(self, outage):
        if not self._is_in_outage(outage):
            return
        self.world.after(RECONNECT_MS, self._connect, outage)
        if self.world.now_ms < self.unreachable_until_ms:
            return
        if self._boot % 3 or not self.world.weather.has_lapses:
            self._register(outage)
        else:  # the promises must also hold if the leader blames the restart on an outage of the masters
            self.masters.propose(partial(self._excuse, str(self._boot)), lambda _: self._register(outage))

    def _excuse(self, boot_id, state):
        old = state.executors.get(self.uid)
        if old is not None and old.boot_id != boot_id:
            executors.expire(state, self.uid, old.incarnation, cluster.Ending.LAPSED)
            self.world.note("lapses", self.uid)

    def _register(self, outage):
        if not self._is_in_outage(outage):
            return
        boot_id = str(self._boot)
        row = cluster.Executor(
            self.uid,
            self.uid,
            f"{self.uid}:1",
            self.slots,
            boot_id,
            self.labels,
            self.capacity,
            dedication=self.dedication,
        )
        message = Message(partial(executors.register, executor=row), lambda _: self.masters.silences.expect(self.uid))
        self.masters.receive(message, lambda _: self._resume(outage))

    def _resume(self, outage):
        if not self._is_in_outage(outage) or not self.masters.silences.renew(self.uid):
            return
        self.session = self.masters.open_session(self)
        for number in self._unanswered:
            self._transmit(number)

    def _send(self, message, on_reply=lambda reply: None):
        self._sent += 1
        self._unanswered[self._sent] = (message, on_reply)
        if self.session is not None:
            self._transmit(self._sent)

    def _transmit(self, number):
        session = self.session
        answer = partial(session.down.send, self._take_reply, number)
        session.up.send(self.masters.receive, self._unanswered[number][0], answer)

    def _take_reply(self, number, reply):
        _, on_reply = self._unanswered.pop(number)
        on_reply(reply)

    def _report(self, reported, outcome, run_ms=0):
        first = reported[0]
        report = Report(first.uid, first.fence, outcome, sum(attempt.bit for attempt in reported), run_ms * 1_000)
        if outcome is not None and outcome.code is Code.SNOOZED:  # it also names limits that the task does not hold
            report = replace(report, paused_limits=tuple(name for name in catalog.LIMITS if self.world.chance(0.3)))
        action = partial(attempts.record, executor=self.uid, report=report)
        message = Message(action, partial(self._count_report, reported, report))
        self._send(message)
        if self.world.chance(self.world.weather.loss_rate):
            self.world.after(self.world.rng.randint(0, 2_000), self._repeat, message, self._sent, self._boot)

    def _count_report(self, reported, report, is_accepted):
        outcome = report.outcome
        self.oracle.count_report(reported, outcome, is_accepted)
        if is_accepted and outcome is not None and outcome.code is Code.SNOOZED:
            self.world.note("snoozes", reported[0], outcome.retry_after_ms, report.paused_limits)
            until_ms = self.masters.state.clock.now_ms + outcome.retry_after_ms
            self.oracle.waits.snooze(reported[0], until_ms, report.paused_limits)

    def _repeat(self, message, number, boot):
        if boot == self._boot and number not in self._unanswered:
            self.masters.receive(message)

    # ---- leases

    def receive(self, dispatch):
        lease = dispatch.call.lease
        if lease.fence not in self._fences:
            self._fences.add(lease.fence)
            grant = self.oracle.grants[lease.fence]
            self.attempts += [Attempt(self, dispatch, grant, offset) for offset in range(dispatch.call.count)]
        if lease.ttl_ms:
            self._long_leases.add({lease.fence: lease.ttl_ms})
        given_back = []
        for attempt in [attempt for attempt in self.attempts if attempt.fence == lease.fence]:
            attempt.dispatch = dispatch
            must_stop = lease.canceled & attempt.bit or lease.stop not in (None, Code.GIVEN_BACK)
            if attempt.began_at_ms is None and (must_stop or lease.stop is not None):
                given_back.append(attempt)
            elif must_stop:
                self.world.after(self.world.delay_ms(), self._end, attempt, Outcome(Code.STOPPED))
            elif attempt.is_waiting:
                self.world.after(0, self._wake, attempt)
        self._give_back(given_back)
        self._fill_allocation(lease.seat)

    def _in_allocation(self, allocation):
        return [attempt for attempt in self.attempts if attempt.allocation.id == allocation.id]

    def _fill_allocation(self, allocation):
        waiting = [attempt for attempt in self._in_allocation(allocation) if attempt.process is None]
        self._give_back([attempt for attempt in waiting if attempt.expires_at_ms <= self.world.now_ms])
        sharing = self._in_allocation(allocation)
        if sharing and sharing[0].grant.options.calls_per_worker == 1:
            del sharing[1:]
        for attempt in sharing:
            if attempt.process is None:
                self.masters.expiries.check_slot(attempt)
                attempt.process = self._run(attempt)
                self.world.after(0, self._continue, attempt, None)

    def _give_back(self, returned):
        by_fence = {}
        for attempt in returned:
            self.attempts.remove(attempt)
            self.oracle.finish(attempt, has_succeeded=False)
            by_fence.setdefault(attempt.fence, []).append(attempt)
        for reported in by_fence.values():
            self._report(reported, Outcome(Code.GIVEN_BACK))

    def _announce(self, attempt):
        if attempt in self.attempts:
            self._report([attempt], None)
            if len(self._in_allocation(attempt.allocation)) > 2:
                self._clear_allocation(attempt)
            self.world.after(MEDIUM_MS, self._clear_allocation, attempt)

    def _clear_allocation(self, attempt):
        if attempt in self.attempts:
            self._give_back([other for other in self._in_allocation(attempt.allocation) if other.process is None])

    # ---- processes

    def _wake(self, attempt):
        if attempt.is_waiting:
            self._continue(attempt, None)

    def _continue(self, attempt, reply):
        if attempt not in self.attempts:
            return
        try:
            awaited = attempt.process.send(reply)
        except StopIteration as end:
            self._end(attempt, end.value)
            return
        attempt.is_waiting = awaited is None
        if isinstance(awaited, Message):
            self._send(awaited, partial(self._continue, attempt))
        elif awaited is not None:
            self.world.after(awaited, self._continue, attempt, None)

    def _end(self, attempt, ending):
        if attempt not in self.attempts:
            return
        self.attempts.remove(attempt)
        has_succeeded = isinstance(ending, Outcome) and ending.code is Code.SUCCEEDED
        self.oracle.finish(attempt, has_succeeded=has_succeeded)
        run_ms = max(1, self.world.now_ms - attempt.began_at_ms)
        if has_succeeded:
            self._successes.setdefault(attempt.fence, []).append((attempt, ending.values[0]))
            self.world.after(self.world.rng.randint(0, 5), self._report_successes, attempt.fence, run_ms)
        elif isinstance(ending, Outcome):
            self._report([attempt], ending, run_ms)
        else:
            for message in ending:
                self._send(message)
        self._fill_allocation(attempt.allocation)

    def _report_successes(self, fence, run_ms):
        successes = sorted(self._successes.pop(fence, ()), key=lambda success: success[0].bit)
        if successes:
            reported, values = zip(*successes, strict=True)
            self._report(reported, Outcome(values=values), run_ms)

    def _run(self, attempt):
        world, grant = self.world, attempt.grant
        if grant.gang is not None:
            yield world.delay_ms()
            grant.gang.joined.add(attempt.index)
            yield Message(partial(gangs.join, uid=attempt.uid, fence=attempt.fence, port=1))
            while not attempt.dispatch.is_gang_ready:
                yield None
        elif grant.options.limits:
            yield world.rng.choice((0, 0, 300))  # a slow import must not let later calls exceed a rate
        attempt.began_at_ms = world.now_ms
        self.oracle.begin(attempt)
        world.after(SHORT_MS, self._announce, attempt)

        if attempt.allocation.is_spare and world.chance(0.05):
            world.note("spins", attempt)
            while True:
                yield None
        if grant.work.program is not None:
            return (yield from Replay(world, self.oracle, attempt).run())
        if grant.work.request.function.endswith("short") and world.chance(0.95):
            yield world.rng.randint(0, 3)
        elif grant.work.request.function.endswith("medium") and world.chance(0.95):
            yield world.rng.randint(150, 240)
        elif world.weather.has_long_leases and world.now_ms < CROWDED_UNTIL_MS and world.chance(0.5):
            yield world.rng.randint(0, 10_000)
        elif world.weather.is_crowded and world.now_ms < CROWDED_UNTIL_MS:
            yield world.rng.randint(0, 3 * catalog.GRACE_MS)
        else:
            yield world.rng.choice((1, 10, 50, 300))
            if world.chance(0.1):
                yield from self._block(attempt)
        while grant.gang is not None and grant.gang.is_broken:  # it waits for a peer that will never answer
            yield None
        return self._outcome_of(attempt)

    def _block(self, attempt):
        self.oracle.blocked_allocations.add(attempt.allocation.id)
        for is_blocked in (True, False):
            attempt.is_blocked = is_blocked
            items = sum(other.bit for other in self.attempts if other.fence == attempt.fence and other.is_blocked)
            yield Message(partial(attempts.set_blocked, uid=attempt.uid, fence=attempt.fence, items=items))
            yield self.world.rng.randint(0, 200)

    def _outcome_of(self, attempt):
        world = self.world
        if world.weather.has_apis and world.chance(0.3 if attempt.grant.gang is None else 0.05):
            return Outcome(Code.SNOOZED, retry_after_ms=world.rng.choice((1, 100, 1_000)))
        if not world.chance(world.weather.failure_rate):
            return Outcome(values=(self.oracle.produce(attempt.grant.work, attempt.index),))
        if attempt.grant.options.calls_per_worker > 1 and world.chance(0.3):
            return Outcome(Code.RUN_ALONE)
        failure = Outcome(world.rng.choice(_FAILURES), message="failed")
        return replace(failure, is_final=world.chance(0.1))
