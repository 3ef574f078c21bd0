"""The base of the rules of `test_machine`: strategies, the machine under test, and the reference model."""

from collections.abc import Sequence
from typing import Any, TypeVar

from hypothesis import event
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
)
from msgspec.structs import replace

from tests.support.entries import encode_entry
from tests.unit.sched.simple_limits import KEYED, SHARED
from tests.unit.sched.simple_model import ReferenceModel
from tests.unit.sched.support import START_MS
from tiflow.errors import Internal, Rejected
from tiflow.sched.apply.admission import admit
from tiflow.sched.apply.machine import Machine, Reply
from tiflow.sched.query.tasks import results
from tiflow.sched.state.commands import AnyCommand, Entry, RerunLost, RetryTasks, TaskEvents
from tiflow.sched.state.model import JOB_TERMINAL, Executor, Job, JobState, Placement, job_state, progress
from tiflow.spec.limits import LimitUse
from tiflow.spec.model import (
    TASK_FAILED,
    Command,
    GroupSpec,
    JobSpec,
    PlacementPolicy,
    RetryPolicy,
    Selector,
)

T = TypeVar("T")
NAMES = ("e1", "e2", "e3")
KINDS = ("started", "succeeded", "failed", "failed", "failed", "canceled", "released", "unheard-of")

policies = st.builds(
    RetryPolicy,
    attempts=st.integers(0, 4),
    backoff_s=st.sampled_from([0, 0.007, 1]),
    backoff_multiplier=st.sampled_from([1, 1.7]),
    backoff_max_s=st.sampled_from([0, 1.5, 300]),
    retry_on=st.sampled_from([(), (), (3, -9), (3, TASK_FAILED)]),
)
_ALARM = GroupSpec("alarm", Command(("true",)), retry=RetryPolicy(1, 0, 1, 0))
#: the second one ends in the command that starts it, and starts another one
follow_ups = st.sampled_from(
    [JobSpec("", (_ALARM,), 60), JobSpec("", (replace(_ALARM, count=0),), on_success=JobSpec("", (_ALARM,)))]
)
#: optional fields of a job; most jobs have none, because otherwise few of them would run for long
limits = st.fixed_dictionaries(
    {},
    optional={
        "max_failures": st.sampled_from([0, 1, 3]),
        "job_timeout_ms": st.sampled_from([0, 900, 20_000]),
        "queue_timeout_ms": st.sampled_from([0, 900, 5_000]),
        "open": st.booleans(),
        "client_ttl_ms": st.sampled_from([0, 9]),
        "on_failure": follow_ups,
        "on_success": follow_ups,
    },
)
groups = st.builds(
    GroupSpec,
    name=st.just("g"),
    work=st.just(Command(("true",))),
    count=st.sampled_from([0, 1, 2, 5, 12, 12]),
    retry=policies,
    selectors=st.sampled_from(
        [(), (), (), (Selector("zone", "neq", ("b",)),), (Selector("zone", "regex", ("[ab]",)),)]
    ),
    resources=st.sampled_from([{}, {}, {"gpu": 1}, {"gpu": 2}, {"cpu": 700}, {"cpu": 1_000, "gpu": 1}]),
    placement=st.builds(
        PlacementPolicy,
        strategy=st.sampled_from(["spread", "binpack"]),
        spread_over=st.sampled_from(["", "zone"]),
        max_per_executor=st.sampled_from([0, 0, 2, 3]),
    ),
    preemptible=st.booleans(),
)
capacities = st.sampled_from([{}, {"gpu": 2}, {"gpu": 3, "cpu": 1_500}, {"cpu": 3_000}])
zones = st.sampled_from([{}, {"zone": "a"}, {"zone": "b"}])


def uses(count: int) -> st.SearchStrategy[tuple[LimitUse, ...]]:
    """The limits of a group; most groups have none."""
    shared, keyed = LimitUse(SHARED), LimitUse(KEYED, tuple("aabacbbcdaaa"[:count]))
    return st.sampled_from([(), (), (), (), (shared,), (keyed,), (shared, keyed)])


