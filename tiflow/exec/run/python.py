"""The driver of Python tasks, which run in batches in warm worker processes."""

import asyncio
import signal

import structlog

from tiflow.exec.agent.actions import Action, Perform, Run, Stage
from tiflow.exec.context import ExecutorContext
from tiflow.exec.ends import STOPS, TaskEnd, task_ends
from tiflow.exec.linux.procs import now
from tiflow.exec.run.driver import Driver, Position, batch_variables
from tiflow.exec.run.worker_pool import WorkerPool
from tiflow.exec.run.workers.process import WorkerProcess
from tiflow.exec.sandboxes.pool import clear
from tiflow.exec.supervisor.protocol import (
    ChildEnded,
    Exited,
)
from tiflow.exec.worker.image_entry import UNUSABLE_EXIT_CODE
from tiflow.exec.worker.protocol.memory import DamagedMemory
from tiflow.spec.causes import Cause
from tiflow.spec.failures import cut, stop_reason_for_task

log = structlog.get_logger()


class PythonDriver(Driver[WorkerProcess]):
    def __init__(self, context: ExecutorContext, perform: Perform) -> None:
        super().__init__(context, perform)
        self.workers = WorkerPool(context, self._on_ends, perform)
        self.busy = self.workers.busy

    def start(self, run: Run) -> list[Action]:
        self._outputs.reset(run.slot)
        worker = self.busy[run.slot] = self.workers.take(run)
        variables = None
        if worker.template is None or not run.assignment.runs_like(worker.template):
            variables = batch_variables(self._context, run, run.assignment.spec.env)
        worker.start(run, variables)
        return []

    def skip(self, slot: int, number: int) -> None:
        if slot in self.busy:
            self.busy[slot].memory.skip(number)

    def resume(self, slot: int, *, must_exit: bool) -> None:
        if slot in self.busy:
            self.busy[slot].requests.resume(must_exit=must_exit)

    def terminate(self, slot: int, reason: str) -> None:
        if slot in self.busy:
            self.busy[slot].memory.stop(stop_reason_for_task(reason))
        super().terminate(slot, reason)

    def signal(self, slot: int, signum: int) -> None:
        if slot in self.busy:
            self.busy[slot].stopping = True
        super().signal(slot, signum)

    def warm_up(self) -> None:
        self.workers.refill()

    # ---- progress of batches

    def poll(self, slot: int, *, blocks: bool = False) -> list[Action]:
        self.busy[slot].requests.announce_step()
        return self._read_ends(slot, blocks=blocks)

    def count_ended(self, slot: int, number: int) -> int:
        worker = self.busy.get(slot)
        return 0 if worker is None else worker.batches.ends_written(number)

    def stage(self, slot: int) -> Stage:
        return self.busy[slot].memory.stage

    def position(self, slot: int) -> Position | None:
        position = self.busy[slot].batches.position()
        if position is None:
            return None
        run, index, since = position
        return run.number, index, since

    def _on_ends(self, worker: WorkerProcess) -> None:
        """Handle a notification that tasks of a worker process may have ended."""
        run = worker.batches.run
        if run is not None and self.busy.get(run.slot) is worker:
            self._perform(self._read_ends(run.slot))
        elif worker in self.workers.warming and worker.memory.is_done:
            self.workers.put_back(worker)
            self._perform(self._spare_an_import(worker))

    def _spare_an_import(self, idle: WorkerProcess) -> list[Action]:
        """Requeue a batch whose worker is still importing, so that the batch starts sooner in the `idle` worker."""
        run = self.workers.withdraw_for(idle)
        if run is None:
            return []
        return self._agent.batch_ended(run.slot, run.number, now())

    def _read_ends(self, slot: int, *, blocks: bool = False, has_exited: bool = False) -> list[Action]:
        """Pass the outcomes in the shared memory of a worker process to the agent."""
        agent, worker = self._agent, self.busy[slot]
        done = worker.batches.are_done  # read before the ends: if `done` is set, the ends are complete
        try:
            worker.ends.read(is_final=done or has_exited or blocks)
        except DamagedMemory as error:
            log.warning("worker_memory_damaged", job=worker.job_id, error=str(error))
            self.signal(slot, signal.SIGKILL)  # `_worker_died` fails the running task
            return []
        actions: list[Action] = []
        while True:
            run = worker.batches.run
            assert run is not None
            ends = worker.ends.take(blocks=blocks)
            if not ends and worker.ends.lacks_room:
                agent.end_time_limit(slot, run.number)
            for end in task_ends(ends):
                actions += self._report(run, end)
            if not worker.batches.move_on():
                break
            assert worker.batches.run is not None
            worker.note_job(worker.batches.run.assignment)
            agent.moved_on(slot, run.number)
        if done and not worker.ends.is_holding_back:
            self.workers.put_back(self.busy.pop(slot))
            if self.workers.importing and not has_exited:  # first, because that batch is older than the next one
                actions += self._spare_an_import(worker)
            actions += agent.batch_ended(slot, run.number, now())
        return actions

    def _report(self, run: Run, end: TaskEnd) -> list[Action]:
        if end.is_unloaded and self._agent.not_loaded(run.slot, run.number):
            self.workers.servers.note_outdated(self.busy[run.slot])
            return []
        if end.cause is Cause.LEFT:  # the last report of a workflow is shown while it waits
            self.busy[run.slot].reuse.ends_job = False
            self._context.progress.read(self.busy[run.slot].sandbox, {run.assignment.fence: run.assignment})
        if not end.results and end.cause not in STOPS:
            self._log_failure(run, end.error)
        return self._agent.tasks_ended(run.slot, run.number, end, now())

    # ---- ends of processes

    def owns(self, token: str) -> bool:
        return token in self.workers.processes or token in self.workers.servers.by_token

    def child_ended(self, end: ChildEnded, kill_reason: str) -> None:
        if end.token in self.workers.servers.by_token:
            self.workers.servers.note_exit(end.token)
            return
        worker = self.workers.processes[end.token]
        actions: list[Action] = []
        if worker.run is not None:
            worker.note_exit()
            actions = self._read_ends(worker.run.slot, has_exited=True)  # the tasks that it has completed count
        if worker.ends.is_persisting:
            self._context.tasks.spawn(self._end_when_persisted(worker, end, kill_reason))
            self._perform(actions)
            return
        self.workers.remove(worker)
        self._perform(actions)
        if worker.run is not None:  # otherwise it had no batch, or has completed it
            self._context.tasks.spawn(self._worker_died(worker, worker.run, end, kill_reason))

    async def _end_when_persisted(self, worker: WorkerProcess, end: ChildEnded, kill_reason: str) -> None:
        if worker.ends.is_persisting:
            await worker.ends.wait_until_persisted()
        if self.owns(worker.token):  # otherwise everything was killed meanwhile
            self.child_ended(end, kill_reason)

    async def _worker_died(self, worker: WorkerProcess, run: Run, end: ChildEnded, kill_reason: str) -> None:
        """Report the death of a worker process that had not completed its batch."""
        position, step = worker.batches.position(), worker.memory.marked_step
        is_shared = worker.memory.has_left_threads
        running = None
        if position is not None and position[0] is run and isinstance(end, Exited) and not worker.has_failed_to_fork:
            running = position[1]
        elif worker.batches.is_damaged and run.assignment.spec.at_most_once:  # the agent would start the task again
            running = worker.batches.next_index
        # a task can exit with the same code, but only in a process that has started
        is_unusable = (
            isinstance(end, Exited) and end.exit_code == UNUSABLE_EXIT_CODE and not worker.memory.has_started
        )
        error = kill_reason or self._describe_death(end)
        if kill_reason and not worker.sandbox.group:
            await asyncio.to_thread(clear, worker.sandbox.work_dir)  # its files are not kept
        write_log = log.debug if worker.stopping else log.warning
        write_log("worker_died", slot=run.slot, error=error, job=run.assignment.job_id, task=running)
        # after a signal, the last line is the end of the traceback that faulthandler writes
        if isinstance(end, Exited) and end.exit_code >= 0:
            last_line = worker.output.last_line(running)
            if last_line:
                error = f"{error}: {last_line}"
        cause = Cause.CRASHED
        if is_shared:  # a thread of an earlier task may be to blame, so the death must not count as a failure
            cause = Cause.EXECUTOR_FAULT
            error = cut(f"{error} (threads of earlier calls were still running)")
        was_loading = running == worker.batches.next_index and worker.was_loading and not worker.batches.is_damaged
        is_taken_back = was_loading and self._agent.not_loaded(run.slot, run.number)
        if running is not None and not is_taken_back:
            await self._collect_files(worker, run, running)
            self._mark_shared(run)
        worker.close()
        memory_bytes = end.memory_bytes if isinstance(end, Exited) else 0
        death = TaskEnd(cause, memory_bytes=memory_bytes, error=error, final=is_unusable, step=step)
        self._perform(self._agent.worker_died(run.slot, run.number, running, death, now()))

    async def _collect_files(self, worker: WorkerProcess, run: Run, index: int) -> None:
        if not index == worker.batches.next_index < run.stop:
            return  # the task has ended, and its stored files must not be replaced
        try:
            await self._outputs.collect(run, index, worker.sandbox, worker.output.note)
        except Exception as problem:  # noqa: BLE001  see `_describe_problem`
            worker.output.note(f"tiflow: {self._describe_problem(run, problem)}")

    def fail_running(self, error: str) -> None:
        for slot in self.busy:
            position = self.position(slot)
            if position is not None:
                number, index, _ = position
                self._agent.worker_died(slot, number, index, TaskEnd(Cause.CRASHED, error=error), now())

    def forget_all(self) -> None:
        for worker in self.busy.values():
            if worker.run is not None:
                self._mark_shared(worker.run)
        self.workers.forget()
