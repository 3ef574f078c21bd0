"""Keeps a fork server for the current version of each app that this executor runs, so that no call waits for imports.

The executor remembers, also across restarts, which apps it has run or checked. It names these apps in its heartbeats.
The leader answers for each app with the current version and with assignments that have no tasks, and answers again
whenever that version changes (`tiflow.master.executors.warm_ups`). The executor prepares these assignments, keeps
their fork servers, and lets the processes of other versions exit.

Such a warm-up takes no slot, and reports nothing. If it fails, the first call meets the same error.
"""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

import structlog
from msgspec import json

from tiflow.daemon.eventloop import next_round
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout
from tiflow.exec.linux import capacity
from tiflow.exec.linux.procs import now
from tiflow.exec.prepare.pipeline import Preparer
from tiflow.exec.run.fork_servers import app_of
from tiflow.exec.run.worker_pool import WorkerPool
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.security.files import write_file
from tiflow.spec import names
from tiflow.spec.deployed.apps import APP_NAME_CHARS_MAX, FUNCTION_NAME_CHARS_MAX, READY_APPS_MAX, READY_FUNCTIONS_MAX
from tiflow.spec.failures import cut
from tiflow.spec.model import Python

CHECK_S = 0.05  #: how often a warm-up looks whether it can begin, and whether its imports have ended
TURN_S_MAX = 30.0  #: an import that takes longer no longer holds back the next warm-up
_DEPLOYED_CHARS_MAX = APP_NAME_CHARS_MAX + 1 + FUNCTION_NAME_CHARS_MAX

log = structlog.get_logger()


class ReadyApps:
    def __init__(self, context: ExecutorContext, preparer: Preparer, workers: WorkerPool) -> None:
        self._context = context
        self._preparer = preparer
        self._workers = workers
        self._path = Path(layout.ready_apps_path(context.data_dir))
        #: By app, the functions that were the first to use a fork server. Both are ordered by their last use.
        self._functions = _read(self._path)
        self._unreported: set[str] = set()  #: the apps for the next heartbeat
        self._versions: dict[str, str] = {}  #: by app, the current version as the leader has last named it
        self._warm_ups: dict[str, tuple[asyncio.Task[None], list[Assignment]]] = {}  #: by app
        #: Apps are imported one at a time, because the memory that an import needs is known only afterwards.
        self._importing = asyncio.Lock()
        self._saving = asyncio.Lock()
        workers.on_use = self._note_use
        workers.servers.on_lost = self._unreported.add

    # ---- telling the leader

    def _note_use(self, assignment: Assignment, *, is_first_fork: bool) -> None:
        app, work = app_of(assignment), assignment.spec.work
        assert isinstance(work, Python)
        known = self._functions.pop(app, None)
        functions = known or []
        if is_first_fork and 0 < len(work.deployed) <= _DEPLOYED_CHARS_MAX:
            function = names.key_of(assignment.project, work.deployed)
            functions = [*(one for one in functions if one != function), function][-READY_FUNCTIONS_MAX:]
            self._unreported.add(app)
        self._functions[app] = functions
        if functions == known:
            return
        self._unreported.add(app)
        if len(self._functions) > READY_APPS_MAX:
            self._forget(next(iter(self._functions)))
        self._context.tasks.spawn(self._save())

    def _forget(self, app: str) -> None:
        del self._functions[app]
        self._versions.pop(app, None)
        self._cancel(app)
        self._workers.servers.keep_only(app, ())

    async def _save(self) -> None:
        async with self._saving:
            with suppress(OSError):  # a full disk; after a restart, the first call imports the app
                await asyncio.to_thread(write_file, self._path, json.encode(self._functions))

    def report_all(self) -> None:
        """List all recently used apps in the next heartbeat, so that the leader sends their current versions."""
        self._unreported.update(self._functions)

    def take_report(self) -> list[pb.AppInUse]:
        """Return the apps to name in the next heartbeat, so that the leader sends their current versions."""
        if not self._unreported:
            return []
        apps = [app for app in reversed(self._functions) if app in self._unreported]
        self._unreported.clear()
        return [pb.AppInUse(app=app, functions=self._functions[app]) for app in apps]

    # ---- following the leader

    def follow(self, app: str, version: str, assignments: Sequence[Assignment]) -> None:
        """Prepare fork servers for the version of an app that the leader has announced as current."""
        if app not in self._functions:
            return
        if self._versions.get(app) != version:  # only once, because workflows may go on using an old version
            self._workers.supersede(app, version, includes_checks=app in self._versions)
            self._versions[app] = version
        self._cancel(app)
        in_use = list(assignments)
        self._warm_ups[app] = self._context.tasks.spawn(self._warm(app, in_use)), in_use

    def preparing(self) -> list[Assignment]:
        """Return the assignments whose files a fork server is about to use."""
        return [one for task, assignments in self._warm_ups.values() if not task.done() for one in assignments]

    def cancel_with_secrets(self, secrets: Collection[str]) -> None:
        """Stop preloading the apps that use these changed secrets, and ask the leader to send those apps again."""
        for assignment in self.preparing():
            if any(name in secrets for name in assignment.spec.secrets.values()):
                self._cancel(app_of(assignment))
                self._unreported.add(app_of(assignment))

    def cancel_all(self) -> None:
        """Stop preloading apps because all processes are being killed, and ask the leader to send the apps again."""
        for app in list(self._warm_ups):
            self._cancel(app)
        self.report_all()

    def _cancel(self, app: str) -> None:
        if app in self._warm_ups:
            task, assignments = self._warm_ups.pop(app)
            task.cancel()
            assignments.clear()

    async def _warm(self, app: str, assignments: list[Assignment]) -> None:
        """Prepare assignments and start their fork servers. The list is then emptied, because it holds secrets."""
        servers, prepared = self._workers.servers, []
        for assignment in filter(servers.can_fork, list(assignments)):
            ready, error = await self._preparer.run_steps(assignment)
            if error is None:
                prepared.append(ready)
                assignments.append(ready)
            else:
                log.info("warm_up_failed", function=assignment.job_id, reason=cut(str(error)))
        for assignment in servers.keep_only(app, prepared):
            async with self._importing:
                await self._import(assignment)
        assignments.clear()

    async def _import(self, assignment: Assignment) -> None:
        lease = self._context.agent.executor_lease
        while lease.is_killing or now() >= lease.until:  # the leader's answer may precede its grant
            await next_round(CHECK_S)
        if self._context.agent.intake.is_closed or capacity.is_memory_short():
            return
        try:
            server = self._workers.servers.keep(assignment)
        except OSError as error:
            log.info("warm_up_failed", function=assignment.job_id, reason=cut(str(error)))
            return
        until_s = now() + TURN_S_MAX
        while server is not None and server.is_loading and not server.has_exited and now() < until_s:
            await next_round(CHECK_S)


def _read(path: Path) -> dict[str, list[str]]:
    try:
        return json.decode(path.read_bytes(), type=dict[str, list[str]])
    except (OSError, ValueError):
        return {}
