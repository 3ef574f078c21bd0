"""Random workflow programs, and the process that replays a program against its recorded steps."""

from functools import partial

from msgspec import Struct

from tests.sim.sched import catalog
from tests.sim.sched.masters import Message
from tests.sim.sched.oracle import UNCLAIMED, Violation, step_name
from tiflow.errors import NotFound, ResourceExhausted, Unavailable
from tiflow.sched.actions import templates, workflows
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.lookup import call_with_old_code
from tiflow.sched.actions.quotas import Level
from tiflow.sched.actions.workflows import LeaseHolder, history, moved_calls
from tiflow.sched.state.calls import Code, Outcome
from tiflow.spec import steps
from tiflow.spec.steps import StepSpec

SIGNAL_NAME = "go"
TIGHT_CRASHES_UNTIL_MS = 6_000
_FAILURE = Outcome(Code.RAISED, is_final=True)
_KINDS = {
    "local": steps.CALL,
    "remote": steps.CALL,
    "child": steps.JOB,
    "start": steps.START,
    "join": steps.JOB,  # waits for the job that an earlier step has started
    "sleep": steps.SLEEP,
    "signal": steps.SIGNAL,
    UNCLAIMED: steps.SIGNAL,
    "cancel": steps.CANCEL,
}


class Statement(Struct, frozen=True):
    """Begins one step. The step of the first statement of a round has the number 2."""

    verb: str
    function: str = "plain"
    needs: tuple[int, ...] = ()  #: the numbers of earlier steps
    wait: str = ""  #: "step" waits for this step, "any" does that as a race does, and "strict" raises its error
    child: "Program | None" = None


class Program(Struct, frozen=True):
    statements: tuple[Statement, ...]
    rounds: int
    cleanup: tuple[Statement, ...]


def draw_program(rng, functions, depth=0):
    statements = []
    for _ in range(rng.randint(1, 6 - 2 * depth)):
        statements.append(_draw_statement(rng, functions, depth, statements))
    cleanup = (Statement("local"), Statement("remote", wait="step"))[: rng.randint(0, 2)]
    return Program(tuple(statements), rng.choice((1, 1, 2, 3)), cleanup)


def _draw_statement(rng, functions, depth, earlier):
    def some_of(*verbs):
        numbers = [number for number, statement in enumerate(earlier, 2) if statement.verb in verbs]
        return tuple(rng.sample(numbers, min(len(numbers), rng.randint(0, 2))))

    verb = rng.choice((*_KINDS, "remote", "remote"))
    wait = rng.choice(("", "", "step", "any", "strict"))
    futures = some_of("local", "remote", "child")
    if verb == "child" and depth < 2:
        return Statement(verb, rng.choice(("flow", "app/flow")), (), wait, draw_program(rng, functions, depth + 1))
    if verb == "start":  # a function waits for the arguments of a job itself
        return Statement(verb, rng.choice(functions), (), wait)
    if verb == "remote":
        function = rng.choice(functions)
        if function.startswith("ordered") and any(statement.child for statement in earlier):
            futures = ()  # the steps of a child could stand behind it in its line, and the program would deadlock
        return Statement(verb, function, futures, wait)
    if verb in ("sleep", "signal"):
        return Statement(verb, wait=wait or "step")
    if verb == UNCLAIMED:
        return Statement(verb)
    targets = some_of("start") if verb == "join" else some_of("remote", "child", "sleep", "join")
    if verb in ("join", "cancel") and targets:
        return Statement(verb, needs=targets[:1], wait=wait)
    return Statement("local")


class _Exit(Exception):
    """Ends the process with an outcome, or with the messages that end its lease."""


