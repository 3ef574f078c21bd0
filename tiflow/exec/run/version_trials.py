"""Finds out whether this machine or a call is to blame when the call's code does not load.

A deployed version has been loaded once, by the check of its deploy. So when a call fails before its function has
begun, the agent lets the call wait, and a *trial* loads the version in a process of its own, without the call's
options and arguments. If the trial succeeds, the call starts again, and soon fails by its own fault. If the trial
fails too, the call is given back, and the leader sends no calls of that version until a later trial succeeds.

A trial takes no slot and has no lease. Its output goes to the executor's log of workers. See decisions/apps.md.
"""

import asyncio
import itertools
import os
import socket
from contextlib import suppress
from typing import TypeAlias

import structlog

from tiflow.daemon.eventloop import next_round
from tiflow.errors import InvalidArgument, OutcomeUnknown, TiflowError, Unavailable
from tiflow.exec.agent import loading
from tiflow.exec.agent.actions import Action, Assignment, Perform, Run
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.procs import now
from tiflow.exec.prepare import decode
from tiflow.exec.prepare.pipeline import Preparer
from tiflow.exec.run.driver import batch_variables, interpreter_variables
from tiflow.exec.run.worker_pool import WorkerPool
from tiflow.exec.run.workers.process import WorkerProcess
from tiflow.exec.supervisor.protocol import ChildEnded, StartFailed, StartWorker
from tiflow.exec.worker.protocol.memory import DamagedMemory
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.executors import TARGETS_MAX, GetTrial
from tiflow.spec.failures import cut

PAUSE_S_MIN, PAUSE_S_MAX = 2.0, 60.0  #: between the trials of a version; the pause doubles each time
CHECK_S = 0.05  #: how often a trial looks at its process

Release: TypeAlias = tuple[str, str]  #: an app with its project, and a version

log = structlog.get_logger()


class _TrialProcess(WorkerProcess):
    """A worker process that belongs to no job."""

    death = ""  #: how the process has ended; "" while it lives

    async def wait(self, for_s: float, *, until_exit: bool = False) -> None:
        """Wait until the process has finished its batch, or has exited."""
        until_s = now() + for_s
        while not self.death and (until_exit or not self.batches.are_done) and now() < until_s:
            await next_round(CHECK_S)

    def failure(self, limit_s: float) -> str:
        """Return why the process has not loaded its code; "" if it has."""
        if self.death:
            self.note_exit()
        if not self.memory.look_for_ends():
            return self.death or f"its imports have not ended in a trial of {limit_s:g} s"
        try:
            (end,) = self.memory.take_ends(1, is_durable=True)
        except DamagedMemory as error:
            return f"its imports have overwritten the worker's memory: {error}"
        self.output.write("stderr", end.trace.encode())
        return end.error if end.is_unloaded else ""


