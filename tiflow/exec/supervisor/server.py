"""The supervisor's loop, which starts all tasks and kills them in time.

The supervisor knows when the executor's lease expires, and never extends the lease itself. When the lease expires or
the agent exits, the supervisor kills all its descendants; no task starts after that. A child with a long lease is
killed when that lease ends instead, or when the agent exits.

The supervisor never waits for a child. Steps that may hang when a command starts, for example entering a directory on
a network file system, run in the new process (`program.py`). Each child is a subreaper: processes that its program
starts remain its descendants, even daemons, and become children of the supervisor when it exits. So the supervisor
kills every child that it has not started itself, and reports the end of a task when all of these are gone.
Unless a command was killed, the rest of its process group gets the grace period first: `tee` may still be writing,
and a shell dies of SIGTERM before the program that it runs has cleaned up.
"""

import gc
import json
import math
import os
import resource
import select
import signal
import socket
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Never

import msgspec
from msgspec.structs import replace

from tiflow.base import stderr
from tiflow.base.files import memory_file
from tiflow.exec.agent.actions import Container
from tiflow.exec.linux import procs, recipes
from tiflow.exec.linux.cgroups import Cgroups
from tiflow.exec.supervisor import forks, helpers, program, protocol
from tiflow.exec.supervisor.isolation.entry import Isolator, SandboxSpec
from tiflow.exec.supervisor.isolation.policy import Policy
from tiflow.exec.supervisor.prefork import PreforkPool
from tiflow.exec.worker import image_entry, interpreter_entry
from tiflow.exec.worker import main as worker
from tiflow.exec.worker.protocol.forks import ADOPTED
from tiflow.exec.worker.protocol.settings import Settings

BUSY_S = 0.25  #: how often to tell the agent that a long series of requests is making progress
CHECK_S = 0.01  #: how often to check whether killed processes are gone
KILL_TREE_S = 0.1  #: descendants of a killed process are killed, too, if it is not gone after this time
CLEAN_S_MAX = 0.2  #: `KillChildren` is answered at the latest this long after the last process was found and killed
STUCK_S = 1.0  #: a process that is not gone this long after it was killed hangs in the kernel
STUCK_CHECK_S = 0.5  #: interval of checks while processes are stuck
_ERROR_MAX = 600  #: characters; a line of this length is written atomically (PIPE_BUF)
_NOT_STARTED = 127  #: exit code of a child that could not execute its program and has written the reason


