"""Chooses the one worker process that runs the start-up of a deployed version (`running.once_per_version`).

The agent remembers the choice, because it outlives every process, fork server and directory of an app. A start-up is
never repeated, even if its process has died halfway, and the other processes wait only until it has ended or died.
In a process with `calls_per_worker`, each call asks and waits as if it were a process.
"""

from collections.abc import Callable

from tiflow.exec.agent.actions import Assignment
from tiflow.exec.linux.procs import now
from tiflow.exec.worker.protocol.messages import IS_FIRST, IS_OVER
from tiflow.spec.model import Python

VERSIONS_MAX = 10_000  #: beyond this number, the version that was asked for longest ago is forgotten

Version = tuple[str, str]  #: the project and the id of the program
Reply = Callable[[bytes], None]  #: sends a message to a process, and also identifies that process


class StartUps:
    def __init__(self) -> None:
        self._begun: dict[Version, None] = {}  #: ordered by the last question; the values mean nothing
        self._running: dict[Reply, Version] = {}  #: the processes that are running a start-up
        self._waiting: dict[Reply, Version] = {}
        #: for each of `_running` that is not being killed: its worker's token, its assignment, and its start time
        self.workers: dict[Reply, tuple[str, Assignment, float]] = {}

    def ask(self, process: Reply, assignment: Assignment, token: str) -> None:
        """Tell a worker whether it must run the start-up code that a deployed version runs once per executor.

        The first worker to ask runs the code, and asks again when it is done. The others wait until then."""
        if process in self._running:
            if process in self.workers:  # otherwise it is being killed, and must not begin its task
                self.leave(process)
                process(IS_OVER)
            return
        assert isinstance(assignment.spec.work, Python)
        version = assignment.project, assignment.spec.work.program.id
        is_first = version not in self._begun
        self._remember(version)
        if is_first:
            self._running[process] = version
            self.workers[process] = token, assignment, now()
            process(IS_FIRST)
        elif version in self._running.values():
            self._waiting[process] = version
        else:
            process(IS_OVER)

    def leave(self, process: Reply) -> None:
        """Forget a worker that is done or gone. If it ran an app's one-time start-up, wake the waiting workers."""
        self._waiting.pop(process, None)
        self.workers.pop(process, None)
        ended = self._running.pop(process, None)
        for waiter, version in list(self._waiting.items()):
            if version == ended:
                del self._waiting[waiter]
                waiter(IS_OVER)

    def _remember(self, version: Version) -> None:
        self._begun.pop(version, None)
        self._begun[version] = None
        if len(self._begun) > VERSIONS_MAX:
            del self._begun[next(iter(self._begun))]