class VersionTrials:
    def __init__(self, context: ExecutorContext, preparer: Preparer, workers: WorkerPool, perform: Perform) -> None:
        self.is_unreported = False  #: whether the leader must learn of `_errors` before it receives any report
        self.in_use: dict[Release, Assignment] = {}  #: the trials whose files must stay
        self._processes: dict[str, _TrialProcess] = {}  #: by token
        self._context = context
        self._preparer = preparer
        self._workers = workers
        self._perform = perform
        self._errors: dict[Release, str] = {}  #: of the versions whose newest trial has failed
        #: For each version that is being tried, the leases that wait for its next trial: their targets, by fence.
        self._waiting: dict[Release, dict[int, str]] = {}
        self._numbers = itertools.count(1)

    def begin(self, assignment: Assignment) -> list[Action]:
        """Queue a trial for a lease whose code has not loaded, or release it if its version is known to fail."""
        code = assignment.deployed_code
        assert code is not None
        release = code.app, code.version
        if release in self._errors:
            return self._context.agent.version_tried(assignment.fence, now(), has_loaded=False)
        if release not in self._waiting:
            self._waiting[release] = {}
            self._context.tasks.spawn(self._try_for_leases(release))
        self._waiting[release][assignment.fence] = code.target
        return []

    def take_report(self) -> pb.LoadFailures:
        """Return the versions that this machine cannot load, with their errors, for the next heartbeat."""
        self.is_unreported = False
        report = pb.LoadFailures()
        for (app, version), error in self._errors.items():
            report.versions.add(app=app, version=version, error=error)
        return report

    async def _try_for_leases(self, release: Release) -> None:
        """Run trials of a version until no lease waits for one.

        A lease that arrives during a trial waits for the next trial, because it may need another function."""
        while leases := self._waiting[release]:
            self._waiting[release] = {}
            targets = tuple(set(leases.values()))[:TARGETS_MAX]
            # The waiting calls keep their slots, so after a hang they do not wait for the whole limit again.
            held = filter(None, map(self._context.agent.leases.by_fence.get, leases))
            limit_s = loading.SLOW_S if any(lease.has_hung for lease in held) else loading.LOAD_S_MAX
            error = await self._try(release, targets, max(leases), limit_s)
            self._note(release, error)
            for fence in leases:
                self._settle(fence, has_loaded=not error)
            if error:
                await self._try_until_loaded(release, targets)
        del self._waiting[release]

    async def _try_until_loaded(self, release: Release, targets: tuple[str, ...]) -> None:
        while self._waiting[release]:
            fence, _ = self._waiting[release].popitem()
            self._settle(fence, has_loaded=False)
        pause_s = PAUSE_S_MIN
        while release in self._errors:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            self._note(release, await self._try(release, targets, 0, loading.LOAD_S_MAX))

    def _note(self, release: Release, error: str) -> None:
        if error == self._errors.get(release, ""):
            return
        app, version = release
        if error:
            log.error("version_not_loaded", app=app, version=version, reason=error)
            self._errors[release] = error
            self._workers.end_version(release)
        else:
            log.info("version_accepted_again", app=app, version=version)
            del self._errors[release]
        self.is_unreported = True
        self._perform(())

    def _settle(self, fence: int, *, has_loaded: bool) -> None:
        agent = self._context.agent
        self._perform(agent.version_tried(fence, now(), has_loaded=has_loaded))
        lease = agent.leases.by_fence.get(fence)
        if lease is not None and not lease.assignment.is_ready:
            self._preparer.begin(lease.assignment)

    # ---- one trial

    async def _try(self, release: Release, targets: tuple[str, ...], fence: int, limit_s: float) -> str:
        """Run a trial of the functions `targets`, and return its error; "" if they load or the leader declines it."""
        request = GetTrial(self._context.uid, *release, targets, fence)
        while True:
            try:
                return cut(await self._prepare_and_load(request, limit_s))
            except (Unavailable, OutcomeUnknown):  # an outage says nothing about this machine
                await asyncio.sleep(PAUSE_S_MIN)
            except TiflowError as error:
                log.warning("version_not_tried", app=request.app, version=request.version, reason=str(error))
                return ""
            except OSError as error:
                return cut(str(error))
            finally:
                self.in_use.pop(release, None)

    async def _prepare_and_load(self, request: GetTrial, limit_s: float) -> str:
        encoded = await self._context.masters.call(request)
        if encoded is None:
            return ""
        try:
            assignment = decode.assignment(pb.Assignment.FromString(encoded), self._context.config.secrets.files)
        except InvalidArgument as refusal:
            return str(refusal)
        self.in_use[request.app, request.version] = assignment
        assignment, error = await self._preparer.run_steps(assignment)
        if error is not None:
            return str(error) or type(error).__name__
        await self._context.supervisor.wait_for_lease()
        process = self._start(assignment)
        try:
            await process.wait(limit_s)
            if process.death and now() >= self._context.agent.executor_lease.until:
                raise Unavailable("the executor's lease has ended")
            failure = process.failure(limit_s)
            with suppress(OSError):  # it has died
                process.sock.shutdown(socket.SHUT_WR)
            await process.wait(process.grace_s, until_exit=True)
            return failure
        finally:
            del self._processes[process.token]
            self._context.supervisor.release_child(process.token)
            process.close(may_run=True)

    def _start(self, assignment: Assignment) -> _TrialProcess:
        context, workers = self._context, self._workers
        token = f"t{next(self._numbers)}"
        sandbox = context.sandboxes.take(token, assignment.user)
        process = self._processes[token] = _TrialProcess(
            context, token, lambda _: None, workers.step_calls, workers.start_ups, self._perform, sandbox
        )
        process.batches.is_trial = True
        order = StartWorker(token, sandbox.spec, assignment.container, assignment.spec.ulimits)
        run = Run(0, 1, assignment, assignment.start, assignment.stop, assignment.items)
        context.supervisor.start_worker(order, process.child_fds, interpreter_variables(context, run, sandbox))
        for fd in process.child_fds:
            os.close(fd)
        process.start(run, batch_variables(context, run, assignment.spec.env))
        return process

    def child_ended(self, end: ChildEnded) -> None:
        process = self._processes.get(end.token)
        if process is None:
            return
        cause = end.error if isinstance(end, StartFailed) else end.describe()
        process.death = f"its worker has ended during the imports ({cause})"

    def note_all_killed(self) -> None:
        for process in self._processes.values():
            process.death = "its worker was killed"