class Replay:
    """One attempt of a workflow. See `tests.sim.sched.executors` for what its generators yield."""

    def __init__(self, world, oracle, attempt):
        self.world, self.oracle = world, oracle
        self.work = attempt.grant.work
        self.holder = LeaseHolder(attempt.uid, attempt.fence)
        self.is_cleanup = 0 < attempt.dispatch.call.cleanup_from <= attempt.fence
        self.is_spare = attempt.allocation.is_spare
        self.steps = {}  #: by number, as of the newest reply
        self.order = 0  #: of the newest change among them
        self.moved = set()  #: the numbers of the steps whose calls need the new code
        self.handled = []  #: the numbers of the failed steps after which the function has continued
        self.round = 0

    def run(self):
        try:
            yield from self._ask(_do_nothing)
            if 1 in self.steps:
                self.round = self.steps[1].spec.round
            if self.is_cleanup:
                return (yield from self._clean_up())
            return (yield from self._run_round())
        except _Exit as end:
            return end.args[0]

    def _run_round(self):
        program = self.work.program
        for number, statement in enumerate(program.statements, 2):
            yield from self._take(number, statement)
        if self.round + 1 == program.rounds:
            return Outcome(values=(self.oracle.produce(self.work, 0),))
        unclaimed = tuple(number for number, step in self.steps.items() if step.spec.line == UNCLAIMED)
        spec = StepSpec(len(program.statements) + 2, steps.CONTINUE, round=self.round, unclaimed=unclaimed)
        action = partial(workflows.continue_as_new, holder=self.holder, spec=spec, arguments=Outcome())
        self.world.note("rounds", self.work.name)
        return [Message(action), self._suspension(0, retry_after_ms=500)]  # the latter, if a quota refuses the former

    def _clean_up(self):
        self.world.note("cleanups", self.work.name)
        first = 1 + max((number for number, step in self.steps.items() if not step.spec.is_cleanup), default=1)
        for number, statement in enumerate(self.work.program.cleanup, first):
            yield from self._take(number, statement)
        yield from self._record_end(first + len(self.work.program.cleanup), Outcome(Code.CANCELED))
        raise Violation(f"{self.work} may continue after its cleanup")

    def _record_end(self, number, outcome):
        spec = StepSpec(number, steps.END, needs=tuple(self.handled), round=self.round, is_cleanup=self.is_cleanup)
        yield from self._ask(partial(workflows.record_step, holder=self.holder, spec=spec, outcome=outcome))

    def _take(self, number, statement):
        kind = _KINDS[statement.verb]
        spec = StepSpec(
            number,
            kind,
            SIGNAL_NAME if kind == steps.SIGNAL else statement.verb,
            line=statement.verb,
            needs=statement.needs,
            wait_ms=number % 3 * 150 if kind == steps.SLEEP else None,
            ordinal=number,
            round=self.round,
            is_cleanup=self.is_cleanup,
        )
        # A run that is stuck at a quota is replayed without end, so crashes would fail it and hide the deadlock.
        may_crash = not self.world.weather.has_tight_quotas or self.world.now_ms < TIGHT_CRASHES_UNTIL_MS
        if may_crash and self.world.chance(self.world.weather.failure_rate / 10):
            raise _Exit(Outcome(Code.CRASHED))
        if number not in self.steps:
            yield from self._begin(spec, statement)
        elif number in self.moved:
            yield from self._resend(spec)
        if self.steps[number].spec != spec:
            raise Violation(f"{self.work.name} takes the step {spec}, but has recorded {self.steps[number].spec}")
        if statement.wait:
            yield from self._wait(number, statement.wait)

    def _begin(self, spec, statement):
        holder = self.holder
        if spec.kind in (steps.SLEEP, steps.SIGNAL):
            yield from self._ask(partial(workflows.begin_wait, holder=holder, spec=spec))
        elif statement.verb == "cancel":
            target = self._work_of(statement.needs[0])
            if target is not None:
                target.may_be_canceled = True
            cancel = partial(workflows.cancel_step, number=statement.needs[0], stops_running=spec.number % 2 == 0)
            yield from self._ask(partial(cancel, holder=holder, spec=spec))
        elif statement.verb == "join":
            source = InputSource(self.steps[statement.needs[0]].call)
            self.oracle.joins[step_name(self.work, spec)] = self._work_of(statement.needs[0])
            join = partial(_await_job, find_archived=self.oracle.archive.get, source=source)
            yield from self._ask(partial(join, holder=holder, spec=spec))
        else:
            yield from self._begin_call(spec, statement)

    def _begin_call(self, spec, statement):
        if statement.verb == "local" and self.is_spare:
            raise _Exit([Message(partial(workflows.wait_for_slot, holder=self.holder))])
        project = self.work.request.project
        work = self.oracle.add_work(
            step_name(self.work, spec),
            project,
            catalog.function_in(project, statement.function),
            is_job=statement.verb in ("child", "start"),
            owner=None if statement.verb == "start" else self.work,
            sources=[(self._work_of(number), 0) for number in statement.needs],
            program=statement.child,
        )
        arguments = {"holder": self.holder, "spec": spec}
        sources = [InputSource(self.holder.uid, number) for number in statement.needs]
        if statement.verb == "start":
            action = partial(workflows.start_job, **arguments, request=work.request)
        elif statement.verb != "local":
            action = partial(workflows.begin_call, **arguments, request=work.request, sources=sources)
        else:
            self.oracle.begin_local_step(work)
            yield self.world.rng.randint(0, 20)
            if self.world.chance(self.world.weather.failure_rate):
                work.items[0].setbacks += 1
                action = partial(
                    workflows.begin_call, **arguments, request=work.request, failure=Outcome(Code.RAISED)
                )
            else:
                outcome = Outcome(values=(self.oracle.produce(work, 0),))
                action = partial(workflows.record_step, **arguments, outcome=outcome, run_us=1)
        if statement.verb == "child":
            action = partial(_unless_gone, job=work, action=action)
        yield from self._ask(partial(with_templates, request=work.request, action=action, level=Level.ADDED))

    def _resend(self, spec):
        work = self._work_of(spec.number)
        self.world.note("resent calls", work)
        action = partial(workflows.resend_call, holder=self.holder, spec=spec, request=work.request)
        yield from self._ask(partial(with_templates, request=work.request, action=action, level=moved_calls.LEVEL))

    def _work_of(self, number):
        return self.oracle.works.get(step_name(self.work, self.steps[number].spec))

    def _wait(self, number, how):
        while self.steps[number].outcome is None:
            if not self.is_spare and self.world.chance(0.5):
                yield self.world.rng.randint(0, 50)
                yield from self._ask(_do_nothing)
            elif how == "any":
                raise _Exit([self._suspension(steps.ANY, after=self.order)])
            else:
                raise _Exit([self._suspension(number)])
        if self.steps[number].outcome.code is Code.SUCCEEDED:
            return
        if how == "strict":
            yield from self._record_end(number + 1, _FAILURE)
            raise _Exit(_FAILURE)
        self.handled.append(number)

    def _suspension(self, awaits, **arguments):
        self.world.note("suspensions", self.work.name, awaits)
        return Message(partial(workflows.suspend, holder=self.holder, awaits=awaits, **arguments))

    def _ask(self, action):
        reply = yield Message(partial(_read_steps_after, action=action, holder=self.holder, after=self.order))
        if isinstance(reply.error, (ResourceExhausted, Unavailable)):
            raise _Exit([self._suspension(0, retry_after_ms=500)])
        if isinstance(reply.error, NotFound):  # a deploy has removed the function, or a job no longer exists
            raise _Exit(_FAILURE)
        if reply.error is not None:
            raise Violation(f"a step of {self.work.name} was rejected: {reply.error}")
        if reply.value is None:
            raise _Exit([self._suspension(0)])
        changed, moved = reply.value
        self.moved |= moved
        for step in changed:
            self.steps[step.number], self.order = step, step.order


def _do_nothing(state):
    pass


def _read_steps_after(state, action, holder, after):
    action(state)
    update = history.read(state, holder.uid, holder.fence, after)
    if update is None:
        return None
    return update.steps, {step.number for step in update.steps if call_with_old_code(state, step.uid, step.number)}


def _unless_gone(state, job, action):
    """Fail a workflow whose retry meets a child that has left the state, which the real leader would fetch."""
    if job.uid and job.uid not in state.calls:
        raise NotFound(f"job {job} has left the state")
    action(state)


def _await_job(state, find_archived, holder, spec, source):
    rows = find_archived(source.uid)
    if rows is not None:
        source = InputSource(source.uid, outcome=rows["calls"][0].outcome)
    workflows.await_job(state, holder, spec, source)


def with_templates(state, request, action, level=Level.NEW):
    """Store the templates that a request needs, which may have been deleted as unused, and then run an action."""
    functions = [request.function]
    if request.overrides is not None:
        functions.append(catalog.function_in(request.project, "plain"))  # for follow-ups
    for function in functions:
        if function in catalog.SCRIPTS and function not in state.index.current:
            templates.put_template(state, catalog.SCRIPTS[function], level)
    return action(state)
