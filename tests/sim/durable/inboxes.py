"""Schedules of an inbox that ends when it is idle, while clients and a workflow start it, signal it and ask it.

Each message is a number that is sent once. The number decides what the inbox does after it has received the message.
"""

from collections import Counter
from functools import partial
from itertools import count
from random import Random

import msgspec
from msgspec.structs import replace

import tiflow
from tests.sim.durable.faults import RATES, Faults
from tests.sim.durable.programs import Failure
from tests.sim.durable.world import BOUNDS, World
from tiflow.errors import FailedPrecondition
from tiflow.master.admission import admission, starting
from tiflow.master.translation import outcomes
from tiflow.python import calls
from tiflow.python.running import WorkflowAttempt
from tiflow.python.workflows import WorkflowItem
from tiflow.replay import specs
from tiflow.sched.actions import workflows
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.actions.lookup import newest_step
from tiflow.sched.actions.retries import LOSSES_MAX
from tiflow.sched.state.calls import Call, Phase
from tiflow.spec.model import DURABLE_RETRY, JobSpec, Python, TaskSpec

NAME, KEY = "a", "inbox"
STARTED_BY_CLIENT, STARTED_BY_FEEDER, SENT_BY_FEEDER = 100_000, 200_000, 300_000  #: the first number of each kind
FED = 4
_FAULTS = {name: rate for name, rate in RATES.items() if name not in ("cancel", "retry", "limit")}


def is_answered(number: int) -> bool:
    return number % 5 != 0


@tiflow.workflow
def inbox(received: tuple[int, ...] = ()) -> list[object]:
    """Return whether the inbox was idle, and its messages."""
    while True:
        try:
            request = tiflow.request(NAME).result(timeout=0.02 * (len(received) % 2))
        except TimeoutError:
            return [True, list(received)]
        received += (request.value,)
        if is_answered(request.value):
            request.reply(-request.value)
        if request.value % 4 == 0:
            tiflow.continue_as_new(received)
        if request.value % 7 == 0:
            return [False, list(received)]
        if request.value % 11 == 0:
            raise Failure(list(received))


@tiflow.workflow
def feeder() -> dict[str, str]:
    """Return the receiver of each plain signal that was accepted."""
    accepted = {}
    for number in range(FED):
        job = inbox.options(unique=KEY, signal=(NAME, STARTED_BY_FEEDER + number)).start()
        tiflow.sleep(0.02)
        try:
            job.signal(NAME, SENT_BY_FEEDER + number)
        except FailedPrecondition:
            continue
        accepted[str(SENT_BY_FEEDER + number)] = job.id
    return accepted


