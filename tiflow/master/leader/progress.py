"""The progress that tasks report with `tiflow.current().report`.

It is not replicated: executors send the reports of their running tasks again in each session. A report is shown only
while its attempt runs. The exception is the function of a workflow, which has no placement while it waits, but
continues the same attempt afterwards. Its report stays until the job ends, and is lost if the leader changes.
"""

from collections.abc import Iterable
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from tiflow.master.leader.watchers import Watchers
from tiflow.master.sessions.session import Session
from tiflow.python.progress import AMOUNT_MAX, MESSAGE_BYTES_MAX, WITHDRAWN
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.model import Job
from tiflow.spec.model import MASTER_GROUP
from tiflow.views.records import Progress, TaskInfo

REPORTS_MAX = 100_000  #: above this limit, the reports of the jobs that have been silent the longest are dropped
PRUNE_EVERY_MIN = 1_000  #: minimum number of new reports between two searches for the reports of ended attempts


class _Report(Struct, frozen=True, gc=False):
    placement: int
    retry_token: str  #: the job's retry token at the time of the report
    progress: Progress


class ProgressTracker:
    def __init__(self, machine: Machine, watchers: Watchers) -> None:
        self._machine = machine
        self._watchers = watchers
        self._reports: dict[int, dict[tuple[str, int], _Report]] = {}  #: by job uid, group and index; the newest last
        self._until_pruning = PRUNE_EVERY_MIN

    def take(self, session: Session, reports: Iterable[pb.TaskProgress]) -> None:
        state = self._machine.state
        for report in reports:
            placement = state.placements.get(report.placement)
            if placement is None or not placement.has(report.index):
                continue
            if (placement.executor, placement.incarnation) != (session.executor_uid, session.incarnation):
                continue
            if report.done == WITHDRAWN:
                self._reports.get(placement.uid, {}).pop((placement.group, report.index), None)
                self._watchers.note_change(placement.uid)
            if not (0 <= report.done <= AMOUNT_MAX and 0 <= report.total <= AMOUNT_MAX):
                continue
            total = _whole(report.total) if report.HasField("total") else None
            progress = Progress(_whole(report.done), total, message=report.message[:MESSAGE_BYTES_MAX])
            tasks = self._reports.pop(placement.uid, {})
            self._reports[placement.uid] = tasks
            task = placement.group, report.index
            if tasks.pop(task, None) is None:
                self._until_pruning -= 1
            tasks[task] = _Report(placement.id, state.jobs[placement.job_id].retry_token, progress)
            self._watchers.note_change(placement.uid)
        self._watchers.notify()
        if self._until_pruning <= 0:
            self._prune()

    def of_job(self, job: Job) -> Progress | None:
        """Return the report of a job's only task. A workflow that has not reported shows the newest report of its
        running steps. Other jobs measure their progress by counting tasks."""
        tasks = self._reports.get(job.uid)
        if not tasks or job.spec.is_map or job.spec.is_pool:
            return None
        if job.spec.durable and (own := self._of_task(job, (MASTER_GROUP, 0))):
            return own
        return next(filter(None, (self._of_task(job, task) for task in reversed(tasks))), None)

    def added_to(self, job: Job, page: Iterable[TaskInfo]) -> list[TaskInfo]:
        return [replace(task, progress=self._of_task(job, (task.group, task.index))) for task in page]

    def _of_task(self, job: Job, task: tuple[str, int]) -> Progress | None:
        report = self._reports.get(job.uid, {}).get(task)
        if report is None or job.ended_at_ms:
            return None
        if job.spec.durable and task[0] == MASTER_GROUP:
            is_current = report.retry_token == job.retry_token
        else:
            placement = self._machine.state.placements.get(report.placement)
            is_current = placement is not None and placement.has(task[1])
        return report.progress if is_current else None

    def _prune(self) -> None:
        kept = []
        for uid, tasks in self._reports.items():
            job = self._machine.state.job_of(uid)
            if job is not None:
                kept += [(uid, task, report) for task, report in tasks.items() if self._of_task(job, task)]
        self._reports = {}
        for uid, task, report in islice(kept, max(0, len(kept) - REPORTS_MAX), None):
            self._reports.setdefault(uid, {})[task] = report
        self._until_pruning = max(PRUNE_EVERY_MIN, min(len(kept), REPORTS_MAX))


def _whole(amount: float) -> float:
    """Return counts as integers, as the task has reported them."""
    return int(amount) if amount.is_integer() else amount
