"""Runs the tasks of a message one after another, cleans up after each, and publishes their outcomes.

The worker may stop before any task. The agent then takes back the tasks that have no End, and starts them again.
"""

import os

from tiflow.errors import InvalidArgument
from tiflow.exec.agent.batch_size import BATCH_S
from tiflow.exec.ends import End
from tiflow.exec.linux.procs import boot_ns
from tiflow.exec.worker.current import CurrentTask
from tiflow.exec.worker.process import Worker
from tiflow.exec.worker.protocol.messages import WorkerBatch
from tiflow.exec.worker.stops import exit_within
from tiflow.exec.worker.surroundings import environment
from tiflow.exec.worker.tasks import WITHDRAWN, TaskRunner
from tiflow.spec.idempotency_keys import item_key
from tiflow.spec.model import KeptResult

NOTIFY_NS = 5_000_000  #: the minimum interval between two notifications of the agent during a message


class BatchRunner:
    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._current = CurrentTask(worker.memory)
        self._tasks = TaskRunner(worker, self._current)
        self._notify_ns = 0  #: when the agent should learn of the Ends so far

    def run_message(self, body: bytes) -> None:
        """Run a batch and its prefetched calls, until the agent skips the rest, or the rest should run elsewhere."""
        worker, current = self._worker, self._current
        parts, is_new_template = current.begin_message(body)
        first, last = parts[0], parts[-1]
        began_ns = boot_ns()
        self._notify_ns = began_ns + NOTIFY_NS
        for tasks in parts:
            batch = current.batch = tasks.batch(current.template)
            worker.start_batch(batch, is_new_template=tasks is first and is_new_template)
            worker.meter.begin(has_just_read=tasks is not first)
            if tasks is first:  # the prefetched calls were submitted before this check, too
                worker.functions.check_code(batch)
            end = self._run_batch(batch, ends_message=tasks is last)
            if end is not None and end.stopped and worker.memory.stop_reason:
                return  # the message stays unfinished, and the agent takes the rest back when this process has exited
            if tasks is last or end is None or not self._may_run_prefetched(end, began_ns):
                break
        worker.become_idle(current.batch)
        worker.memory.finish_message()
        worker.connection.notify()

    def _may_run_prefetched(self, end: End, began_ns: int) -> bool:
        """Whether this worker may run a prefetched call of another job right after a call with this outcome."""
        if type(end.result or end.exception) is KeptResult:
            return False  # the next call would store its result under the same name
        if self._worker.leftovers.must_end_with_job():
            return False
        return boot_ns() - began_ns < BATCH_S * 1e9  # slower calls are worth spreading over the slots

    def _run_batch(self, batch: WorkerBatch, *, ends_message: bool) -> End | None:
        """Run the tasks of a batch in order. Return the last outcome, or None if some tasks must run later."""
        worker = self._worker
        for index in range(batch.start, batch.stop):
            if not self._begin_task(batch, index):
                return None
            end = self._tasks.run(index)
            if end is WITHDRAWN:
                worker.streams.flush()
                return None
            worker.lifetime.calls_left -= 1
            is_last = index == batch.stop - 1
            notifies = not (is_last and ends_message) and boot_ns() >= self._notify_ns
            end = self._finish_task(index, end, is_reported=notifies or is_last)
            if end.stopped and worker.memory.stop_reason:
                break
            if notifies:
                self._notify_ns = boot_ns() + NOTIFY_NS
                worker.connection.notify()
        return end

    def _begin_task(self, batch: WorkerBatch, index: int) -> bool:
        """Claim a task, and set its token and environment variables. Return False if this worker must skip it."""
        worker = self._worker
        if worker.workspace.sent is not None:
            worker.workspace.sent.refresh()
        if not worker.takes_calls():
            return False
        if worker.leftovers.threads:
            worker.leftovers.report_threads()
        if not worker.memory.claim_task(batch.number, index):
            return False
        if batch.token and not _switch_token(batch):
            return False
        if index != batch.start:  # `Worker.start_batch` has prepared the first task
            worker.stops.restore()
            environment.set_for_task({"TIFLOW_INDEX": str(index)})
            if batch.spec.keys_by_item and batch.items:
                environment.set_for_task({"TIFLOW_ITEM_KEY": item_key(batch.items[index - batch.start])})
        return True

    def _finish_task(self, index: int, end: End, *, is_reported: bool) -> End:
        """Complete the output and the files of a task, and then publish its End. Exit if no other task can follow.

        `is_reported` says that the agent reads the End soon. Steps that take longer than a short task are done only
        then, for all tasks so far."""
        worker, batch = self._worker, self._current.batch
        worker.streams.flush()
        is_intact = worker.streams.check()
        end = self._finish_files(batch, index, end, is_intact=is_intact, search=is_reported or index == batch.start)
        if is_reported:
            end = worker.meter.add_usage(end)
        has_failed = end.result is None and not end.leaves
        if has_failed and worker.leftovers.are_working(is_strict=_is_stopped_or_retried(batch, end)):
            worker.memory.publish_end_at_exit(end)
            exit_within(batch.spec.grace_ms / 1_000 if worker.memory.stop_reason else 0, join_threads=False)
        worker.memory.publish_end(end)
        if not is_intact:  # the task has closed our descriptors, so only an exit can notify the agent
            exit_within(batch.spec.grace_ms / 1_000, join_threads=True)
        worker.streams.prepare_next()
        return end

    def _finish_files(self, batch: WorkerBatch, index: int, end: End, *, is_intact: bool, search: bool) -> End:
        """Flush a task's open files, store its outputs, and remove the rest. A failure changes its outcome."""
        worker, workspace = self._worker, self._worker.workspace
        directory = workspace.directory
        has_files = directory is not None and (not is_intact or directory.go_back() or bool(batch.spec.outputs))
        try:
            workspace.open_files.flush(search=search or has_files, may_have_raised=end.result is None)
        except OSError as error:
            end = worker.outcomes.fail(end, f"a file that this task has left open cannot be written: {error}")
        if directory is None or not has_files:
            return end
        try:
            for line in workspace.collect_outputs(batch, index):
                worker.streams.write_error(f"{line}\n")
        except OSError as error:
            text = f"the executor cannot store the files of this task: {error}"
            end = worker.outcomes.fail(end, text, is_fault=True)
        except InvalidArgument as error:
            end = worker.outcomes.fail(end, batch.mask(str(error)), final=True)
        if is_intact:
            directory.clear()
        return end


def _switch_token(batch: WorkerBatch) -> bool:
    """Write a prefetched call's access token to the file from which tasks read it. Return whether that succeeded."""
    try:
        fd = os.open(batch.variables["TIFLOW_TOKEN_FILE"], os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            return os.write(fd, batch.token.encode()) == len(batch.token)
        finally:
            os.close(fd)
    except OSError:
        return False


def _is_stopped_or_retried(batch: WorkerBatch, end: End) -> bool:
    """Whether a task without a result was stopped, or will be retried automatically."""
    if end.stopped or end.is_fault:
        return True
    if end.final or not (end.exception or batch.spec.retry.retries_crashes):
        return False
    return batch.spec.retry.allows_retry(batch.failures + 1)