class Clients:
    def __init__(self, world: World) -> None:
        self._world, self._numbers = world, count(STARTED_BY_CLIENT)
        self._started: list[int] = []
        self._ended: dict[int, Call] = {}
        self._answers: dict[int, int | None] = {}  #: by message: the reply, or None for an error

    def _start(self, workflow: tiflow.Workflow, id: str) -> None:
        parent = WorkflowAttempt(TaskSpec(Python("", runs_as="workflow")), 1, 0, "", 0)
        spec: JobSpec = specs.child(parent, workflow, WorkflowItem(), id)
        action = partial(
            starting.start,
            admitted=admission.admit(spec, ""),
            token=repeated_starts.Token(id, 1, self._world.now_ms),
        )
        self._world.model.require(self._world.apply(action).error is None, "a start is refused", id)
        self._world.signals.append(action)  # so that it is repeated

    def start_feeder(self) -> None:
        self._start(feeder, "feeder")

    def start_with_signal(self) -> None:
        number = next(self._numbers)
        if_exists = self._world.rng.choice(("join", "join", "queue"))
        self._start(inbox.options(unique=KEY, if_exists=if_exists, signal=(NAME, number)), f"inbox-{number}")
        self._started.append(number)

    def signal_late(self) -> None:
        """Signal a run whose wait has just timed out."""
        for job in self._world.jobs:
            step = newest_step(self._world.state, job.uid)
            if job.outcome is None and step is not None and step.spec.is_timeout and step.outcome is not None:
                self._world.signal(job, NAME)

    def watch(self) -> None:
        """Note the jobs that have ended, and what the senders of requests learn. An answer must never change."""
        world = self._world
        for job in world.jobs:
            if job.outcome is not None:
                self._ended[job.uid] = job
            for number in world.model.jobs[job.uid].signals.get(NAME, ()):
                try:
                    reply = workflows.find_reply(world.state, job, f"signal-{number}")
                except FailedPrecondition:
                    answer = None
                else:
                    if not reply:
                        world.model.require(number not in self._answers, "an answer is taken back", number)
                        continue
                    answer = calls.decode(reply)
                world.model.require(self._answers.setdefault(number, answer) == answer, "an answer changes", number)

    def check(self) -> None:
        """Compare what the runs have returned with what was sent to them."""
        model = self._world.model
        first, *runs = (self._ended[uid] for uid in sorted(self._ended))
        fed = _result_of(first)
        everything: list[int] = []
        for run in runs:
            was_idle, received = _result_of(run)
            everything += received
            asked = model.jobs[run.uid].signals.get(NAME, [])
            sent = [*asked, *(int(number) for number, job_id in fed.items() if job_id == run.request.id)]
            model.require(
                not was_idle or set(sent) <= set(received), "a signal is lost", run.request.id, sent, received
            )
            for number in asked:
                expected = -number if number in received and is_answered(number) else None
                model.require(self._answers.get(number, 0) == expected, "a wrong answer", number, self._answers)
                model.counts["answered" if expected else "unanswered"] += 1
            model.counts["next runs"] += ".next-" in run.request.id
        model.require(len(set(everything)) == len(everything), "a signal is received twice", everything)
        for lowest, sent in (
            (STARTED_BY_CLIENT, self._started),
            (STARTED_BY_FEEDER, range(STARTED_BY_FEEDER, STARTED_BY_FEEDER + FED)),
        ):
            received = [number for number in everything if lowest <= number < lowest + 100_000]
            model.require(received == list(sent), "the signals of starts are lost or out of order", received, sent)
        refused = [number for number in everything if number >= SENT_BY_FEEDER and str(number) not in fed]
        model.require(not refused, "a signal is both refused and received", refused)
        model.counts["refused signals"] += FED - len(fed)
        model.raise_violation()


def _result_of(job: Call):
    if job.phase is Phase.FAILED:
        return False, msgspec.json.decode(job.outcome.message.partition("Failure: ")[2])
    return calls.decode(outcomes.decode_result(job.outcome.values[0]))


def _is_near_its_last_attempt(job: Call) -> bool:
    """A run that crashes too often between two steps fails, and then cannot tell which messages it has received."""
    return job.outcome is None and (job.failures >= DURABLE_RETRY.attempts - 3 or len(job.lost_on) >= LOSSES_MAX - 3)


def run(world: World, rng: Random, steps: int) -> Counter[str]:
    """Run a schedule, and return counts of what has happened. Raises Violation."""
    world.state.bounds = world.replica.state.bounds = replace(BOUNDS, slice_rows=rng.choice((2, 100)))
    world.parked = rng.choice((None, []))
    faults, clients, start_rate = Faults(world), Clients(world), rng.choice((0.01, 0.04))
    clients.start_feeder()
    for _ in range(steps):
        clients.watch()
        if rng.random() < sum(_FAULTS.values()) and not any(map(_is_near_its_last_attempt, world.jobs)):
            (name,) = rng.choices(list(_FAULTS), list(_FAULTS.values()))
            world.trace("fault", name)
            getattr(faults, name)()
        if rng.random() < 0.05:
            clients.signal_late()
        if rng.random() < start_rate or not (world.step() or world.idle()):
            clients.start_with_signal()
    faults.stop()
    world.settle()
    clients.watch()
    clients.check()
    return world.model.counts
