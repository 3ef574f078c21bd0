"""Executes the agent's actions: starts and stops worker processes and commands, and handles their results."""

import asyncio
import os
import signal
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from typing import Any

import structlog

from tiflow.base import shared_store
from tiflow.errors import InvalidArgument
from tiflow.exec.agent.actions import Action, Assignment, Kill, KillAll, Run, Skip, Terminate
from tiflow.exec.agent.core import Agent
from tiflow.exec.agent.outbox import Used
from tiflow.exec.boxes.attempt_limits import Attempt
from tiflow.exec.boxes.guardian_client import GuardianClient
from tiflow.exec.boxes.pool import REMOVER, Box, Boxes, clear
from tiflow.exec.data import keeping, layout
from tiflow.exec.data.attempts import AttemptStore
from tiflow.exec.data.lineage import Histories
from tiflow.exec.data.recent_output import RecentOutput
from tiflow.exec.data.results import ResultTooLarge
from tiflow.exec.linux import capacity, procs, task_user
from tiflow.exec.linux.guardian_protocol import Message
from tiflow.exec.linux.verdicts import describe_end
from tiflow.exec.prepare.pipeline import Preparer, Step
from tiflow.exec.reports.journal import Journal
from tiflow.exec.run.commands import CannotStart, CommandSlot, StdoutResult, expand_command
from tiflow.exec.run.members import Members, MemberSlot
from tiflow.exec.run.python import WorkerProcess, Workers
from tiflow.exec.worker import member_protocol, task_paths
from tiflow.exec.worker.main import Damaged, Settings
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.failures import cut
from tiflow.spec.model import ERROR_CHARS_MAX, NOT_STARTED, Command, Framework, Result
from tiflow.spec.notifications import event_variables

COLLECT_S_MAX = 3.0  #: time to store the output files of a task that was stopped
STUCK_NAMED_MAX = 3  #: processes to show in `executor list`; the log has all

log = structlog.get_logger()


def now() -> float:
    """Return the time in seconds (CLOCK_BOOTTIME), the common clock of agent and guardian."""
    return procs.boot_ns() / 1e9


