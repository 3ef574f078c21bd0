"""The pool of worker processes. Each serves one job and exits after it.

    clean ──first batch──▶ busy ◀──next batch── idle ──job ended, or least recently used──▶ exiting

Clean processes are forked in advance, so that the first task of a job starts faster. An idle process has imported the
modules of its job and runs the job's next batch, in any slot. Durable jobs with the same code and project count as
one job here, because a process of their own would cost more than their steps.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Collection

import structlog
from msgspec.structs import replace

from tiflow.daemon.eventloop import TIMER_STEP_S
from tiflow.exec.agent.actions import Assignment, Run
from tiflow.exec.context import ExecutorContext
from tiflow.exec.run.step_calls import StepCalls
from tiflow.exec.run.worker_process import Key, WorkerProcess
from tiflow.spec.model import Python

REFILL_S = 0.004  #: delay between starting a batch and forking clean processes, which would slow down short tasks
#: While jobs come less than RUSH_S apart, there are RUSH_EXTRA more clean processes: a new one is not ready in time.
RUSH_S, RUSH_EXTRA = 0.03, 2
WORKERS_PER_SLOT = 2  #: busy and idle processes per slot, so that two jobs can alternate in a slot
EXITING_EXTRA = 32  #: at most this many processes more than slots are exiting; the oldest are killed
IDLE_S_MAX = 600.0  #: idle time after which a process exits, in case the leader's `Ended` message was lost
DURABLE_IDLE_S_MAX = 3.0  #: the same for durable jobs, which may wait for days
SHARED_S_MAX = 60.0  #: age from which a process gets no further durable job, so that new ones see changed files

log = structlog.get_logger()


class WorkerPool:
    """The worker processes of an executor. `on_ends` is called when a process may have new Ends to read."""

    def __init__(self, context: ExecutorContext, on_ends: Callable[[WorkerProcess], None]) -> None:
        self.step_calls = StepCalls()
        self.processes: dict[str, WorkerProcess] = {}  #: the processes in all states, by token
        self.busy: dict[int, WorkerProcess] = {}  #: by slot
        self._context = context
        self._guardian = context.guardian
        self._settings = context.settings
        self._slots = context.agent.slots
        self._on_ends = on_ends
        self._clean: list[WorkerProcess] = []  #: oldest first
        self._idle: list[WorkerProcess] = []  #: least recently used first
        self._ending: dict[str, WorkerProcess] = {}  #: processes that exit or are being killed, by token
        self._kill_timers: dict[str, asyncio.TimerHandle] = {}  #: of those that were not killed yet, oldest first
        self.forked = 0
        self._last_job = 0, float("-inf")  #: uid of the last job that got a clean process, and the time
        self._clean_wanted = self._slots
        self._refilling: asyncio.TimerHandle | None = None
        self._sweeping: asyncio.TimerHandle | None = None
        self._guardian.set_up_workers(self._settings)

    def start(self, run: Run, variables: dict[str, str]) -> None:
        """Run a batch in an idle process of its job, or in a clean one."""
        key = _key(run.assignment)
        process = self._take_idle(run.assignment, key)
        if process is None:
            process = self._take_clean(run.assignment)
            process.key = key
            process.assignment = replace(run.assignment, items=())
            process.shared_until_s = asyncio.get_running_loop().time() + SHARED_S_MAX
            self._count_job(run.assignment.job_uid)
        self.busy[run.slot] = process
        process.start(run, variables)
        self.refill()

    def _take_idle(self, assignment: Assignment, key: Key) -> WorkerProcess | None:
        """Return the most recently used idle process that can run the tasks of an assignment."""
        now_s = asyncio.get_running_loop().time()
        for process in reversed(self._idle):
            if process.key != key or assignment.gid not in (0, process.box.gid):
                continue
            if process.job_uid == assignment.job_uid or now_s < process.shared_until_s:
                self._idle.remove(process)
                return process
        return None

    def _take_clean(self, assignment: Assignment) -> WorkerProcess:
        while self._clean and not self._clean[0].box.exists:  # it was forked while the disk was full
            self._end(self._clean.pop(0))
        if self._settings.preload and assignment.spec.packages is not None:
            return self._fork(preloads=False, gid=assignment.gid)  # native code cannot be unloaded
        if assignment.gid or not self._clean:  # clean processes have given up the right to join a group
            return self._fork(gid=assignment.gid)
        return self._clean.pop(0)

    def _count_job(self, uid: int) -> None:
        last_uid, last_s = self._last_job
        if uid == last_uid:
            return
        now_s = asyncio.get_running_loop().time()
        self._clean_wanted = self._slots
        if now_s - last_s < RUSH_S and not self._settings.preload:  # preloaded modules may be large
            self._clean_wanted += RUSH_EXTRA
        self._last_job = uid, now_s

    def refill(self) -> None:
        """Schedule forks, so that there is a clean process for each slot, and end superfluous idle ones."""
        if self._refilling is None and (len(self._clean) < self._clean_wanted or self._has_too_many):
            self._refilling = asyncio.get_running_loop().call_later(REFILL_S, self._refill)

    @property
    def _has_too_many(self) -> bool:
        busy = min(len(self.busy), self._slots)  # there are more batches than slots while tasks are blocked
        return len(self._idle) + busy > WORKERS_PER_SLOT * self._slots

    def _refill(self) -> None:
        self._refilling = None
        while self._has_too_many:
            self._end(self._idle.pop(0))
        while len(self._clean) < self._clean_wanted:
            self._clean.append(self._fork())

    def _fork(self, *, preloads: bool = True, gid: int = 0) -> WorkerProcess:
        self.forked += 1
        token = f"w{self.forked}"
        process = WorkerProcess(self._context, token, self._on_ends, self.step_calls)
        self.processes[token] = process
        process.box.gid = gid
        self._guardian.start_worker(token, process.box, process.child_fds, preloads=preloads)
        process.close_child_fds()
        return process

    def batch_ended(self, slot: int) -> None:
        """Free the process of a slot after its batch. It becomes idle, or exits if it must be recycled."""
        process = self.busy.pop(slot)
        process.end_batch()
        if process.must_recycle or process.is_last_batch:
            self._end(process)
            return
        is_durable = process.key is not None and not process.key[0]
        idle_s = DURABLE_IDLE_S_MAX if is_durable else IDLE_S_MAX
        process.idle_until_s = asyncio.get_running_loop().time() + idle_s
        self._idle.append(process)
        if self._sweeping is None or process.idle_until_s < self._sweeping.when():
            self._sweep()

    def end_jobs(self, uids: Collection[int]) -> None:
        """End the worker processes of jobs that have ended, with all processes that their tasks have started."""
        self._end_idle(lambda process: process.key is not None and process.key[0] in uids)
        for process in self.busy.values():
            if process.key is not None and process.key[0] in uids:
                process.is_last_batch = True

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        if self._sweeping is not None:
            self._sweeping.cancel()
        self._end_idle(lambda process: process.idle_until_s <= loop.time() + TIMER_STEP_S)
        self._sweeping = None
        if self._idle:
            self._sweeping = loop.call_at(min(process.idle_until_s for process in self._idle), self._sweep)

    def _end_idle(self, condition: Callable[[WorkerProcess], bool]) -> None:
        ending = [process for process in self._idle if condition(process)]
        self._idle = [process for process in self._idle if process not in ending]
        for process in ending:
            self._end(process)

    async def end_idle(self) -> None:
        """Let all idle processes exit, and wait for them."""
        self._end_idle(lambda process: True)
        while self._kill_timers:  # noqa: ASYNC110  once, at the end
            await asyncio.sleep(0.01)

    def _end(self, process: WorkerProcess) -> None:
        """Let a process exit like a Python program, and kill it after its grace period."""
        self._ending[process.token] = process
        with contextlib.suppress(OSError):  # it has died
            process.sock.shutdown(socket.SHUT_WR)
        timer = asyncio.get_running_loop().call_later(process.grace_s, self._kill, process.token)
        self._kill_timers[process.token] = timer
        if len(self._kill_timers) > self._slots + EXITING_EXTRA:
            self._kill(next(iter(self._kill_timers)))

    def _kill(self, token: str) -> None:
        process = self._ending[token]
        if process.grace_s:
            remedy = "its threads or exit functions were still running; raise grace"
            log.warning("worker_killed", throttle="worker_killed", job=process.job_id, remedy=remedy)
        self._release(token)

    def _release(self, token: str) -> None:
        timer = self._kill_timers.pop(token, None)
        if timer is not None:
            timer.cancel()
            self._guardian.release_child(token)

    def assignments(self) -> list[Assignment]:
        """Return an assignment of each process that has run tasks."""
        return [process.assignment for process in self.processes.values() if process.assignment is not None]

    def remove(self, process: WorkerProcess) -> None:
        """Remove a process that has exited or could not be started. If it has a batch, the caller must close it."""
        token = process.token
        del self.processes[token]
        if token in self._ending:
            self._release(token)
            del self._ending[token]
            process.close()
            return
        self._guardian.release_child(token)
        if process.run is not None:
            del self.busy[process.run.slot]
            return
        if process.key is None:
            self._clean.remove(process)
        else:
            self._idle.remove(process)
        process.close()

    def forget(self) -> None:
        """Drop all processes, after they were killed."""
        for process in self.processes.values():
            process.close(may_run=True)
        for timer in (self._refilling, self._sweeping, *self._kill_timers.values()):
            if timer is not None:
                timer.cancel()
        self._refilling = self._sweeping = None
        self.processes.clear()
        self.busy.clear()
        self._idle.clear()
        self._clean.clear()
        self._ending.clear()
        self._kill_timers.clear()


def _key(assignment: Assignment) -> Key:
    work = assignment.spec.work
    assert type(work) is Python
    spec = assignment.spec
    files = spec.files and (spec.files.start, [one for one in assignment.packs if not one.stop])
    code = (assignment.project, work.code) if type(work) is Python and work.durable else None
    return (
        0 if code else assignment.job_uid,
        work.path,
        spec.limits,
        spec.directory,
        assignment.variables | assignment.secrets,
        (files, code),
    )
