"""Best-effort reports on running tasks: their progress (see `tiflow.python.progress`) and their resource usage (see
`tiflow.exec.run.usage_sampler`). The session sends only the newest report of each kind."""

import os
import time
from collections.abc import Iterable, Iterator

from tiflow.base.parts import in_lists
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.agent.calls_per_worker import Beats
from tiflow.exec.data import layout
from tiflow.exec.linux import task_user
from tiflow.exec.sandboxes.pool import Sandbox
from tiflow.python import progress
from tiflow.rpc import tiflow_pb2 as pb

TASKS_PER_MESSAGE = 500


class ProgressReader:
    """Keeps the newest unsent report of each task. Progress is not written to the spool."""

    def __init__(self) -> None:
        self._read_ns: dict[tuple[int, int], int] = {}  #: time of the newest known report, by fence and index
        self.unsent: dict[tuple[int, int], pb.TaskProgress] = {}

    def read_all(self, running: Iterable[tuple[Sandbox, Assignment]]) -> None:
        """Read the progress files of all running tasks. Several tasks may share a sandbox."""
        by_sandbox: dict[Sandbox, dict[int, Assignment]] = {}
        for sandbox, assignment in running:
            by_sandbox.setdefault(sandbox, {})[assignment.fence] = assignment
        found = [task for sandbox, assignments in by_sandbox.items() for task in self.read(sandbox, assignments)]
        self._read_ns = {task: self._read_ns[task] for task in found}

    def read(self, sandbox: Sandbox, assignments: dict[int, Assignment]) -> list[tuple[int, int]]:
        """Read a sandbox's progress file, and return its tasks. Only reports about `assignments` count."""
        found = []
        for report in progress.parse(_read_file(sandbox)):
            assignment = assignments.get(report.fence)
            if assignment is None or not assignment.start <= report.task_index < assignment.stop:
                continue
            task = report.fence, report.task_index
            found.append(task)
            if report.at_ns != self._read_ns.get(task):
                self._read_ns[task] = report.at_ns
                self.unsent[task] = pb.TaskProgress(
                    fence=report.fence,
                    index=report.task_index,
                    done=report.done,
                    total=report.total,
                    message=_masked(report.message, assignment),
                )
        return found

    def beats(self, sandbox: Sandbox, assignments: dict[int, Assignment], now: float) -> Beats:
        """Return when each task of a sandbox has last reported, on the clock that shows `now`."""
        self.read(sandbox, assignments)
        now_ns = time.monotonic_ns()
        # Earlier readings count too, because a task that reports in a tight loop may be rewriting its record.
        return {task: now - max(0, now_ns - at_ns) / 1e9 for task, at_ns in self._read_ns.items()}

    def resend_all(self) -> None:
        """Mark all reports as unsent, because a new leader has not seen them."""
        self._read_ns.clear()

    def take_messages(self) -> Iterator[pb.Progress]:
        unsent, self.unsent = self.unsent.values(), {}
        for part in in_lists(unsent, TASKS_PER_MESSAGE):
            yield pb.Progress(tasks=part)


class UsageReport:
    """Keeps the newest sample of the resources that running tasks use, until a heartbeat sends it."""

    def __init__(self) -> None:
        self.newest: pb.Usage | None = None
        self._unsent: pb.Usage | None = None

    def put(self, sample: pb.Usage) -> None:
        self.newest = self._unsent = sample

    def resend(self) -> None:
        """Mark the sample as unsent, because a new session starts without one."""
        self._unsent = self.newest

    def take(self) -> pb.Usage | None:
        unsent, self._unsent = self._unsent, None
        return unsent


def _read_file(sandbox: Sandbox) -> bytes:
    """Read a sandbox's progress file. The task may have made it a link or a pipe, and most tasks never create it."""
    path = layout.progress_path(sandbox.path)
    if not os.path.lexists(path):
        return b""
    try:
        with task_user.file_access(sandbox.uid):
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            return os.pread(fd, min(os.fstat(fd).st_size, progress.FILE_BYTES_MAX), 0)
        finally:
            os.close(fd)
    except OSError:
        return b""


def _masked(message: bytes, assignment: Assignment) -> str:
    """Hide secrets in a progress message, including a secret that the truncation of the message has cut."""
    is_complete = len(message) < progress.MESSAGE_BYTES_MAX
    return assignment.mask().feed(message, is_last=is_complete).decode(errors="ignore")
