"""Moves the workflows of withdrawn versions to the version that a rollback has restored, as `UpgradeJob` does.

A run that is busy, or whose check has not ended, travels in the cursor and is tried again by the next request. So it
holds up no other run, and any leader can continue.
"""

import asyncio
import re
from typing import NamedTuple

from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, NotLeader, Rejected, Unavailable
from tiflow.master.admission.apps import find_app
from tiflow.master.api.repairs import RepairService
from tiflow.master.context import Context
from tiflow.rpc.api.apps import MoveRuns
from tiflow.rpc.api.repairs import UpgradeJob
from tiflow.sched.actions.app_versions import deploys_of, withdrawn_versions
from tiflow.sched.actions.repairs.workflow_retries import NotWaiting
from tiflow.sched.state.calls import Call
from tiflow.security.principal import Caller
from tiflow.spec import names
from tiflow.spec.model import Millis
from tiflow.views.apps import MovedRuns
from tiflow.views.bulk import ChangedJob, RefusedJob

CHECKED_MAX = 50  #: runs that are checked at a time, because checks take slots ahead of all other work
BUSY_MAX = 150  #: running workflows for which a rollback waits
PENDING_MAX = CHECKED_MAX + BUSY_MAX  #: their uids must fit into a cursor
PAUSE_S = 0.2  #: before a request answers that runs are pending, because the caller repeats it at once


class _Cursor(NamedTuple):
    after_uid: int = 0  #: the newest workflow that has been taken up
    progress_at_ms: Millis = 0  #: when a run was last taken up or dealt with
    checking: int = 0  #: how many of `pending` wait for a check
    pending: tuple[int, ...] = ()  #: the uids of the runs to try again

    @classmethod
    def parse(cls, text: str) -> "_Cursor":
        if not text:
            return cls()
        if not re.fullmatch(r"[0-9]{1,16}(\.[0-9]{1,16}){2,}", text) or text.count(".") > 2 + PENDING_MAX:
            raise InvalidArgument(f"cursor = {text[:80]!r}: is not valid; pass the cursor of the previous answer")
        after_uid, progress_at_ms, checking, *pending = map(int, text.split("."))
        return cls(after_uid, progress_at_ms, checking, tuple(pending))

    def __str__(self) -> str:
        return ".".join(map(str, (self.after_uid, self.progress_at_ms, self.checking, *self.pending)))


class RollbackService:
    def __init__(self, context: Context, repairs: RepairService) -> None:
        self._context = context
        self._repairs = repairs

    async def move_runs(self, request: MoveRuns, caller: Caller) -> MovedRuns:
        context, cursor = self._context, _Cursor.parse(request.cursor)
        await context.job_index.catch_up()
        await context.audit.let_catch_up()
        return await _Slice(context, self._repairs, request, caller, cursor).move()


