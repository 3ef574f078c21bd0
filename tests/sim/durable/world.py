"""A leader, its executors and their processes, which move one event at a time."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple

from msgspec.structs import replace

from tests.sim.durable import programs
from tests.sim.durable.limits import LimitRecord
from tests.sim.durable.model import Model
from tests.sim.durable.process import Process
from tests.sim.raft.ledger import Violation
from tests.sim.raft.loop import Clock, Loop
from tests.sim.raft.world import Trace
from tests.support.entries import encode_entry
from tests.support.invariants import check
from tiflow.config.master import MasterConfig
from tiflow.errors import Internal
from tiflow.exec.run.step_calls import StepCalls
from tiflow.master.leader.blocked_tasks import Waits
from tiflow.master.leader.dispatch import interruption
from tiflow.master.leader.steps import StepRequests
from tiflow.master.leader.watchers import Watchers
from tiflow.python import calls
from tiflow.python.running import Attempt
from tiflow.python.workflows import Arguments
from tiflow.replay import specs
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.admission import admit
from tiflow.sched.apply.archiving.unarchive import unarchive_commands
from tiflow.sched.apply.calls import due_rebinds
from tiflow.sched.apply.machine import Machine, Reply
from tiflow.sched.apply.repairs import requested_moves
from tiflow.sched.plan.budget import ScanBudget
from tiflow.sched.plan.deadlocks import deadlock_victim
from tiflow.sched.plan.duties import due, due_sweep, due_timers, due_wakes, next_due_ms, recalled
from tiflow.sched.plan.planner import first_places, plan
from tiflow.sched.state import commands as c
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Group, Job, Placement, group_spec
from tiflow.sched.state.room import room_max
from tiflow.sched.state.snapshot import decode_state
from tiflow.spec import keys
from tiflow.spec.limits import LimitUse
from tiflow.spec.model import DURABLE_RETRY, MASTER_GROUP, Blob, Call, GroupSpec, JobSpec, Python
from tiflow.spec.steps import SIGNAL

CONFIG = MasterConfig()
EXECUTORS = ("e1", "e2")
SETTLE_EVENTS_MAX = 50_000
EXCLUDED_S = 600  #: the longest time for which an executor gets no tasks after crashes

Event = Callable[[], object]


class Session:
    """What `StepRequests` needs of a session, and the messages on their way."""

    def __init__(self, name: str) -> None:
        self.name = self.executor_uid = name
        self.closed = self.draining = False
        self.requests: deque[pb.StepCall] = deque()
        self.replies: deque[pb.StepAnswer] = deque()

    def send(self, message: pb.LeaderMessage) -> None:
        self.replies.append(message.step_answer)


class Submission(NamedTuple):
    spec: JobSpec
    token: str


class Archive(dict[int, bytes]):
    """The archived jobs by uid, with what `StepRequests` needs of the real archive."""

    def __init__(self, world: "World") -> None:
        self._world = world

    async def job(self, job_id: str, uid: int) -> State | None:
        return decode_state(self[uid]) if uid in self else None

    async def unarchive(self, job_id: str, uid: int) -> None:
        self.return_job(uid)

    def return_job(self, uid: int) -> None:
        for command in unarchive_commands(decode_state(self[uid])):
            self._world.apply(command)


class World:
    def __init__(self, rng: Random, trace: Trace, blobs: dict[Blob, bytes]) -> None:
        self.rng, self._trace, self.clock = rng, trace, Clock()
        self.machine, self.replica = Machine(), Machine()
        self.model = Model(rng, lambda: self.state, blobs)
        self.limits = LimitRecord()
        self.calls = {name: StepCalls() for name in EXECUTORS}
        self.sessions: dict[str, Session] = {}
        self.processes: list[Process] = []
        self.archive = Archive(self)
        self.deployed = ""  #: the name by which submissions call the function; "": they bring their code
        self.cluster = 0  #: changes only when a cluster begins without any data of an earlier one
        self.submissions: dict[str, Submission] = {}  #: the newest one for each id
        self.signals: list[c.SendSignal] = []  #: those that were accepted, which clients may repeat
        self.sent: list[tuple[str, pb.StepCall]] = []  #: all requests so far
        self.proposed: deque[tuple[c.AnyCommand, asyncio.Future[Any] | None]] = deque()
        self.on_boundary: Callable[[Process], None] = lambda process: None
        self.stops_slowly = False  #: whether a stopped step is reported only when nothing else can happen
        self._tasks: list[asyncio.Task[None]] = []
        self._slots, self._backlog = rng.choice((1, 2, 4)), rng.choice((0, 0, 2))
        self._checked = (0, 0)  #: revision and time at which the leader has last looked for work
        self.found()

    def found(self) -> None:
        """Start a cluster on empty directories."""
        self.begin_term()
        self.apply(c.SetFormat(c.FORMAT, f"cluster-{self.now_ms}"))
        for name in EXECUTORS:
            self.register(name)

    @property
    def roots(self) -> list[int]:
        """The uids of the submitted jobs that are in the state or in the archive."""
        uids = self.state.archived_jobs.uids | {job.id: job.uid for job in self.state.jobs.values()}
        return [uids[job_id] for job_id in self.submissions if job_id in uids]

    @property
    def state(self) -> State:
        return self.machine.state

    @property
    def now_ms(self) -> int:
        return round(self.clock.now * 1_000)

    def trace(self, event: str, *details: object) -> None:
        if self._trace is not None:
            self._trace(event, "", " ".join(f"{one!s:.400}" for one in details))

    # ---- the log

    def apply(self, command: c.AnyCommand) -> Reply:
        entry = encode_entry(c.Entry(self.now_ms, self.now_ms, (admit(self.state, command),)))
        ended = [uid for _, uid in self.state.finished]
        moves = []
        if isinstance(command, c.RetryTasks) and command.from_step:
            run = self.state.jobs[command.job_id]
            moves = requested_moves(self.state, run, command.child_steps, command.from_step)
        (reply,) = self.machine.apply(entry)
        self.replica.apply(entry)
        self.trace("apply", command, reply.error or "")
        if isinstance(reply.error, Internal):
            raise Violation(str(reply.error))
        check(self.state)
        if not reply.error:
            for move in moves:
                self.model.repeat_from(self.state, move.job.uid, move.from_step, move.child_step)
        for uid in ended if isinstance(command, c.RetryTasks | c.RecordSteps) else ():
            if all(uid != ended for _, ended in self.state.finished):
                self.model.check_retry(self.state, uid)
        self.model.check_state(self.state)
        self.model.raise_violation()
        if isinstance(command, c.PlaceTasks):
            self.limits.check(self.state, reply.value, self.now_ms)
            for placement in reply.value:
                self.start_processes(placement)
        self._watchers.notify()
        return reply

    def start_processes(self, placement: Placement) -> None:
        self.model.check_start(placement.id)
        job = self.state.jobs[placement.job_id]
        spec = group_spec(job, self.state.groups[job.uid, placement.group])
        start = partial(Process, self.model, self.calls[placement.executor], placement, job.key)
        self.processes += [start(index, spec) for index in range(placement.start, placement.stop)]

    async def propose_internal(self, command: c.AnyCommand) -> Any:
        """As in `Proposer`."""
        self.proposed.append((admit(self.state, command), future := self.loop.create_future()))
        return await future

    async def admit(self, command: c.AnyCommand) -> c.AnyCommand:
        return admit(self.state, command)

    def commit(self) -> None:
        command, future = self.proposed.popleft()
        reply = self.apply(command)
        self.model.counts["suspended"] += isinstance(command, c.SuspendJob) and reply.value
        if future is not None:
            future.set_exception(reply.error) if reply.error else future.set_result(reply.value)

    def compare_replica(self) -> None:
        if self.machine.digest() != self.replica.digest():
            raise Violation("a replica from a snapshot differs")

    # ---- the leader

    def begin_term(self) -> None:
        self.end_term()
        self.loop, self._watchers = Loop(self.clock), Watchers()
        self.loop.enter()
        self.machine.on_changed, self.replica.on_changed = self._watchers.note_change, lambda uid: None
        term = SimpleNamespace(
            machine=self.machine, proposer=self, config=CONFIG, spawn_for=self._spawn, wake=lambda: None
        )
        self.requests = StepRequests(term, self._watchers, self.archive, Waits("", self.loop.time), self)  # type: ignore[arg-type]
        self._checked = (0, 0)
        self._scans = ScanBudget()
        self._first_id = keys.first_fence(self.now_ms)  # as in `Placer`
        for name in EXECUTORS:
            self.connect(name)

    def end_term(self) -> None:
        self.proposed.clear()
        if self._tasks:
            for task in asyncio.all_tasks(self.loop):  # including those that requests have started
                task.get_coro().close()
        self._tasks = []

    def _spawn(self, session: object, work: Any) -> asyncio.Task[None]:
        self._tasks.append(task := self.loop.create_task(work))
        return task

    def _turn(self) -> None:
        self.loop.turn()
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            task.result()

    def _targets(self) -> dict[str, int]:
        return {uid: room_max(self.state, one) for uid, one in self.state.executors.items() if one.alive}

    def place_new(self, job: Job, groups: list[Group]) -> None:
        """As in `Placer`, the places follow the command that is proposed next."""
        if places := first_places(self.state, job, groups, self._targets()):
            self.loop.call_soon(self.proposed.append, (c.PlaceTasks(places, first_id=self._first_id), None))

    async def revoke_tasks(self, uid: int, group: str) -> None:
        """As in `Placer`; `_must_stop` finds these tasks."""

    def _look_for_work(self) -> None:
        state, self._checked = self.state, (self.state.revision, self.now_ms)
        targets = self._targets()
        places = plan(state, self.now_ms, targets, depth=lambda uid, group: self._backlog, scans=self._scans)
        placing = places and c.PlaceTasks(tuple(places), first_id=self._first_id)
        work = [*due(state, (), self.now_ms), due_timers(state, self.now_ms), placing, due_wakes(state)]
        work.append(due_rebinds(state))
        if victim := deadlock_victim(state):
            self.model.counts["deadlocks"] += 1
            work.append(victim)
        if state.starts:
            work.append(due_sweep(state, self.now_ms))
        self.proposed.extend((command, None) for command in work if command)

    # ---- executors

    def register(self, name: str) -> None:
        self.apply(
            c.RegisterExecutor(name, f"boot-{self.state.revision}-{self.now_ms}", name, f"{name}:1", self._slots)
        )

    def connect(self, name: str) -> None:
        """Messages on their way are lost. Requests that the leader has begun go on."""
        if name in self.sessions:
            self.sessions[name].closed = True
        self.sessions[name] = Session(name)
        self.calls[name].resend_all()

    def _run(self, process: Process) -> None:
        process.resume()
        self.trace("run", process, process.end or process.at)
        if process.end is None:
            self.on_boundary(process)

    def _report(self, process: Process) -> None:
        self.processes.remove(process)
        self.apply(c.TaskEvents(process.placement.executor, process.placement.incarnation, (process.end,)))

    def _deliver(self, session: Session) -> None:
        self.sent.append((session.name, call := session.requests.popleft()))
        self.requests.take(session, [call])

    def _must_stop(self, process: Process) -> bool:
        placement, state = process.placement, self.state
        if placement.id not in state.placements or state.jobs[placement.job_id].closed:
            return True
        is_revoked = state.placements[placement.id].revoked >> (process.index - placement.start) & 1
        if is_revoked or interruption(state, state.jobs[placement.job_id], placement):
            return True
        return bool(state.drains) and placement.id in recalled(state, self.now_ms).get(placement.executor, ())

    # ---- clients

    def submit(self, id: str, program: list[Any], limits: tuple[LimitUse, ...] = ()) -> None:
        parent = Attempt(GroupSpec(MASTER_GROUP, Python("", durable=True)), 1, 0, "", 0)
        spec = _with_retry_policy(specs.child(parent, programs.interpret, Arguments([program]), id))
        spec = replace(spec, groups=(replace(spec.groups[0], limits=limits),))
        if self.deployed:
            work = replace(spec.groups[0].work, deployed=self.deployed)
            spec = replace(spec, groups=(replace(spec.groups[0], work=work),), call=Call(1))
        self.submissions[id] = Submission(spec, f"token of {id}")
        self.send_submission(id)

    def send_submission(self, id: str) -> None:
        """Send the newest submission with this id, perhaps again."""
        spec, token = self.submissions[id]
        job = self.apply(c.SubmitJob(spec, token, self.now_ms)).value
        if job is not None:
            self.model.jobs[job.uid].identity = f"{self.cluster}/{token}"

    def signal(self, job: Job, name: str) -> c.SendSignal:
        value = self.state.revision
        command = c.SendSignal(job.id, job.uid, f"signal-{value}", name, calls.encode(value))
        if self.apply(command).error is None:
            self.model.jobs[job.uid].signals.setdefault(name, []).append(value)
        return command

    # ---- events

    def step(self) -> bool:
        """Let a random one of the possible events happen. Return whether there was one."""
        events: list[Event] = []
        late: list[Event] = []
        for process in self.processes:
            if process.end is not None:
                is_late = self.stops_slowly and process.stopped and process.placement.group != MASTER_GROUP
                (late if is_late else events).append(partial(self._report, process))
                continue
            if not process.is_waiting:
                events += [partial(self._run, process)] * 3
            if not process.stopped and self._must_stop(process):
                events.append(process.stop)
        for name, session in self.sessions.items():
            session.requests.extend(call for message in self.calls[name].take_messages() for call in message.calls)
            if session.requests:
                events.append(partial(self._deliver, session))
            if session.replies:
                events.append(lambda one=session: self.calls[one.name].answer(one.replies.popleft()))
        if self.proposed:
            events.append(self.commit)
        if self._checked != (self.state.revision, self.now_ms) and all(future for _, future in self.proposed):
            events.append(self._look_for_work)
        if self.loop.next_due() <= self.clock.now:
            events.append(self._turn)
        events = events or late
        if events:
            self.rng.choice(events)()
        self.model.raise_violation()
        return bool(events)

    def idle(self) -> bool:
        """No event is possible: go on to the next time, or send a signal. Return whether a job waits for that."""
        state = self.state
        if (linger_s := self.loop.next_due()) < float("inf"):
            self.clock.now = linger_s
            return True
        self.model.require(not (state.placements or self.processes), "a job waits with a process", self.processes)
        active = [job for job in state.jobs.values() if not job.ended_at_ms]
        steps = [(job, step) for job in active for step in state.steps.of(job.uid).open_steps()]
        for job in active:
            master, *others = state.groups_of(job)
            if master.awaits and all(group.ended for group in others):
                self.model.require(job.uid not in state.waiting, "a waiting job is queued", job.id)
        self.model.raise_violation()
        times = [step.due_at_ms for _, step in steps if step.due_at_ms] + [next_due_ms(state, self.now_ms)]
        times.append(self._scans.limits.next_ms())
        waits = [(job, step.spec.name) for job, step in steps if step.spec.kind == SIGNAL]
        if waits and (not any(times) or self.rng.random() < 0.5):
            self.signal(*self.rng.choice(waits))
        elif active and any(times):
            self.clock.now = max(self.now_ms + 1, min(filter(None, times))) / 1_000
        else:
            return False
        return True

    def settle(self) -> None:
        """Run without faults until all jobs have ended."""
        waited_at = 0  # a revision
        for _ in range(SETTLE_EVENTS_MAX):
            if self.step() or self.idle():
                continue
            if not (active := [job.id for job in self.state.jobs.values() if not job.ended_at_ms]):
                return self.compare_replica()
            if self._cancel_unclaimed():
                continue
            if waited_at == self.state.revision:
                raise Violation(f"jobs are stuck: {active}")
            self.clock.now, waited_at = self.clock.now + EXCLUDED_S, self.state.revision
        raise Violation("jobs are busy without an end")

    def _cancel_unclaimed(self) -> bool:
        """After a rebuild, a parent may end without coming to its child again. Return whether there was one."""
        unclaimed = [job for job in self.state.jobs.values() if job.restore_note and job.paused]
        for job in unclaimed:
            self.model.require(job.parent is None, "an adopted child stays paused", job.id)
            self.apply(c.CancelJob(job.id))
        return bool(unclaimed)

    def close(self) -> None:
        for process in self.processes:
            with suppress(Exception):
                process.kill()
        self.end_term()
        asyncio._set_running_loop(None)


def _with_retry_policy(spec: JobSpec) -> JobSpec:
    (master,) = spec.groups
    return replace(spec, groups=(replace(master, retry=master.retry.with_defaults(DURABLE_RETRY)),))
