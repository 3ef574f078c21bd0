"""Runs the steps that prepare an assignment. Meanwhile, the slots run other tasks.

Most preparations depend only on the template. The next assignment of that template reuses the result and starts at
once, after a check that the files are still in place.
"""

import asyncio
from collections.abc import Callable, Iterable
from itertools import islice

import structlog
from msgspec.structs import replace

from tiflow.base.task_variables import INTERPRETER
from tiflow.errors import NoSpace, TiflowError
from tiflow.exec.agent.actions import Assignment, DecodedTemplate, Perform
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.procs import now
from tiflow.exec.prepare import project_groups
from tiflow.exec.prepare.blobs import ExecutorBlobs
from tiflow.exec.prepare.envs.cache import Environments
from tiflow.exec.prepare.gangs import Gangs
from tiflow.exec.prepare.images.cache import Images
from tiflow.exec.prepare.step import STEP_ERRORS, bugs_fail_tasks, current_activities
from tiflow.exec.prepare.task_files import TaskFiles
from tiflow.rpc.api.executors import RefuseLease
from tiflow.spec import placeholders
from tiflow.spec.deployed.apps import is_check
from tiflow.spec.failures import CannotRun, cut
from tiflow.spec.model import Command, Python

ACTIVITIES_MAX = 100  #: per heartbeat, as in `master.executors.session`

NO_LEADER_S = 1.0
NO_ROOM_S = 5.0  #: pause between attempts to prepare the tasks of a workflow

log = structlog.get_logger()