class _Slice:
    """Moves as many workflows to the restored version of an app as one `MoveRuns` request can."""

    def __init__(
        self, context: Context, repairs: RepairService, request: MoveRuns, caller: Caller, cursor: _Cursor
    ) -> None:
        self._context, self._repairs = context, repairs
        self._request, self._caller, self._cursor = request, caller, cursor
        self._now_ms = context.proposer.wall_ms()
        #: Once nothing has happened for too long, the remaining runs are only listed.
        self._is_late = bool(request.cursor) and self._now_ms - cursor.progress_at_ms > request.timeout_ms
        self._again = f"`tiflow app rollback {names.shown(request.name)} {request.version}`"
        self._moved: list[ChangedJob] = []
        self._not_moved: list[RefusedJob] = []
        self._checking: list[int] = []
        self._busy: list[int] = []

    async def move(self) -> MovedRuns:
        cursor, index = self._cursor, self._context.job_index
        withdrawn = await self._withdrawn_versions()
        room = max(0, min(CHECKED_MAX - cursor.checking, PENDING_MAX - len(cursor.pending)))
        found = index.workflows_after(self._request.name, withdrawn, cursor.after_uid, room + 1)
        new, has_more = found[:room], len(found) > room
        runs = filter(None, (self._run_of(uid, withdrawn) for uid in new))
        await asyncio.gather(*map(self._try, dict.fromkeys((*cursor.pending, *runs))))

        pending = (*self._checking, *self._busy)
        progress_at_ms = cursor.progress_at_ms
        if not self._is_late and (new or len(pending) < len(cursor.pending)):
            progress_at_ms = self._now_ms
        next_cursor = ""
        if pending or has_more:
            after_uid = max(new, default=cursor.after_uid)
            next_cursor = str(_Cursor(after_uid, progress_at_ms, len(self._checking), pending))
        workflows = index.started_workflows(self._request.name)
        older = workflows.total() - workflows[self._request.version]
        if pending:
            await asyncio.sleep(PAUSE_S)
        return MovedRuns(tuple(self._moved), tuple(self._not_moved), older, next_cursor)

    async def _withdrawn_versions(self) -> set[str]:
        state = await self._context.read()
        app = find_app(state, self._request.name)
        if app.versions[0] != self._request.version:
            raise FailedPrecondition(
                f"app {app.name} has version {app.versions[0]} by now, so no more runs are moved to "
                f"{self._request.version[:80]}; `tiflow job upgrade` moves runs to the current version"
            )
        return withdrawn_versions(deploys_of(state, app), app.versions[0])

    def _is_of_app(self, job: Call) -> bool:
        return job.request.function.startswith(f"{self._request.name}/")

    def _run_of(self, uid: int, withdrawn: set[str]) -> int:
        """Return the uid of the outermost workflow to upgrade so that this workflow moves, or 0 if the rollback
        visits that ancestor anyway. An interrupted upgrade may have moved a parent without its children."""
        calls = self._context.state.calls
        run = calls[uid]
        while run.owner in calls and self._is_of_app(calls[run.owner]):
            run = calls[run.owner]
        if run.uid != uid and run.version in withdrawn:
            return 0
        return run.uid

    async def _try(self, uid: int) -> None:
        context = self._context
        run = context.state.calls.get(uid)
        if run is None and (archived := await context.archived("", uid)):
            run = archived.calls.get(uid)
        if run is None or not run.request.id or not self._is_of_app(run):  # the cursor comes from outside
            return
        try:
            await self._upgrade(run)
        except NotLeader:
            raise
        except (NotWaiting, NotFound, Unavailable) as error:  # NotFound: another request has used the same check
            if self._is_late or len(self._busy) >= BUSY_MAX:
                self._refuse(run, FailedPrecondition(f"{error}; {self._again} tries again"))
            else:
                self._busy.append(uid)
        except Rejected as error:
            self._refuse(run, FailedPrecondition(f"{error}; {_remedy(run)}"))

    async def _upgrade(self, run: Call) -> None:
        """Try to move a workflow to the restored version, and note the result. Raises like `UpgradeJob`."""
        job_id = run.request.id
        if run.outcome is not None and run.version == self._request.version:  # another request has moved it
            return
        if run.outcome is not None:
            raise FailedPrecondition(f"job {job_id} has ended on version {run.version} before it could be moved")
        if run.request.function not in self._context.state.index.current:  # so a retry would not help either
            problem = f"version {self._request.version} has no workflow {names.bare(run.request.function)}"
            self._refuse(run, FailedPrecondition(f"{problem}; let it finish, or cancel it"))
            return
        request = UpgradeJob(job_id, uid=run.uid, returns_check=True)
        obstacle = self._obstacle_to_checks()
        if obstacle and self._repairs.upgrade_needs_check(run):
            self._refuse(run, FailedPrecondition(f"job {job_id} was not checked, because {obstacle} {self._again}"))
            return
        info = await self._repairs.upgrade_job(request, self._caller)
        if info.repair is None:
            self._checking.append(run.uid)
            return
        self._moved.append(ChangedJob(job_id, run.uid))
        self._audit(run, "OK")

    def _obstacle_to_checks(self) -> str:
        if not self._context.state.index.executors:
            return "no executor is running; start one, and run"
        if self._is_late:
            return "no executor has finished a check in time; see `tiflow status`, and continue with"
        return ""

    def _refuse(self, run: Call, error: Rejected) -> None:
        self._not_moved.append(RefusedJob(run.request.id, error.code, str(error)))
        self._audit(run, error.code)

    def _audit(self, run: Call, outcome: str) -> None:
        caller, request = self._caller, run.request
        self._context.audit.record(caller.principal, caller.peer, "UpgradeJob", outcome, request.id, request.project)


def _remedy(run: Call) -> str:
    retry = f"`tiflow job retry {names.shown(run.request.id)} --from STEP` repeats its steps with the restored code"
    if run.outcome is not None:
        return f"if its result is wrong, {retry}"
    return f"let it finish, or cancel it, after which {retry}"
