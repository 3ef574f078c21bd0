"""Deploys, and the retries and upgrades that move runs to new versions.

The last digit of a version says how many effects of each program it leaves unchanged. It passes other arguments to
the later ones. So whether a run fits a version depends on how far the run has come, and a wrong switch makes the
next replay differ.
"""

from msgspec.structs import replace

from tests.sim.durable import programs
from tests.sim.durable.world import World
from tiflow.errors import Rejected
from tiflow.master.api import repairs as service
from tiflow.python.signatures import parameters_of
from tiflow.sched.apply import repairs
from tiflow.sched.state import commands as c
from tiflow.sched.state.model import Job
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import AppFunction, AppVersion
from tiflow.spec.model import MASTER_GROUP, GroupSpec, JobSpec, Python

WORK = Python(f"{programs.__name__}:interpret", durable=True, deployed="app/interpret")


class Upgrades:
    """Does what `RepairService` does, with any number of events between the stages."""

    def __init__(self, world: World) -> None:
        self._world, self._rng = world, world.rng
        self._pending: dict[int, tuple[repairs.Plan, list[str], c.RetryTasks | c.UpgradeJob]] = {}
        self._deploy()
        world.deployed = WORK.deployed

    def act(self) -> None:
        world = self._world
        if self._rng.random() < 0.01:
            self._deploy()
        job = world.state.job_of(self._rng.choice(world.roots))
        if job is None:
            return
        try:
            if job.uid in self._pending:
                self._finish(job)
            elif job.spec.groups[0].work.program.id != world.state.apps["app"].current.version.id:
                self._begin(job)
        except Rejected as error:
            world.trace("refused", error)
            world.model.counts["misfits"] += "is not compatible" in str(error)

    def _deploy(self) -> None:
        state = self._world.state
        job = JobSpec("", (GroupSpec(MASTER_GROUP, WORK, items=items_encode([{}])),), open=True)
        function = AppFunction(WORK.function, job, parameters_of(programs.interpret.function))
        id = f"{state.revision:011}{self._rng.choice('123999')}"
        version = AppVersion(id, GroupSpec("code", Python("", (".",))), {"interpret": function})
        known = state.apps.get("app")
        self._world.apply(c.DeployApp("app", version, id, known.current.revision if known else 0))

    def _begin(self, job: Job) -> None:
        world, state = self._world, self._world.state
        token = f"repair {state.revision}"
        if job.ended_at_ms:
            if state.archived_jobs.uids or self._rng.random() < 0.8:
                return
            command = c.RetryTasks(job.id, token, job.uid)
            plan = repairs.plan_retry(state, job, command)
        else:
            command = c.UpgradeJob(job.id, token, job.uid)
            plan = repairs.plan_upgrade(state, job)
        specs = [service.check_spec(state, move) for move in plan]
        self._pending[job.uid] = (
            plan,
            [spec.id for spec in specs],
            replace(command, checked=repairs.plan_digest(state, plan)),
        )
        for spec in specs:
            if spec.id not in state.jobs and spec.id not in state.archived_jobs.uids:
                world.apply(c.SubmitJob(spec, f"{token} {spec.id}", world.now_ms))

    def _finish(self, job: Job) -> None:
        world, state = self._world, self._world.state
        plan, ids, command = self._pending[job.uid]
        checks = [state.jobs.get(id) for id in ids]
        if any(check and not check.ended_at_ms for check in checks) or self._rng.random() < 0.7:
            return
        del self._pending[job.uid]
        if None in checks:  # it was archived, or there was no room for it
            return
        verdicts = [service.verdict_of(state, check) for check in checks]
        if isinstance(command, c.RetryTasks):
            service.judge_retry(state, plan, verdicts)
            world.model.counts["retries with a new version"] += not world.apply(command).error
            return
        for move, verdict in zip(plan, verdicts, strict=True):
            is_same_code = _version(move.spec)[-1] == _version(move.job.spec)[-1] == "9"
            if (
                is_same_code
                and state.job_of(move.job.uid) == move.job
                and command.checked == repairs.plan_digest(state, plan)
            ):
                world.model.require(not verdict.difference, "unchanged code does not fit", verdict)
        service.judge_upgrade(plan, verdicts)
        if world.apply(command).error:
            world.model.counts["moved on"] += 1
        elif state.jobs[job.id].retry_token == command.token:
            world.model.counts["upgrades"] += 1
            for child in state.jobs.values():
                if child.parent and child.parent[0] == job.uid and not (child.closed or child.cancel_order):
                    is_current = _version(child.spec) == _version(state.jobs[job.id].spec)
                    world.model.require(is_current, "a child keeps the old version", child.id)


def _version(spec: JobSpec) -> str:
    return spec.groups[0].work.program.id