class Preparer:
    """Prepares assignments, and tells the agent when they are ready or cannot become ready.

    `in_use` returns the assignments whose files a task or a worker process may still use. See `Gangs` for
    `secure`."""

    def __init__(
        self,
        context: ExecutorContext,
        perform: Perform,
        in_use: Callable[[], list[Assignment]],
        secure: Callable[[int], bool],
    ) -> None:
        self._context = context
        self._perform = perform
        self.blobs = ExecutorBlobs(context)
        self._task_files = TaskFiles(context, in_use)
        self._environments = Environments(context, in_use)
        self._images = Images(context, in_use)
        project_groups.close_all(context.data_dir)
        self._gangs = Gangs(context, secure)
        self._running: dict[int, asyncio.Task[None]] = {}  #: by fence
        #: job uid and current activities; see `doing`
        self._activities: dict[asyncio.Task[None], tuple[int, list[str]]] = {}

    def activities(self) -> dict[int, str]:
        """Return what each running preparation is doing, such as "fetches 1 GiB", by the uid of its job."""
        found = {uid: activities[-1] for uid, activities in self._activities.values() if activities}
        return dict(islice(found.items(), ACTIVITIES_MAX))

    def reuse(self, assignments: Iterable[Assignment]) -> list[Assignment]:
        """Return the assignments, already prepared where an earlier preparation of their template still holds."""
        checked: set[DecodedTemplate] = set()
        reused = []
        for assignment in assignments:
            template = assignment.template
            if template is not None and template.prepared is not None and template not in checked:
                checked.add(template)
                if not self._is_intact(template.prepared):
                    template.prepared = None
            if template is not None and template.prepared is not None and not assignment.refusal:
                assignment = _prepared_like(assignment, template.prepared)
            reused.append(assignment)
        return reused

    def _is_intact(self, prepared: Assignment) -> bool:
        """Whether a prepared assignment still has its blobs, its environment and disk space. False if in doubt."""
        spec = prepared.spec
        try:
            if prepared.user is not None:  # an operator may have removed a directory, which was then created again
                project_groups.grant(prepared)
            return (
                (not spec.attachments or self.blobs.is_intact(prepared))
                and (spec.files is None or self._task_files.has_room(prepared))
                and (spec.packages is None or self._environments.is_intact(prepared))
            )
        except OSError:
            return False

    def begin(self, assignment: Assignment) -> None:
        if assignment.fence in self._running:
            return
        activities: list[str] = []
        task = self._context.tasks.spawn(self._prepare(assignment, activities))
        self._running[assignment.fence] = task
        self._activities[task] = assignment.job_uid, activities
        task.add_done_callback(self._activities.pop)

    def cancel(self, fence: int) -> None:
        """Stop preparing a lease that has ended."""
        self._gangs.release(fence)
        if fence in self._running:
            self._running.pop(fence).cancel()

    async def _prepare(self, assignment: Assignment, activities: list[str]) -> None:
        current_activities.set(activities)
        while True:
            prepared, error = await self.run_steps(assignment)
            is_released = False
            if error is None or not (isinstance(error, NoSpace) or is_check(assignment.spec)):
                break
            is_released = await self._is_better_elsewhere(assignment, error)
            if is_released or not assignment.spec.is_workflow_or_step:
                break
            await asyncio.sleep(NO_ROOM_S)  # a failure would become the step's permanent outcome
        if self._running.get(assignment.fence) is not asyncio.current_task():
            return
        del self._running[assignment.fence]
        agent = self._context.agent
        if error is None:
            if assignment.template is not None and _is_reusable(prepared):
                assignment.template.prepared = replace(prepared, template=None, items=(), secrets={})
            self._perform(agent.prepared(replace(prepared, is_ready=True), now()))
            return
        text = "" if is_released else cut(str(error) or type(error).__name__)
        agent.not_prepared(assignment.fence, text, final=isinstance(error, CannotRun))
        self._perform(())

    def _with_expanded_env(self, assignment: Assignment) -> Assignment:
        """Expand the variables in `env` of a function. Commands do that for each task, together with their item."""
        spec = assignment.spec
        if not isinstance(spec.work, Python) or not spec.env:
            return assignment
        variables = assignment.base_env(self._context.settings.env)
        variables = variables | self._context.cluster.variables | assignment.variables
        try:
            env = {name: placeholders.expand(name, value, variables) for name, value in spec.env.items()}
        except ValueError as error:
            raise CannotRun(str(error)) from None
        return replace(assignment, spec=replace(spec, env=env))

    async def run_steps(self, assignment: Assignment) -> tuple[Assignment, Exception | None]:
        """Prepare an assignment without telling the agent. Return it, and the error if the preparation failed."""
        if assignment.refusal:
            return assignment, OSError(assignment.refusal)
        try:
            with bugs_fail_tasks(assignment.job_id):
                assignment = await self.blobs.prepare(assignment)
                assignment = await self._task_files.prepare(assignment)
                assignment = await self._environments.prepare(assignment)
                project_groups.grant(assignment)
                assignment = await self._images.prepare(assignment)
                assignment = self._with_expanded_env(assignment)
                assignment = await self._gangs.prepare(assignment)
        except STEP_ERRORS as error:
            return assignment, error
        return assignment, None

    async def _is_better_elsewhere(self, assignment: Assignment, error: Exception) -> bool:
        """After a failed preparation, ask the leader whether another executor could run the assignment instead.

        This is for tasks that lack disk space here, and for jobs that check a deploy. If the request fails, return
        True after a pause, so that the tasks go back to the leader instead of failing."""
        event = "no_room_for_tasks" if isinstance(error, NoSpace) else "check_not_prepared"
        log.warning(event, throttle=event, job=assignment.job_id, reason=str(error))
        try:
            return await self._context.masters.call(RefuseLease(assignment.fence, cut(str(error))))
        except TiflowError:
            await asyncio.sleep(NO_LEADER_S)
            return True  # the tasks may come back, and then the next leader decides


def _prepared_like(assignment: Assignment, prepared: Assignment) -> Assignment:
    return replace(
        assignment,
        is_ready=True,
        spec=prepared.spec,
        blob_dir=prepared.blob_dir,
        packs=prepared.packs,
        reserve_bytes=prepared.reserve_bytes,
        variables=prepared.variables,
    )


def _is_reusable(prepared: Assignment) -> bool:
    """Whether the preparation of a template is the same for all its assignments."""
    spec = prepared.spec
    if spec.gang or (isinstance(spec.work, Command) and spec.has_pages):
        return False
    if prepared.variables.get(INTERPRETER):  # `Environments.is_intact` decides when to look again
        return True
    # each job looks up again what the name of an image or of a prebuilt environment refers to
    return not (spec.image or (spec.packages is not None and spec.packages.prebuilt))
