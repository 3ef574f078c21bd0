"""The progress that tasks report with `tiflow.current().report`.

It is not replicated: executors send the reports of their running tasks again in each session. A report is shown only
while its attempt runs. The exception is the function of a workflow, which has no lease while it waits, but
continues the same attempt afterwards. Its report stays until the job ends, and is lost if the leader changes.
"""

from collections.abc import Iterable
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from tiflow.master.executors.session import Session
from tiflow.master.leader.watchers import Watchers
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.translation.locations import location_of
from tiflow.python.progress import AMOUNT_MAX, MESSAGE_BYTES_MAX, WITHDRAWN
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.sched.state.calls import Call, Kind
from tiflow.views.records import Progress, TaskInfo

REPORTS_MAX = 100_000  #: above this limit, the reports of the jobs that have been silent the longest are dropped
PRUNE_EVERY_MIN = 1_000  #: minimum number of new reports between two searches for the reports of ended attempts


class _Report(Struct, frozen=True, gc=False):
    fence: int
    bit: int  #: the task among the items of its lease
    retry_token: str  #: the job's retry token at the time of the report
    progress: Progress


class ProgressTracker:
    def __init__(self, machine: ReplicaMachine, watchers: Watchers) -> None:
        self._machine = machine
        self._watchers = watchers
        self._reports: dict[int, dict[int, _Report]] = {}  #: by job uid and index; the newest last
        self._until_pruning = PRUNE_EVERY_MIN

    def take(self, session: Session, reports: Iterable[pb.TaskProgress]) -> None:
        state, changed = self._machine.state, set()
        for report in reports:
            call = call_with_fence(state, report.fence)
            if call is None or call.lease is None:
                continue
            allocation = call.lease.seat
            if (allocation.executor, allocation.incarnation) != (session.executor_uid, session.incarnation):
                continue
            location = location_of(state, call)
            job, first = location.job, location.index
            if report.index >= first and call.lease.left >> (report.index - first) & 1:
                self._store(job, report.index, 1 << (report.index - first), report)
                changed.add(job.uid)
        for uid in changed:
            self._watchers.notify(uid)
        if self._until_pruning <= 0:
            self._prune()

    def _store(self, job: Call, task: int, bit: int, report: pb.TaskProgress) -> None:
        if report.done == WITHDRAWN:
            self._reports.get(job.uid, {}).pop(task, None)
        if not (0 <= report.done <= AMOUNT_MAX and 0 <= report.total <= AMOUNT_MAX):
            return
        total = _whole(report.total) if report.HasField("total") else None
        progress = Progress(_whole(report.done), total, message=report.message[:MESSAGE_BYTES_MAX])
        tasks = self._reports.pop(job.uid, {})
        self._reports[job.uid] = tasks
        if tasks.pop(task, None) is None:
            self._until_pruning -= 1
        tasks[task] = _Report(report.fence, bit, job.retry_token, progress)

    def of_job(self, job: Call) -> Progress | None:
        """Return the report of a job's only task. A workflow that has not reported shows the newest report of its
        running steps. Other jobs measure their progress by counting tasks."""
        tasks = self._reports.get(job.uid)
        if not tasks or job.kind in (Kind.MAP, Kind.SUBMISSIONS):
            return None
        if job.kind is Kind.WORKFLOW and (own := self._of_task(job, 0)):
            return own
        return next(filter(None, (self._of_task(job, task) for task in reversed(tasks))), None)

    def added_to(self, job: Call, page: Iterable[TaskInfo]) -> list[TaskInfo]:
        return [replace(task, progress=self._of_task(job, task.index)) for task in page]

    def _of_task(self, job: Call, task: int) -> Progress | None:
        report = self._reports.get(job.uid, {}).get(task)
        if report is None or job.outcome is not None:
            return None
        if job.kind is Kind.WORKFLOW and not task:
            is_current = report.retry_token == job.retry_token
        else:
            call = call_with_fence(self._machine.state, report.fence)
            is_current = call is not None and call.lease is not None and bool(call.lease.left & report.bit)
        return report.progress if is_current else None

    def _prune(self) -> None:
        kept = []
        for uid, tasks in self._reports.items():
            job = self._machine.state.calls.get(uid)
            if job is not None:
                kept += [(uid, task, report) for task, report in tasks.items() if self._of_task(job, task)]
        self._reports = {}
        for uid, task, report in islice(kept, max(0, len(kept) - REPORTS_MAX), None):
            self._reports.setdefault(uid, {})[task] = report
        self._until_pruning = max(PRUNE_EVERY_MIN, min(len(kept), REPORTS_MAX))


def _whole(amount: float) -> float:
    """Return a whole number as an int, so that a task's progress is shown as 3 instead of 3.0."""
    return int(amount) if amount.is_integer() else amount