@st.composite
def job_groups(draw: st.DrawFn) -> tuple[GroupSpec, ...]:
    """The `groups` of a job: a single group, which may have limits."""
    spec = draw(groups)
    return (replace(spec, name="g0", limits=draw(uses(spec.count))),)


projects = st.sampled_from(["default", "default", "default", "p"])


def is_explicit(command: AnyCommand) -> bool:
    return isinstance(command, RetryTasks) or (isinstance(command, RerunLost) and command.is_retry)


class Base(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.machine = Machine()
        self.reference = ReferenceModel()
        self.now_ms = START_MS
        self.log: list[bytes] = []
        self.snapshot: tuple[int, bytes] | None = None  #: number of entries that it includes, and its bytes
        self.boots = 0
        self.tokens = 0
        self.mirror: dict[int, Job] = {}  #: copy of the jobs, kept like that of a projector
        self.mirrored = 0  #: revision of the copy
        self.last_states: dict[int, JobState] = {}

    # Helpers.

    def propose(self, *commands: AnyCommand) -> list[Reply]:
        admitted, rejected = [], {}
        for at, command in enumerate(commands):
            try:
                admitted.append(admit(self.machine.state, command))
            except Rejected as error:
                rejected[at] = Reply(0, error=error)
        entry = encode_entry(Entry(self.now_ms, self.now_ms, tuple(admitted)))
        self.log.append(entry)
        before = self.outcomes()
        replies = self.machine.apply(entry)
        if not any(map(is_explicit, admitted)):
            after = self.outcomes()
            for uid in before.keys() & self.machine.state.job_states.keys():
                assert after.get(uid) == before[uid], "only a retry changes a job that has ended"
        for at, reply in rejected.items():
            admitted.insert(at, commands[at])
            replies.insert(at, reply)
        for command, reply in zip(admitted, replies, strict=True):
            assert not isinstance(reply.error, Internal), reply.error
            event(f"{type(command).__name__}: {type(reply.error).__name__ if reply.error else 'done'}")
            if isinstance(command, TaskEvents):
                for task_event in command.events if reply.value == 0 else ():
                    event(f"TaskEvents: {task_event.kind}")
            self.reference.apply(self.machine.state.now_ms, self.now_ms, command, reply)
            self.reference.start_follow_ups(self.machine.state, reply.revision)
        return replies

    def outcomes(self) -> dict[int, Any]:
        """Return what users can see of the ended jobs, by uid."""
        state, found = self.machine.state, {}
        for job in self.jobs:
            groups = state.groups_of(job)
            if job_state(job, groups) in JOB_TERMINAL:
                rows = list(results(state, job.uid, 0, 1_000))
                found[job.uid] = job_state(job, groups), job.ended_at_ms, job.failure, progress(groups), rows
        return found

    def apply(self, command: AnyCommand) -> Any:
        (reply,) = self.propose(command)
        return reply.value

    @property
    def jobs(self) -> list[Job]:
        state = self.machine.state
        return [*state.jobs.values(), *state.deferred.written_after(0)]

    @property
    def alive(self) -> list[Executor]:
        return [executor for executor in self.machine.state.executors.values() if executor.alive]

    @property
    def placements(self) -> list[Placement]:
        return list(self.machine.state.placements.values())

    def kept_rows(self) -> list[tuple[int, int]]:
        """Return (uid, row) of all result rows of successful tasks."""
        state = self.machine.state
        return [
            (job.uid, number)
            for job in self.jobs
            for number, row in results(state, job.uid, 0, 100)
            if row.outcome == "succeeded"
        ]

    def place(self, extra: int, budget: int) -> None:
        raise NotImplementedError


def pick(data: st.DataObject, choices: Sequence[T]) -> T:
    return choices[data.draw(st.integers(0, len(choices) - 1))]
