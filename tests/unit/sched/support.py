"""`Cluster`: a leader and a follower without a network, with helpers for short tests."""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from msgspec.structs import replace

from tests.unit.sched import invariants
from tiflow.sched.actions import app_versions, attempts, executors, jobs, templates
from tiflow.sched.actions.attempts import Report
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.leader import Action, SchedulerLeader
from tiflow.sched.machine import ArchiveUpdate, Machine
from tiflow.sched.plan.demands import Conditions
from tiflow.sched.state.calls import Call, CallRequest, Code, Outcome
from tiflow.sched.state.cluster import Bounds, Executor, Release, Template
from tiflow.sched.state.options import CallOptions, Overrides
from tiflow.sched.state.state import Clock, State
from tiflow.sched.transaction import Reply

WALL_MS = 1_800_000_000_000


def own(**options: Any) -> Overrides:
    """Return the options of a caller."""
    return Overrides(tuple(sorted(options)), CallOptions(**options))


class Cluster:
    """After each log entry, the invariants hold, and the follower and a restored snapshot equal the leader."""

    def __init__(self, *, checks: bool = True, **bounds: Any) -> None:
        self.machine = Machine(Bounds(**bounds))
        self.follower = Machine()
        self._restored = Machine()
        self.connected: set[str] = set()
        self.conditions = Conditions(self.connected)
        self.leader = SchedulerLeader(self.state, self.conditions)
        self.now_ms = 1
        self.leaderless_ms = 0  #: the part of `now_ms` that has passed between two terms
        self.entries: list[bytes] = []
        self.archive: list[ArchiveUpdate] = []
        self._checks = checks
        self._numbers = count(1)

    @property
    def state(self) -> State:
        return self.machine.state

    @property
    def clock(self) -> Clock:
        return Clock(self.now_ms, WALL_MS + self.now_ms, self.now_ms - self.leaderless_ms)

    # ---- the log

    def commit(self, *requests: Action) -> list[Reply]:
        """Commit the requests, with as few entries as possible. Chores and plans may be left for later entries."""
        pending, replies = deque(requests), []
        while True:
            proposal = self.leader.next_entry(self.clock, pending)
            if proposal.bugs and self._checks:
                raise proposal.bugs[0]
            replies += proposal.replies
            if proposal.entry is not None:
                self._apply(proposal.entry)
            if not pending:
                return replies

    def _apply(self, entry: bytes) -> None:
        self.entries.append(entry)
        applied = self.machine.apply(entry)
        assert applied is not None
        self.archive += applied.archive
        if not self._checks:
            return
        self.follower.apply(entry)
        self._restored.restore(b"".join(self.machine.snapshot()))
        rows = invariants.rows_of(self.state)
        index = invariants.index_of(self.state.index)
        for other in (self.follower, self._restored):
            assert invariants.rows_of(other.state) == rows
            assert invariants.index_of(other.state.index) == index
        invariants.check(self.state)

    def settle(self) -> None:
        """Commit entries until the leader has nothing to do at the present time."""
        for _ in range(10_000):
            if self.leader.idle_ms(self.clock) != 0:
                return
            self.commit()
        raise AssertionError("the leader never becomes idle")

    def run(self, action: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Run one action and everything that follows from it. Return its value, or raise its error."""
        (reply,) = self.commit(lambda state: action(state, *arguments, **keywords))
        self.settle()
        if reply.error is not None:
            raise reply.error
        return reply.value

    def advance(self, duration_ms: int) -> None:
        """Let time pass. The leader wakes only when it has asked to."""
        until_ms = self.now_ms + duration_ms
        while (idle_ms := self.leader.idle_ms(self.clock)) is not None and self.now_ms + idle_ms <= until_ms:
            self.now_ms += idle_ms
            self.commit()
            self.settle()
        self.now_ms = until_ms

    def elect(self) -> None:
        """Continue with a new leader, which has started from a snapshot."""
        self.machine.restore(b"".join(self.machine.snapshot()))
        self.leader = SchedulerLeader(self.state, self.conditions)
        self.settle()

    # ---- clients

    def function(self, name: str = "f", *, is_workflow: bool = False, project: str = "default", **options) -> str:
        template = Template(name, "", CallOptions(**options), is_workflow=is_workflow, project=project)
        self.run(templates.put_template, template)
        return name

    def deploy(self, version: str, *functions: Template, app: str = "app") -> None:
        known = self.state.apps.get(app)
        release = Release(app, version, token=f"deploy-{next(self._numbers)}")
        self.run(app_versions.deploy, release, functions, known.deploy if known else 0)

    def starting(self, function: str = "f", *sources: InputSource, **fields: Any) -> Action:
        """Return the action that starts a job. `fields` are those of its request."""
        number = next(self._numbers)
        request = CallRequest(function, **{"id": f"job-{number}", **fields})
        return partial(
            jobs.start, request=request, token=repeated_starts.Token("client", number, self.now_ms), sources=sources
        )

    def start(self, function: str = "f", *sources: InputSource, **fields: Any) -> int:
        """Start a job, and return its uid."""
        return self.run(self.starting(function, *sources, **fields)).uid

    def __getitem__(self, uid: int) -> Call:
        return self.state.calls[uid]

    def id_of(self, uid: int) -> str:
        return self[uid].request.id

    # ---- executors

    def join(self, name: str = "e0", slots: int = 1, **fields: Any) -> Executor:
        self.connected.add(name)
        executor = Executor(name, name, f"{name}:1", slots, f"boot-{next(self._numbers)}", **fields)
        return self.run(executors.register, executor)

    def lose(self, name: str = "e0") -> None:
        self.connected.discard(name)
        self.run(executors.expire, name, self.state.executors[name].incarnation)

    def running(self, executor: str = "") -> list[Call]:
        """Return the calls that have a lease, in the order of their grants."""
        leased = [self[uid] for _, uid in sorted(self.state.index.fences.items())]
        return [call for call in leased if executor in ("", call.lease.seat.executor)]

    def reporting(self, call: Call, code: Code | None = Code.SUCCEEDED, **fields: Any) -> Action:
        """Return the action that reports on all items of a lease. With the code None, they have begun."""
        report_fields = {name: fields.pop(name) for name in Report.__struct_fields__ if name in fields}
        outcome = None if code is None else Outcome(code, **fields)
        report = replace(Report(call.uid, call.lease.fence, outcome, call.lease.left), **report_fields)
        return partial(attempts.record, executor=call.lease.seat.executor, report=report)

    def report(self, call: Call | int, code: Code | None = Code.SUCCEEDED, **fields: Any) -> bool:
        if isinstance(call, int):
            call = self[call]
        return self.run(self.reporting(call, code, **fields))

    def drain_work(self, **fields: Any) -> list[Call]:
        """Let every call succeed, one lease at a time, until nothing runs. Return the calls in that order."""
        finished = []
        while running := self.running():
            finished.append(running[0])
            self.report(running[0], **fields)
        return finished