class Runner:
    """Performs the I/O for one agent. `on_change` is called when there may be new reports to send."""

    def __init__(
        self,
        agent: Agent,
        guardian: GuardianClient,
        journal: Journal,
        settings: Settings,
        members: Members,
        boxes: Boxes,
        steps: Sequence[Step] = (),
    ) -> None:
        self._preparer = Preparer(
            steps, lambda id: members.masters.call(api.RefusePlacement(id)), self._prepared, self._not_prepared
        )
        self._boxes = boxes
        self.agent = agent
        self.members = members
        self.settings = settings
        self.on_change: Callable[[], None] = lambda: None
        self.recent_output = RecentOutput()
        self.ended_attempts = AttemptStore(f"{settings.data_dir}/attempts.db")
        self._guardian = guardian
        self._journal = journal
        self._histories = Histories(settings.data_dir)
        self.cluster: dict[str, str] = {}  #: environment variables with which tasks find their cluster
        self._excess: dict[str, str] = {}  #: token → why the attempt was killed for exceeding a limit
        self._stuck: dict[str, str] = {}  #: token → killed processes that hang in the kernel
        self._oom_kills = capacity.oom_kills()
        self._workers = Workers(
            guardian, settings, self.recent_output, boxes, agent.slots, self._collect_results, self._release_child
        )
        self.step_calls = self._workers.step_calls
        self._without_workers = True  #: whether none was forked since the start, or since all were killed
        self._commands: dict[int, CommandSlot] = {}  #: by slot
        self._by_token: dict[str, int] = {}  #: token → slot, of commands that have not been reported as ended
        self._tokens = 0
        self._signaled: set[int] = set()  #: slots whose batches were signaled
        self._collecting: dict[int, asyncio.Timeout] = {}  #: by slot, while output files are being stored
        self._timer: asyncio.TimerHandle | None = None
        self._killed = asyncio.Event()
        self._killed.set()
        self._killing: asyncio.Task[None] | None = None
        self._ending: set[asyncio.Task[None]] = set()

    def attach(self, on_death: Callable[[], None]) -> None:
        self._guardian.attach(self._child_ended, on_death)

    def assign(self, assignments: Sequence[Assignment]) -> None:
        """Accept placements, and prepare those that are not ready."""
        new = [one for one in assignments if not (one.is_ready or self.agent.has(one.placement))]
        self.do(self.agent.assign(assignments, now()))
        for assignment in new:
            if self.agent.has(assignment.placement):
                self._preparer.begin(assignment)

    def assignments(self) -> list[Assignment]:
        """Return the assignments whose files a task or a worker process may use."""
        return self.agent.assignments() + self._workers.assignments()

    def preparing(self) -> dict[int, str]:
        """Return what the tasks of jobs wait for, by job uid."""
        return self._preparer.activities()

    def _prepared(self, assignment: Assignment) -> None:
        self.do(self.agent.prepared(assignment, now()))

    def _not_prepared(self, placement: int, error: str, final: bool) -> None:
        self.agent.not_prepared(placement, error, final=final)
        self.do(())

    def do(self, actions: Iterable[Action]) -> None:
        """Perform actions of the agent, in order."""
        self._guardian.renew(self.agent.lease_until)  # before any task starts
        if self._without_workers and now() < self.agent.lease_until:
            self._without_workers = False
            self._workers.refill()
        waiting = deque(actions)
        while waiting:
            match waiting.popleft():
                case Run() as run:
                    waiting += self._run(run)
                case Skip(slot, number):
                    if slot in self._workers.busy:
                        self._workers.busy[slot].skip(number)
                case Terminate(slot, reason):
                    self._terminate(slot, reason)
                case Kill(slot):
                    self._signal(slot, signal.SIGKILL)
                case KillAll():
                    self._killed.clear()
                    self._killing = asyncio.get_running_loop().create_task(self._kill_all())
        self._preparer.cancel_unless(self.agent.has)
        self._journal.keep(self.agent.outbox)  # before the reports are sent, and with one write for all actions
        if self.agent.ended:
            self.ended_attempts.add(self.cluster.get("TIFLOW_CLUSTER_ID", ""), self.agent.ended, now())
            self.agent.ended.clear()
        self._set_timer()
        self.on_change()

    @property
    def stuck(self) -> str:
        """Description of the killed processes that hang in the kernel; "": none."""
        named = list(self._stuck.values())[:STUCK_NAMED_MAX]
        more = len(self._stuck) - len(named)
        return ", ".join(named) + (f" and {more} more" if more else "")

    @property
    def busy(self) -> bool:
        """Whether any slot is busy, except with processes that hang in the kernel."""
        return self.agent.busy_slots > sum(attempt.token in self._stuck for attempt in self.attempts())

    @property
    def worker_starts(self) -> int:
        return self._workers.forked

    def attempts(self) -> list[Attempt]:
        """Return the running attempts."""
        commands = [Attempt(command.token, command.box) for command in self._commands.values()]
        return commands + [Attempt(worker.token, worker.box) for worker in self._workers.busy.values()]

    def kill_for_excess(self, token: str, reason: str) -> None:
        """Kill an attempt that exceeds a limit; the task fails with `reason`."""
        log.warning("attempt_killed", reason=reason)
        self._excess[token] = f"killed: {reason}"
        self._guardian.signal(token, signal.SIGKILL)

    def set_final_report(self, report: str) -> None:
        """Set the report that the guardian sends if this process dies."""
        self._guardian.set_final_report(report)

    def record_guardian_crash(self, error: str) -> None:
        """Write the outcomes of tasks to the journal after the guardian died, and all processes with it.

        Tasks that had not started are released. If a single task was running and `error` is not empty, that task
        fails. If there were several, any of them may be the cause; the leader retries them."""
        actions: list[Action] = []
        for slot in list(self._workers.busy):
            actions += self._read_results(slot, blocks=True)
        self.agent.drain(now())
        if error and self.agent.busy_slots == 1:
            self._fail_running(error)
        self._journal.keep(self.agent.outbox)

    def _fail_running(self, error: str) -> None:
        for slot, worker in self._workers.busy.items():
            if worker.run is not None and (position := worker.position()) is not None:
                self.agent.worker_died(slot, worker.run.number, position[0], error, now())
        for slot, command in self._commands.items():
            self.agent.command_ended(slot, command.run.number, -signal.SIGKILL, error, False, 0, now())

    def join_cluster(self, welcome: pb.Welcome) -> None:
        """Set aside the data of jobs that the cluster cannot know. Raises OSError, FailedPrecondition."""
        lineage = tuple((one.id, one.after) for one in welcome.histories)
        if uids := self._histories.join(welcome.cluster_id, lineage, welcome.replaces):
            self._forget_jobs(welcome.cluster_id, uids)
        if self.settings.results_url:
            layout.set_store_dir(self.settings.data_dir, welcome.store_dir)

    def kept_jobs(self) -> list[int]:
        """Return the uids of the jobs that have results or logs here."""
        return layout.job_uids(self.settings.data_dir)

    def remove_jobs(self, job_uids: Sequence[int], groups: Sequence[str] = ()) -> None:
        """Remove the results and logs of deleted jobs, or of some of their groups, in the background."""
        if not groups:
            self._forget_jobs(self.cluster.get("TIFLOW_CLUSTER_ID", ""), job_uids)
        asyncio.get_running_loop().run_in_executor(REMOVER, self._remove_jobs, job_uids, groups)

    def _forget_jobs(self, cluster_id: str, job_uids: Sequence[int]) -> None:
        self.end_jobs(job_uids)
        self.recent_output.forget(job_uids)
        self._run_in_background(self.ended_attempts.forget(cluster_id, job_uids))

    def end_jobs(self, job_uids: Sequence[int]) -> None:
        """End the worker processes of jobs that have ended."""
        self._workers.end_jobs(job_uids)

    async def end_workers(self) -> None:
        """Let the idle worker processes exit, and wait for them."""
        self._workers.end_idle()
        while self._workers.are_exiting:  # noqa: ASYNC110  once, at the end
            await asyncio.sleep(0.01)

    def _remove_jobs(self, job_uids: Sequence[int], groups: Sequence[str]) -> None:
        data_dir, url = self.settings.data_dir, self.settings.results_url.rstrip("/")
        for uid in job_uids:
            try:
                for directory in layout.store_dirs(data_dir, uid) if url else ():
                    for group in groups or ("",):
                        with task_user.file_access():
                            shared_store.remove(f"{shared_store.job_url(url, directory, uid)}/{group}".rstrip("/"))
            except Exception as error:  # noqa: BLE001  fsspec's backends raise their own
                log.warning("result_removal_failed", job_uid=uid, store=url, error=str(error))
                continue  # the mark stays, so that the removal is retried after the next `Kept` message
            layout.remove_job(data_dir, uid, groups)

    async def all_killed(self) -> None:
        """Wait until a KillAll in progress is complete."""
        await self._killed.wait()

    async def close(self) -> None:
        """Kill all children."""
        if self._timer is not None:
            self._timer.cancel()
        self._preparer.cancel_unless(lambda _: False)
        await self._guardian.kill_all()
        self._forget_children()
        await self.ended_attempts.close()

    # ---- starting and stopping

    def _run(self, run: Run) -> list[Action]:
        """Start a batch. Return further actions if it cannot be started."""
        self._signaled.discard(run.slot)
        self._collecting.pop(run.slot, None)
        if isinstance(run.assignment.spec.work, Command):
            try:
                self._run_command(run)
            except CannotStart as error:
                return self.agent.command_ended(run.slot, run.number, 127, str(error), True, 0, now())
        elif isinstance(run.assignment.spec.work, Framework):
            self._run_member(run)
        else:
            self._workers.start(run, self._variables(run))
        return []

    def _variables(self, run: Run) -> dict[str, str]:
        """Return the environment variables of a batch."""
        assignment, cause = run.assignment, run.assignment.spec.cause
        event = event_variables(cause, assignment.job_id, assignment.project) if cause else {}
        return self.cluster | assignment.variables | event | self._identity(run)

    @staticmethod
    def _identity(run: Run) -> dict[str, str]:
        """Return the variables that `env` of a job cannot replace: it may be the environment of another task."""
        assignment = run.assignment
        return {
            "TIFLOW_JOB_ID": assignment.job_id,
            "TIFLOW_JOB_UID": str(assignment.job_uid),
            "TIFLOW_GROUP": assignment.group,
            "TIFLOW_INDEX": str(run.start),
            "TIFLOW_ATTEMPT": str(assignment.attempt),
        }

    def _run_command(self, run: Run) -> None:
        argv, env, cwd = expand_command(run)
        settings = self.settings
        command = CommandSlot(self._token(run.slot, "c"), run, now(), self._boxes, settings.log_bytes_max)
        assert isinstance(run.assignment.spec.work, Command)
        if run.assignment.spec.work.result:
            command.stdout_result = StdoutResult(settings.result_bytes_max, layout.boxes_dir(settings.data_dir))
        self._start_command(command, argv, env, cwd)

    def _run_member(self, run: Run) -> None:
        settings = self.settings
        member = MemberSlot(self._token(run.slot, "m"), run, now(), self._boxes, settings.log_bytes_max)
        self._start_command(member, procs.tiflow_program("worker.member"), {}, "")
        self.members.begin(member, lambda signum: self._guardian.signal(member.token, signum))

    def _start_command(self, command: CommandSlot, argv: list[str], env: dict[str, str], cwd: str) -> None:
        run, assignment = command.run, command.run.assignment
        self._commands[run.slot] = command
        env = self.settings.env | self._variables(run) | command.box.variables | env
        env |= self._identity(run)
        if isinstance(assignment.spec.work, Command):
            env |= task_paths.completed(assignment.spec, command.work_dir, env, assignment.variables)
        if run.start in assignment.traceparents:
            env.setdefault("TRACEPARENT", assignment.traceparents[run.start])
        # an item may be a relative path
        cwd = os.path.join(assignment.spec.directory or command.start_dir, cwd) if cwd else ""
        if cwd and assignment.start_in_copy is not None and argv[0].startswith("./"):
            argv[0] = f"{command.start_dir}/{argv[0]}"
        # the exit code is the whole outcome, unless there is a result or an output to store
        only_exit_code = isinstance(assignment.spec.work, Command) and not (
            assignment.spec.work.result or assignment.spec.outputs
        )
        task = (assignment.placement, run.start) if only_exit_code else None
        self._guardian.start_command(
            command.token,
            command.box,
            argv,
            env,
            cwd or command.start_dir,
            "" if cwd else assignment.spec.directory,
            assignment.spec.limits,
            command.child_fds,
            task,
            assignment.secrets,
            grace_ms=assignment.spec.grace_ms if isinstance(assignment.spec.work, Command) else 0,
            timeout_ms=assignment.spec.timeout_ms,
            packs=command.packs(),
        )
        command.close_child_fds()

    def _token(self, slot: int, kind: str) -> str:
        self._tokens += 1
        token = f"{kind}{self._tokens}"
        self._by_token[token] = slot
        return token

    def _terminate(self, slot: int, reason: str) -> None:
        command = self._commands.get(slot)
        if isinstance(command, MemberSlot):
            self.members.stop(command, reason)
            return
        if slot in self._workers.busy:
            self._workers.busy[slot].stop()
        self._signal(slot, signal.SIGTERM)

    def _signal(self, slot: int, signum: int) -> None:
        self._signaled.add(slot)
        if (limit := self._collecting.pop(slot, None)) is not None:
            limit.reschedule(asyncio.get_running_loop().time() + COLLECT_S_MAX)
        child = self._commands.get(slot) or self._workers.busy.get(slot)
        if child is not None:
            self._guardian.signal(child.token, signum)

    async def _kill_all(self) -> None:
        await self._guardian.kill_all()
        self._forget_children()
        self._killed.set()
        self.do(self.agent.all_killed(now()))

    def _forget_children(self) -> None:
        runs = [worker.run for worker in self._workers.busy.values() if worker.run is not None]
        for run in runs + [command.run for command in self._commands.values()]:
            self._mark_shared(run)
        self._workers.forget()
        self._without_workers = True
        for command in self._commands.values():
            command.close(may_run=True)
            if isinstance(command, MemberSlot):
                self.members.forget(command)
        self._commands.clear()
        self._by_token.clear()

    # ---- events of processes

    def _release_child(self, token: str) -> None:
        """Release a child whose results were all read. The guardian must keep them until they are in the journal,
        which is written before the next iteration of the event loop."""
        asyncio.get_running_loop().call_soon(self._guardian.release_child, token)

    def _collect_results(self, slot: int) -> None:
        self.do(self._read_results(slot))

    def _read_results(self, slot: int, *, blocks: bool = False) -> list[Action]:
        """Pass the results in the shared memory of a worker process to the agent."""
        worker = self._workers.busy[slot]
        run = worker.run
        assert run is not None
        actions: list[Action] = []
        done = worker.done  # read before the ends: if it is set, these are complete
        results: list[Result] = []
        run_us = cpu_us = memory_bytes = 0
        try:
            ends = worker.ends(blocks=blocks)
        except Damaged as error:
            log.warning("worker_memory_damaged", job=run.assignment.job_id, error=str(error))
            self._signal(slot, signal.SIGKILL)  # `_worker_died` fails the running task
            return []
        for end in ends:
            if end.result is not None:
                results.append(end.result)
                run_us += end.run_us
                cpu_us += end.cpu_us
                memory_bytes = max(memory_bytes, end.memory_bytes)
                continue
            if results:
                actions += self.agent.succeeded(
                    slot, run.number, results, run_us, now(), cpu_us=cpu_us, memory_bytes=memory_bytes
                )
                results, run_us, cpu_us, memory_bytes = [], 0, 0, 0
            used = Used(cpu_us=end.cpu_us, memory_bytes=end.memory_bytes)
            if end.stopped:
                actions += self.agent.stopped(slot, run.number, end.run_us, now(), leaves=end.leaves, **used)
            else:
                actions += self.agent.failed(slot, run.number, end.error, end.final, end.run_us, now(), **used)
                self._log_failure(run, end.error)
        if results:
            actions += self.agent.succeeded(
                slot, run.number, results, run_us, now(), cpu_us=cpu_us, memory_bytes=memory_bytes
            )
        if done and not worker.is_keeping:
            self._workers.batch_ended(slot)
            actions += self.agent.batch_ended(slot, run.number, now())
        return actions

    def _child_ended(self, message: Message) -> None:
        """Handle a message of the guardian: a child has exited or could not be started, or there is a problem."""
        if message["op"] == "lapsed":
            if self.agent.busy_slots:  # the guardian noticed first that the lease has expired
                self.do(self.agent.expire())
            return
        if message["op"] == "stuck":
            self._child_is_stuck(message)
            return
        if processes := self._stuck.pop(message["token"], None):
            log.info("stuck_process_ended", process=processes)
        if reason := self._excess.pop(message["token"], None):
            message["excess"] = reason
        if message["token"].startswith("w"):
            self._worker_ended(message)
            return
        slot = self._by_token.pop(message["token"], None)
        if slot is None:
            return
        command = self._commands[slot]
        ended = self._member_ended if isinstance(command, MemberSlot) else self._command_ended
        self._run_in_background(ended(slot, command, message))

    def _child_is_stuck(self, message: Message) -> None:
        """Log that a killed child hangs in the kernel. Its slot stays busy."""
        token, processes = message["token"], ", ".join(message["processes"])
        slot = self._workers.slot_of(token) if token.startswith("w") else self._by_token.get(token)
        self._stuck[token] = processes
        remedy = "it waits in the kernel, often for a network file system, and exits when that is available again"
        log.error("process_stuck", process=processes, slot=slot, remedy=remedy)
        self.on_change()

    def _run_in_background(self, ending: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(ending)
        self._ending.add(task)
        task.add_done_callback(self._ending.discard)

    def _worker_ended(self, message: Message) -> None:
        slot = self._workers.slot_of(message["token"])
        actions = [] if slot is None else self._read_results(slot)  # tasks that it has completed count
        if slot in self._workers.busy and self._workers.busy[slot].is_keeping:
            self._run_in_background(self._worker_ended_later(self._workers.busy[slot], message))
            self.do(actions)
            return
        worker = self._workers.ended(message["token"])
        self.do(actions)
        if slot is not None and worker is not None and worker.run is not None:  # else its batch had ended
            self._run_in_background(self._worker_died(slot, worker, worker.run, message))

    async def _worker_ended_later(self, worker: WorkerProcess, message: Message) -> None:
        if worker.is_keeping:
            await worker.wait_until_kept()
        self._worker_ended(message)

    async def _worker_died(self, slot: int, worker: WorkerProcess, run: Run, message: Message) -> None:
        position = worker.position()
        running = position[0] if position is not None else None
        error = message.get("excess") or f"worker {self._describe_exit(message)}"
        if "excess" in message:
            await asyncio.to_thread(clear, worker.box.work_dir)  # its files are not kept
        level = "debug" if worker.stopping else "warning"
        getattr(log, level)("worker_died", slot=slot, error=error, job=run.assignment.job_id, task=running)
        # after a signal, the last line is the end of the traceback that faulthandler writes
        if "status" in message and os.WIFEXITED(message["status"]) and (line := worker.last_line(running)):
            error = f"{error}: {line}"
        if running is not None:
            try:
                if running == worker.next_index < run.stop:  # else it has ended; its kept files must not be replaced
                    await self._collect_files(run, running, worker.box, worker.note)
            except OSError as problem:
                worker.note(f"tiflow: {problem}")
            self._mark_shared(run)
        worker.close()
        memory_bytes = message.get("memory_bytes", 0)
        self.do(self.agent.worker_died(slot, run.number, running, error, now(), memory_bytes=memory_bytes))

    async def _command_ended(self, slot: int, command: CommandSlot, message: Message) -> None:
        ended = now()
        final = message.get("final", False) and command.has_room  # else another executor may have space
        error, exit_code = self._outcome(message)
        if "excess" in message:
            await asyncio.to_thread(clear, command.work_dir)  # its files are not kept
        if "excess" in message or "error" in message:
            command.note(f"tiflow: {error}")
        if "cut" in message:
            command.note(
                "tiflow: background processes of this command were killed, and their output may be incomplete;"
                " wait for them, end them, or change `grace`"
            )
        result = None
        try:
            command.read_remaining()
            if command.run.assignment.spec.outputs or command.has_left_files():
                await self._collect_files(command.run, command.run.start, command.box, command.note)
            if not error and self._commands.get(slot) is command:
                result = await command.keep(self.settings.keeper(command.box.path))
        except (ResultTooLarge, OSError) as problem:
            command.note(f"tiflow: {problem}")
            error, final = error or cut(str(problem)), final or isinstance(problem, ResultTooLarge)
        if self._commands.get(slot) is not command:
            return  # everything was killed meanwhile
        del self._commands[slot]
        command.close()
        if error:
            self._log_failure(command.run, error)
        run_us = int((ended - command.started) * 1e6)
        used = Used(cpu_us=message.get("cpu_us", 0), memory_bytes=message.get("memory_bytes", 0))
        self._release_child(message["token"])
        number, line = command.run.number, command.last_line.text() if exit_code else ""
        directory = command.run.assignment.spec.directory
        if line:
            line = command.box.explain(line, directory)
        elif error:
            error = cut(command.box.explain(error, directory))
        self.do(
            self.agent.command_ended(
                slot, number, exit_code, error, final, run_us, now(), result=result, last_line=line, **used
            )
        )

    def _mark_shared(self, run: Run) -> None:
        """A process that has died may have put a result into the shared store, which must be removed with its job."""
        with suppress(OSError):
            if self.settings.results_url:
                layout.mark_shared(self.settings.data_dir, run.assignment.job_uid)

    async def _collect_files(self, run: Run, index: int, box: Box, note: Callable[[str], None]) -> None:
        """Store the output files of a task whose process has exited. This is part of the task, so it ends soon after
        the task is stopped. Raises OSError."""
        task = run.assignment
        kept = layout.new_files(box.path, index, task.attempt)
        limit = asyncio.timeout(COLLECT_S_MAX if run.slot in self._signaled else None)
        try:
            async with limit:
                if limit.when() is None:
                    self._collecting[run.slot] = limit
                lines = await self._guardian.run_helper(
                    box, "collect", box.work_dir, task.spec.outputs, kept, task.start_in_copy
                )
        except (OSError, InvalidArgument) as error:
            if task.spec.outputs:  # else only a line of the log is missing
                reason = "that takes too long" if limit.expired() else error
                raise OSError(f"the executor cannot store the files of this task: {reason}") from None
            return
        finally:
            if self._collecting.get(run.slot) is limit:
                del self._collecting[run.slot]
        for line in lines:
            note(line)
        if task.spec.outputs:
            await asyncio.to_thread(keeping.keep_files, box.path, keeping.task_of(run, index))

    async def read_items(self, pattern: str, file: str) -> list[str]:
        """Read the items of a scheduled job. Raises InvalidArgument, OSError."""
        box, may_run = self._boxes.take("items"), True
        try:
            if box.has_own_tmp and (path := pattern or file).startswith("/tmp/"):  # else the run would be empty
                raise InvalidArgument(f"{path}: in this sandbox, each task has its own /tmp; use another directory")
            items = await self._guardian.run_helper(box, "read_items", pattern, file)
            may_run = False
            return items
        finally:
            self._boxes.release(box, may_run=may_run)

    async def _member_ended(self, slot: int, member: CommandSlot, message: Message) -> None:
        ended = now()
        assert isinstance(member, MemberSlot)
        await self.members.ended(member)
        if self._commands.get(slot) is not member:
            return  # everything was killed meanwhile
        del self._commands[slot]
        error, exit_code = self._outcome(message)
        last = member.end or member_protocol.End(error=error or "the process exited without reporting a result")
        try:
            keeping.keep_result(member.box.path, keeping.task_of(member.run, member.run.start), last.result)
        except OSError as problem:
            last = member_protocol.End(error=str(problem))
        error = member.run.assignment.mask().text(last.error)[:ERROR_CHARS_MAX] or (
            "stopped" if last.result is None else ""
        )
        if member.end is None:
            member.note(f"tiflow: {last.error}")
            self._mark_shared(member.run)
        member.close()
        line = member.last_line.text() if member.end is None and exit_code > 0 else ""
        error = error and cut(member.box.explain(error, ""))
        if error:
            self._log_failure(member.run, error)
        run_us = int((ended - member.started) * 1e6)
        used = Used(cpu_us=message.get("cpu_us", 0), memory_bytes=message.get("memory_bytes", 0))
        final = last.final or message.get("final", False)
        exit_code = exit_code if member.end is None else 0
        number = member.run.number
        self.do(
            self.agent.command_ended(
                slot, number, exit_code, error, final, run_us, ended, result=last.result, last_line=line, **used
            )
        )

    def _log_failure(self, run: Run, error: str) -> None:
        log.debug("task_failed", job=run.assignment.job_id, group=run.assignment.group, error=error)

    # ---- timeouts

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        at = self.agent.next_tick()
        if at is not None:
            delay = max(0.001, at - now())
            self._timer = asyncio.get_running_loop().call_later(delay, self._tick)

    def _tick(self) -> None:
        actions: list[Action] = []
        positions = {}
        for slot, worker in list(self._workers.busy.items()):
            actions += self._read_results(slot)
            if worker.run is not None and (position := worker.position()) is not None:
                positions[slot] = (worker.run.number, *position)
        for slot, command in self._commands.items():
            positions[slot] = (command.run.number, command.run.start, command.started)
        self.do(actions + self.agent.tick(positions, now()))

    def _outcome(self, message: Message) -> tuple[str, int]:
        """Return the error (empty: none) and the exit code of a command."""
        if "error" in message:
            return message["error"][:ERROR_CHARS_MAX], NOT_STARTED
        exit_code = os.waitstatus_to_exitcode(message["status"])
        if "excess" in message:
            return message["excess"], exit_code
        return ("" if exit_code == 0 else self._describe_exit(message)), exit_code

    def _describe_exit(self, message: Message) -> str:
        text = describe_end(message)
        if text.endswith("SIGKILL"):
            kills, self._oom_kills = capacity.oom_kills() - self._oom_kills, capacity.oom_kills()
            if kills > 0:
                return f"{text} because memory ran out"
        return text