class Supervisor:
    def __init__(
        self, agent: socket.socket, cgroups: Cgroups | None = None, isolator: Isolator | None = None
    ) -> None:
        self._isolator = isolator or Isolator(Policy())
        self._agent = agent
        self._cgroups = cgroups
        self._usual_files, _ = procs.raise_open_files()  # it keeps one file open per worker process
        self._reader = protocol.FrameReader[protocol.Request](agent)
        self._unsent = bytearray()
        self._settings: Settings | None = None  #: shared by all worker processes
        self._final_report = ""  #: report to send when the agent has died; "": none
        self._until_ns = 0  #: end of the lease, CLOCK_BOOTTIME
        self._long_until_ns: dict[str, int] = {}  #: the ends of the long leases, by token
        self._helpers_until_ns = 0
        self._timer = procs.BootTimer()
        self._tokens: dict[int, str] = {}  #: token of each running child, by pid
        self._pids: dict[str, int] = {}  #: the same, by token
        self._worker_pids: set[int] = set()  #: the running children that are worker processes
        self._prefork_pool = PreforkPool(cgroups, partial(self._fork, procs.fork_for_exec))
        self._forks = forks.Forks()
        self._cgroup_names: dict[int, str] = {}  #: by pid, of the commands that run in preforked children
        #: descriptor of the shared memory, and sandbox, of each worker process
        self._memories: dict[str, tuple[int, str]] = {}
        self._outputs: dict[str, list[int]] = {}  #: see `_keep_output_open`
        self._started: dict[str, tuple[int, int, float]] = {}  #: commands: fence, index, start time
        self._ended: dict[str, protocol.EndedCommand] = {}  #: ended commands that the agent may not know of
        self._graces: dict[int, tuple[int, int]] = {}  #: commands that were not killed: grace (ms), timeout (ns)
        #: exited commands whose process groups are still running: deadline (ns, CLOCK_BOOTTIME), status, usage
        self._draining: dict[int, tuple[int, int, resource.struct_rusage]] = {}
        self._killed: dict[int, float] = {}  #: pid → time of the kill, for killed processes that still exist
        self._exits: dict[
            str, tuple[protocol.ChildEnded, set[int]]
        ] = {}  #: messages to send when these pids are gone
        self._stuck: set[str] = set()  #: children whose stuck processes were reported to the agent
        self._last_kill_s = 0.0  #: when the last process was found and killed
        self._check_at_s: float | None = None  #: time of the next check of the killed processes
        self._unanswered = 0  #: number of `KillChildren` requests that were not answered
        self._wake_r, self._wake_w = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._sigterm = procs.signal_descriptor(signal.SIGTERM)
        self._poll = select.poll()
        for file in (agent, self._wake_r, self._timer, self._sigterm):
            self._poll.register(file, select.POLLIN)
        self._failures_r, self._failures_w = os.pipe2(os.O_CLOEXEC)  #: shared by all children
        os.set_blocking(self._failures_r, False)
        self._failed: dict[str, protocol.StartFailed] = {}  #: children that could not execute their program

    def run(self) -> str:
        """Serve the agent until it has exited, and kill all children. Return the final report for the leader."""
        signal.signal(signal.SIGCHLD, lambda signum, frame: None)
        signal.set_wakeup_fd(self._wake_w, warn_on_full_buffer=False)
        while not self._reader.closed:
            ended = self._wait()
            self._handle_requests()  # before the lease is checked: it may have been renewed
            if procs.boot_ns() >= self._until_ns:
                self._expire()
            has_reaped = ended and self._reap()
            if signal.sigtimedwait([signal.SIGTERM], 0):  # before the exits that it has caused are reported
                self._abandon_tasks()
            if has_reaped or (self._check_at_s is not None and time.monotonic() >= self._check_at_s):
                self._check_killed()
            self._flush()
            self._prefork_pool.adjust(self._until_ns)
        if self._cgroups is not None:
            self._cgroups.kill_all()
        procs.kill_children()  # the reaper removes their cgroups, so that the report is not delayed
        return self._final_report

    def memories(self) -> list[tuple[int, str]]:
        """Return the shared memory descriptor and the sandbox of each worker process. Both may hold results."""
        return list(self._memories.values())

    def ended(self) -> list[protocol.EndedCommand]:
        """Return the commands that ended on their own and that the agent may not have handled."""
        return list(self._ended.values())

    def _wait(self) -> bool:
        """Wait for the next event. Return whether a child may have exited."""
        events = select.POLLIN
        if self._unsent:
            events |= select.POLLOUT
        self._poll.modify(self._agent, events)
        timeout_ms = None
        if self._check_at_s is not None:
            timeout_ms = max(0.0, self._check_at_s - time.monotonic()) * 1_000
        ready = self._poll.poll(timeout_ms)
        ended = (self._wake_r, select.POLLIN) in ready
        if ended:
            os.read(self._wake_r, 4_096)
        return ended

    # ---- messages from the agent

    def _handle_requests(self) -> None:
        """Handle all requests that have arrived.

        On a busy machine, starting a process for each slot takes seconds, and renewals of the lease wait behind these
        requests. The agent would take that silence for a hang, so the supervisor reports its progress."""
        report_at_s = time.monotonic() + BUSY_S
        for request, fds in self._reader.read():
            self._handle(request, fds)
            if time.monotonic() >= report_at_s:
                self._send(protocol.Alive())
                self._flush()
                report_at_s = time.monotonic() + BUSY_S

    def _handle(self, request: protocol.Request, fds: list[int]) -> None:
        match request:
            case protocol.RenewLease(until_ns):
                self._until_ns = max(self._until_ns, until_ns)
                self._timer.arm(self._until_ns)
                self._send(protocol.Alive())
                self._isolator.expire()
            case protocol.SetLongLeases():
                self._set_long_leases(request)
            case protocol.SetUpWorkers(settings):
                self._settings = settings
                os.environ.clear()  # worker processes inherit it
                os.environ |= settings.env
            case protocol.StartWorker() | protocol.StartCommand() | protocol.StartHelper():
                self._start(request, fds)
            case protocol.StartForkServer() | protocol.StartFork():
                self._start(request, fds)
            case protocol.SignalChild(token, signum):
                if token in self._pids:
                    self._started.pop(token, None)  # only the agent knows why it was signaled
                    self._signal(self._pids[token], signum)
            case protocol.KillChildren():
                self._kill_all()
                self._unanswered += 1
                self._check_at_s = 0.0
                self._ended.clear()
                for token in list(self._memories):
                    self._drop_memory(token)
            case protocol.ReleaseChild(token):
                self._drop_memory(token)
                self._ended.pop(token, None)
                if token in self._pids:  # a worker process that is no longer needed
                    self._kill(self._pids[token])
            case protocol.ListPids():
                self._send(protocol.Pids(self._pids))
            case protocol.SetFinalReport(report):
                self._final_report = report
        for fd in fds:
            os.close(fd)

    def _set_long_leases(self, request: protocol.SetLongLeases) -> None:
        self._helpers_until_ns = request.helpers_until_ns
        for token, until_ns in request.until_ns.items():
            if until_ns:
                self._long_until_ns[token] = until_ns
            else:
                self._long_until_ns.pop(token, None)

    def _signal(self, pid: int, signum: int) -> None:
        if pid in self._graces:  # the agent kills the command after its grace period, so its timeout is irrelevant
            self._graces[pid] = self._graces[pid][0], 0
        self._prefork_pool.forget(pid)
        if signum == signal.SIGKILL or pid in self._draining:
            self._kill(pid)
        elif not procs.kill_group(pid, signum):
            procs.kill(pid, signum)  # just forked: it has no process group yet

    def _start(self, request: protocol.Start, fds: list[int], *, is_repeat: bool = False) -> None:
        """Start a child. `is_repeat` means that a preforked child has failed to start it."""
        token = request.token
        until_ns = self._until_ns
        if token.startswith(protocol.HELPER_PREFIX):
            until_ns = max(until_ns, self._helpers_until_ns)
        if procs.boot_ns() >= until_ns:
            self._send(protocol.LeaseExpired((token,)))
            self._refuse(token, "the lease expired")
            return
        self._isolator.prepare(request.sandbox)
        try:
            match request:
                case protocol.StartWorker():
                    pid = self._start_worker(request, fds, partial(self._run_worker, request, fds))
                case protocol.StartFork():
                    pid = self._start_stand_in(request, fds)
                case protocol.StartForkServer():
                    self._keep_output_open(token, fds[3:5])
                    pid = self._fork(os.fork, partial(self._run_fork_server, request, fds))
                    self._forks.servers.add(pid)
                case protocol.StartCommand():
                    pid = self._start_command(request, fds, is_repeat=is_repeat)
                case protocol.StartHelper():
                    self._keep_output_open(token, fds[-2:])
                    pid = self._fork(os.fork, partial(self._run_helper, request, fds))
        except OSError as error:
            self._refuse(token, f"no process could be started: {error.strerror}")
            return
        self._tokens[pid] = token
        self._pids[token] = pid

    def _refuse(self, token: str, reason: str) -> None:
        self._drop_memory(token)
        self._close_output(token)
        self._send(protocol.StartFailed(token, reason))

    def _start_worker(self, request: protocol.Start, fds: list[int], run: Callable[[], None]) -> int:
        self._keep_output_open(request.token, fds[2:4])
        self._memories[request.token] = os.dup(fds[1]), request.sandbox.path
        pid = self._fork(os.fork, run)
        self._worker_pids.add(pid)
        return pid

    def _start_stand_in(self, request: protocol.StartFork, fds: list[int]) -> int:
        server = self._pids.get(request.server, 0)
        pipe = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            pid = self._start_worker(request, fds, partial(self._run_stand_in, request, fds, pipe))
        except OSError:
            os.close(pipe[0])
            raise
        finally:
            os.close(pipe[1])
        self._forks.expect(pid, pipe[0], server)
        return pid

    def _adopt_fork(self, pid: int, *, has_succeeded: bool) -> bool:
        """If an exited child held the place of a forked worker, adopt that worker. Return whether it was adopted."""
        fork = self._forks.successor_of(pid)
        if fork is None or fork in self._tokens:
            return False
        if not has_succeeded or fork in self._killed:
            self._kill(fork)
            return False
        token = self._tokens[fork] = self._tokens.pop(pid)
        self._pids[token] = fork
        self._worker_pids.remove(pid)
        self._worker_pids.add(fork)
        procs.kill(fork, ADOPTED)
        return True

    def _start_command(self, command: protocol.StartCommand, fds: list[int], *, is_repeat: bool) -> int:
        pid = None
        if not is_repeat:
            self._keep_output_open(command.token, fds[:2])
            pid = self._launch(command, fds)
        if pid is None:
            pid = self._fork(procs.fork_for_exec, partial(self._run_command, command, fds))
        if command.task is not None:
            self._started[command.token] = (*command.task, time.monotonic())
        if command.grace_ms:
            timeout_ns = 0
            if command.timeout_ms:
                timeout_ns = procs.boot_ns() + command.timeout_ms * 10**6
            self._graces[pid] = command.grace_ms, timeout_ns
        return pid

    def _launch(self, command: protocol.StartCommand, fds: list[int]) -> int | None:
        """Start a command in a preforked child, if possible, and return its pid."""
        if command.container is not None or command.unpack is not None:
            return None
        enter_sandbox = self._isolator.recipe(command.sandbox)
        if enter_sandbox is None:
            return None
        bounded = self._cgroups is not None and self._cgroups.memory
        recipe = program.recipe(command, fds, self._usual_files, enter_sandbox, bounded=bounded)
        launched = self._prefork_pool.launch(command, fds, recipe)
        if launched is None:
            return None
        pid, cgroup = launched
        self._cgroup_names[pid] = cgroup
        return pid

    def _start_again(self, pid: int, command: protocol.StartCommand, fds: list[int]) -> None:
        """Fork a command whose preforked child has exited without executing the program."""
        del self._tokens[pid], self._pids[command.token]
        self._graces.pop(pid, None)
        self._started.pop(command.token, None)
        cgroup = self._cgroup_names.pop(pid)
        if self._cgroups is not None:
            self._cgroups.end(cgroup)
        self._start(command, fds, is_repeat=True)
        for fd in fds:
            os.close(fd)

    def _fork(self, fork: Callable[[], int], run: Callable[[], None]) -> int:
        """Start a child that calls `run`, and return its pid. Raises OSError."""
        supervisor = os.getpid()
        pid = fork()
        if pid == 0:
            self._run_child(supervisor, run)
        return pid

    def _keep_output_open(self, token: str, write_ends: list[int]) -> None:
        """Open a second read end of the stdout and stderr pipes.

        Otherwise the agent's death would break the pipes, and a task could fail for that reason before it is killed
        and counted as lost."""
        ends = self._outputs[token] = []
        with suppress(OSError):
            ends.extend(os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_NONBLOCK) for fd in write_ends)

    def _close_output(self, token: str) -> None:
        for fd in self._outputs.pop(token, ()):
            os.close(fd)

    # ---- in a new process

    def _run_child(self, supervisor: int, run: Callable[[], None]) -> Never:
        """Set up a child, call `run`, and exit: the child must not return into the supervisor's loop."""
        try:
            os.setsid()
            recipes.die_with_parent(supervisor)
            procs.become_subreaper()
            signal.set_wakeup_fd(-1)
            procs.set_handler(signal.SIGCHLD, procs.DEFAULT_HANDLER)
            procs.set_mask(signal.SIG_UNBLOCK, procs.EXIT_SIGNALS)
            self._prefork_pool.close()
            self._forks.close()
            # Closing them on exec is too late. Before that, a command opens paths that its image can redirect to
            # /proc/self/fd, and any user may open a file in memory that way.
            for fd, _ in self._memories.values():
                os.close(fd)
            run()
            os._exit(0)
        except BaseException:  # noqa: BLE001
            stderr.write_or_drop(traceback.format_exc())
        finally:
            os._exit(70)

    def _run_command(self, command: protocol.StartCommand, fds: list[int]) -> None:
        bounded = self._cgroups is not None and self._cgroups.enter(command.token, command.ulimits.memory_bytes)
        try:
            enter_sandbox = partial(self._isolator.enter, command.sandbox, command.container)
            program.become(command, fds, self._usual_files, enter_sandbox, bounded=bounded)
        except program.CannotExecute as error:
            # all children share the pipe, so each failure is one short line, which `_failure_of` reads
            line = json.dumps([command.token, str(error)[:_ERROR_MAX], error.final], ensure_ascii=False) + "\n"
            os.write(self._failures_w, line.encode(errors="backslashreplace"))
            os._exit(_NOT_STARTED)

    def _replace_files(self, outputs: list[int]) -> None:
        """Set the standard streams and close the supervisor's files, in a child that does not execute a program."""
        for number, fd in enumerate((os.open(os.devnull, os.O_RDONLY), *outputs)):
            os.dup2(fd, number)
            os.close(fd)
        self._agent.close()
        self._timer.close()
        for fd in (self._wake_r, self._wake_w, self._sigterm, self._failures_r, self._failures_w):
            os.close(fd)
        for other in list(self._outputs):
            self._close_output(other)

    def _run_helper(self, request: protocol.StartHelper, fds: list[int]) -> None:
        self._replace_files(fds[1:])
        gc.enable()
        self._isolator.enter(request.sandbox)
        self._isolator.close()
        helpers.run(request.call, fds[0])

    def _prepare_python(self, request: protocol.Start, outputs: list[int]) -> Settings:
        """Prepare a child for the Python code of users."""
        assert self._settings is not None
        procs.set_handler(signal.SIGINT, signal.default_int_handler)  # the default of Python
        self._replace_files(outputs)
        gc.enable()
        own = request.sandbox
        return replace(self._settings, sandbox=own.path, work_dir=own.work_dir, shares_work_dir=own.shares_work_dir)

    def _with_cgroup(self, settings: Settings, token: str) -> Settings:
        """Return a new worker's settings with a cgroup, in which it can limit its memory once it knows its job."""
        if self._cgroups is None or not self._cgroups.memory:
            return settings
        if self._isolator.changes_user:
            return replace(settings, lent=self._cgroups.lend(token))
        # entering a cgroup takes time, and most jobs have no limit
        return replace(settings, cgroup=f"{self._cgroups.path}/{token}")

    def _enter_sandbox(self, sandbox: SandboxSpec, container: Container | None = None) -> None:
        self._isolator.enter(sandbox, container)
        self._isolator.close()
        procs.limit_open_files(self._usual_files)  # after the supervisor's files were closed

    def _run_fork_server(self, request: protocol.StartForkServer, fds: list[int]) -> None:
        from tiflow.exec.worker.fork_server import ForkServer  # late, because it needs asyncio

        settings = self._prepare_python(request, fds[3:5])
        settings = self._with_cgroup(settings, request.token)
        self._enter_sandbox(request.sandbox)
        if request.has_interpreter:
            interpreter_entry.execute(fds[-1], fds[:3], settings)
        fork = ForkServer(fds, settings).serve()
        worker.serve(*fork)

    def _run_stand_in(self, request: protocol.StartFork, fds: list[int], pipe: tuple[int, int]) -> None:
        os.close(pipe[0])
        settings = self._prepare_python(request, fds[2:4])
        settings = self._with_cgroup(settings, request.token)
        move_to_cgroup = None
        if self._cgroups is not None and settings.lent:  # the fork must leave the cgroup of its server
            move_to_cgroup = partial(self._cgroups.move, source=request.server, target=request.token)
        fork = forks.order(fds[4], pipe[1], move_to_cgroup)
        if fork is None:
            self._enter_sandbox(request.sandbox)
            if request.has_interpreter:
                interpreter_entry.execute(fds[-1], fds[:2], settings)
            worker.serve(fds[0], fds[1], settings)
        self._isolator.give_streams(request.sandbox)
        forks.hand_over(fork, fds[:2], settings)

    def _run_worker(self, request: protocol.StartWorker, fds: list[int]) -> None:
        settings = self._prepare_python(request, fds[2:4])
        bounded = False
        if request.container is None:
            settings = self._with_cgroup(settings, request.token)
        elif self._cgroups is not None and self._cgroups.memory:
            bounded = self._cgroups.enter(request.token, request.ulimits.memory_bytes)
        self._enter_sandbox(request.sandbox, request.container)
        if request.has_interpreter:
            interpreter_entry.execute(fds[-1], fds[:2], settings)
        if request.container is not None:
            argv = image_entry.command(fds[0], fds[1], replace(settings, is_limited=True))
            recipes.follow(program.limits(request.ulimits, self._usual_files, bounded=bounded))
            try:
                program.execute(argv, request.container.env)
            except (OSError, program.CannotExecute) as error:
                stderr.write_or_drop(image_entry.UNUSABLE % f"python3 cannot be started: {error}" + "\n")
                if isinstance(error, OSError) and error.errno in program.TRANSIENT:
                    os._exit(1)
                os._exit(image_entry.UNUSABLE_EXIT_CODE)
        worker.serve(fds[0], fds[1], settings)

    # ---- end of processes

    def _kill(self, pid: int) -> None:
        """Kill a child. Its descendants become children of this process when it is gone."""
        if pid in self._tokens:
            self._started.pop(self._tokens[pid], None)  # its exit code is not its outcome
        self._graces.pop(pid, None)
        self._prefork_pool.forget(pid)
        if pid in self._draining:
            self._draining[pid] = (0, *self._draining[pid][1:])
            self._check_at_s = 0.0
            return
        if pid not in self._killed:
            self._killed[pid] = self._last_kill_s = now_s = time.monotonic()
            self._check_at_s = min(now_s + CHECK_S, self._check_at_s or math.inf)
        procs.kill(pid, signal.SIGKILL)

    def _kill_all(self) -> None:
        if self._cgroups is not None:
            self._cgroups.kill_all()
        for pid in self._tokens:
            self._kill(pid)
        self._prefork_pool.stop()

    def _expire(self) -> None:
        """Kill the children that have no long lease, or whose long lease has ended too."""
        now_ns = procs.boot_ns()
        ends_ns = {pid: self._long_lease_end_ns(pid) for pid in self._tokens if pid not in self._killed}
        next_ns = min((end_ns for end_ns in ends_ns.values() if end_ns > now_ns), default=0)
        self._timer.arm(next_ns)
        expired = [pid for pid, end_ns in ends_ns.items() if end_ns <= now_ns]
        if not expired:
            return
        if not next_ns:
            self._kill_all()
        for pid in expired:
            self._kill(pid)
        self._send(protocol.LeaseExpired(tuple(self._tokens[pid] for pid in expired)))

    def _long_lease_end_ns(self, pid: int) -> int:
        token = self._tokens[pid]
        if pid in self._forks.servers or token.startswith(protocol.HELPER_PREFIX):
            return self._helpers_until_ns
        return self._long_until_ns.get(token, 0)

    def _abandon_tasks(self) -> None:
        """Treat SIGTERM like the end of the lease. The agent never sends it, so a service manager has signaled all
        processes of the executor, and a task that exits with 0 now may not have done its work."""
        self._kill_all()
        self._ended.clear()
        self._send(protocol.LeaseExpired())

    def _reap(self) -> bool:
        """Reap the exited children. Return whether there were any."""
        ended = False
        with suppress(ChildProcessError):
            while (dead := os.wait4(-1, os.WNOHANG))[0]:
                ended = True
                was_killed = self._killed.pop(dead[0], None) is not None
                if self._adopt_fork(dead[0], has_succeeded=not (was_killed or dead[1])):
                    continue
                unstarted = self._prefork_pool.take_back(dead[0])
                if unstarted is not None:
                    self._start_again(dead[0], *unstarted)
                elif dead[0] in self._tokens:
                    self._note_or_drain(*dead)
                elif dead[0] == self._prefork_pool.server_pid:
                    self._prefork_pool.stop()
        return ended

    def _note_or_drain(self, pid: int, status: int, used: resource.struct_rusage) -> None:
        grace_ms, timeout_ns = self._graces.pop(pid, (0, 0))
        if not (grace_ms and procs.kill_group(pid, 0)):
            self._note_exit(pid, status, used)
            return
        now_ns = procs.boot_ns()
        until_ns = now_ns + grace_ms * 10**6
        if timeout_ns:  # the wait must not cause a timeout
            until_ns = min(until_ns, (now_ns + timeout_ns) // 2)
        self._draining[pid] = until_ns, status, used

    def _check_draining(self) -> None:
        for pid, (until_ns, status, used) in list(self._draining.items()):
            is_running = procs.kill_group(pid, 0)
            if not is_running or procs.boot_ns() >= until_ns:
                del self._draining[pid]
                self._note_exit(pid, status, used, is_cut=is_running and until_ns > 0)

    def _note_exit(self, pid: int, status: int, used: resource.struct_rusage, *, is_cut: bool = False) -> None:
        """Record a child's exit. `is_cut` means that some processes of a command outlasted its grace period."""
        token = self._tokens.pop(pid)
        del self._pids[token]
        self._close_output(token)
        exited = self._measure(pid, token, status, used, is_cut=is_cut)
        started = self._started.pop(token, None)
        failure = self._failure_of(token) if exited.exit_code == _NOT_STARTED else None
        if started is not None and failure is None:
            fence, index, since_s = started
            run_us = int((time.monotonic() - since_s) * 1e6)
            self._ended[token] = protocol.EndedCommand(exited, fence, index, run_us)
        self._exits[token] = failure or exited, set()

    def _measure(
        self, pid: int, token: str, status: int, used: resource.struct_rusage, *, is_cut: bool
    ) -> protocol.Exited:
        """Remove the cgroup of an exited child, and return the child's exit status with its resource usage."""
        cpu_us = int((used.ru_utime + used.ru_stime) * 1e6)
        memory_bytes = used.ru_maxrss << 10
        is_worker = pid in self._worker_pids
        self._worker_pids.discard(pid)
        cgroup = self._cgroup_names.pop(pid, token)
        usage = self._cgroups.end(cgroup) if self._cgroups is not None else None
        if usage is None:
            return protocol.Exited(token, status, cpu_us, memory_bytes, is_cut)
        if not is_worker:  # worker processes measure each of their tasks
            cpu_us = usage.cpu_us or cpu_us
            memory_bytes = usage.memory_bytes or memory_bytes
        return protocol.Exited(token, status, cpu_us, memory_bytes, is_cut, usage.oom, usage.limit_bytes)

    def _failure_of(self, token: str) -> protocol.StartFailed | None:
        """Return why a child could not execute its program, or None if the program itself had this exit code."""
        with suppress(BlockingIOError):
            for line in os.read(self._failures_r, 1 << 16).splitlines():  # the capacity of a pipe
                with suppress(ValueError, TypeError, RecursionError):  # a task of the same user can open the pipe
                    failure = protocol.StartFailed(*json.loads(line))
                    self._failed[failure.token] = failure
        return self._failed.pop(token, None)

    def _check_killed(self) -> None:
        """Kill the processes that exited children left behind, and report each child whose processes are all gone.

        /proc may omit a child while another one exits; that exit triggers another check."""
        self._check_draining()
        if self._cgroups is not None:
            self._cgroups.sweep()
        fork_server = self._prefork_pool.server_pid
        strays = {pid for pid in procs.children() if pid not in self._tokens and pid != fork_server}
        if strays:
            spared = {*self._draining, *self._graces}  # a command may have exited since `_reap`
            spared.add(fork_server)  # the group of the preforked children that have no command
            spared |= self._forks.servers - self._killed.keys()  # the groups of the forks that await adoption
            strays = {pid for pid in strays if os.getpgid(pid) not in spared}
        new = strays - self._killed.keys()
        for pid in new:
            self._kill(pid)
        now_s = time.monotonic()
        for pid, since_s in self._killed.items():
            if now_s - since_s >= KILL_TREE_S:  # while it hangs, its descendants do not become our children
                procs.kill_tree(pid)
        for token, (exit, left) in list(self._exits.items()):
            left |= new
            left &= strays
            if not left:
                del self._exits[token]
                self._stuck.discard(token)
                self._send(exit)
        self._report_stuck(now_s)
        if self._unanswered and (not self._killed or now_s - self._last_kill_s >= CLEAN_S_MAX):
            self._send(protocol.AllKilled(), times=self._unanswered)
            self._unanswered = 0
        self._check_at_s = None
        if self._killed or (self._cgroups is not None and self._cgroups.needs_sweep):
            self._check_at_s = now_s + (CHECK_S if now_s - self._last_kill_s < STUCK_S else STUCK_CHECK_S)
        if self._draining:  # a process may leave its group without a signal
            self._check_at_s = now_s + CHECK_S

    def _report_stuck(self, now_s: float) -> None:
        stuck = {pid for pid, since_s in self._killed.items() if now_s - since_s >= STUCK_S}
        if not stuck:
            return
        left = {token: left for token, (_, left) in self._exits.items()}
        for token, pids in (left | {token: {pid} for token, pid in self._pids.items()}).items():
            if pids & stuck and token not in self._stuck:
                self._stuck.add(token)
                self._send(protocol.Stuck(token, list(map(procs.name, pids & stuck))))

    def _drop_memory(self, token: str) -> None:
        if token in self._memories:
            os.close(self._memories.pop(token)[0])

    def _send(self, message: protocol.Response, times: int = 1) -> None:
        self._unsent += protocol.frame(message) * times

    def _flush(self) -> None:
        try:
            while self._unsent:
                sent = self._agent.send(self._unsent, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                del self._unsent[:sent]
        except BlockingIOError:
            pass
        except ConnectionError:
            self._unsent.clear()  # the next read detects that the agent is gone


def salvage_file(ended: list[protocol.EndedCommand]) -> int:
    """Return the descriptor of a file with ended commands for the reporter; they may not fit on its command line."""
    fd = memory_file("tiflow-ended")
    with os.fdopen(os.dup(fd), "wb") as file:
        file.write(msgspec.json.encode(ended))
    return fd
