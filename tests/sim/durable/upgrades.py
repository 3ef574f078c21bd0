"""Deploys, and the retries and upgrades that move runs to new versions.

The last digit of a version says how many effects of each program it leaves unchanged. It passes other arguments to
the later ones. So whether a run fits a version depends on how far the run has come, and a wrong switch makes the
next replay differ.
"""

from tests.sim.durable import programs
from tests.sim.durable.world import World
from tiflow.errors import Rejected, Unavailable
from tiflow.master.admission import admission, apps, starting
from tiflow.master.workflows import repairs
from tiflow.python.signatures import parameters_of
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.actions.lookup import key_of
from tiflow.sched.actions.repairs import manual_retries, upgrading, workflow_retries
from tiflow.sched.actions.repairs.workflow_retries import WorkflowRetry
from tiflow.sched.state.calls import Call
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import AppFunction, AppVersion
from tiflow.spec.model import JobSpec, Python, TaskSpec

WORK = Python(f"{programs.__name__}:interpret", runs_as="workflow", deployed="app/interpret")


class Upgrades:
    """Does what `RepairService` does, with any number of events between the stages."""

    def __init__(self, world: World) -> None:
        self._world, self._rng = world, world.rng
        self._pending: dict[int, tuple[repairs.Plan, list[str]]] = {}
        self._deploy()
        world.deployed = WORK.deployed

    def act(self) -> None:
        world = self._world
        if self._rng.random() < 0.01:
            self._deploy()
        job = world.state.calls.get(self._rng.choice(world.roots))
        if job is None:
            return
        try:
            if job.uid in self._pending:
                self._finish(job)
            elif job.version != world.state.apps["app"].versions[0]:
                self._begin(job)
        except (Rejected, Unavailable) as error:
            world.trace("refused", error)
            world.model.counts["misfits"] += "is not compatible" in str(error)

    def _deploy(self) -> None:
        state = self._world.state
        job = JobSpec("", TaskSpec(WORK, items=items_encode([{}])), open=True)
        function = AppFunction(WORK.function, job, parameters_of(programs.interpret.function))
        id = f"{state.revision:011}{self._rng.choice('123999')}"
        version = AppVersion(id, TaskSpec(Python("", (".",))), {"interpret": function})
        known = state.apps.get("app")
        admitted = apps.admit_version("app", version, self._world.now_ms)
        self._world.apply(apps.deploy, admitted, id, known.deploy if known else 0, "")

    def _begin(self, job: Call) -> None:
        world, state = self._world, self._world.state
        if job.outcome is None:
            plan = repairs.plan_upgrade(state, job)
        elif world.archive or self._rng.random() < 0.8:
            return
        else:
            plan = repairs.plan_retry(state, job, WorkflowRetry())
        specs = [repairs.check_spec(state, change, key_of(state, change.move.job)) for change in plan]
        if specs:
            self._pending[job.uid] = plan, [spec.id for spec in specs]
        for spec in specs:
            if world.job(spec.id) is None and world.archive.find(spec.id) is None:
                world.apply(starting.start, admission.admit(spec, ""), Token(spec.id, state.revision, world.now_ms))

    def _finish(self, job: Call) -> None:
        world, state = self._world, self._world.state
        plan, ids = self._pending[job.uid]
        checks = [world.job(id) for id in ids]
        if any(check and check.outcome is None for check in checks) or self._rng.random() < 0.7:
            return
        del self._pending[job.uid]
        if None in checks:  # it was archived, or there was no room for it
            return
        verdicts = [repairs.verdict_of(state, check) for check in checks]
        if plan[0].preview is not None:
            repairs.judge_retry(state, plan, verdicts)
            how, token = WorkflowRetry(checked=plan[0].move.digest), f"repair {state.revision}"
            error = world.apply(manual_retries.retry, job.request.id, job.uid, token, how=how).error
            world.model.counts["retries with a new version"] += error is None
            return

        for change, verdict in zip(plan, verdicts, strict=True):
            move = change.move
            is_same_code = move.version[-1] == move.job.version[-1] == "9"
            is_unchanged = state.calls.get(move.job.uid) == move.job
            if (
                is_same_code
                and is_unchanged
                and move.digest == workflow_retries.digest_of(state, move.job, move.version)
            ):
                world.model.require(not verdict.difference, "unchanged code does not fit", verdict)
        repairs.judge_upgrade(plan, verdicts)
        for change in plan:
            moved = change.move.job
            if world.apply(upgrading.upgrade, moved.request.id, moved.uid, change.move.digest).error:
                world.model.counts["moved on"] += 1
                return
        world.model.counts["upgrades"] += 1
