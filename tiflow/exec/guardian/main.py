"""The process that forks all tasks and kills them in time.

An agent that hangs or is stopped cannot kill its tasks. The guardian does it instead: a small process with one thread
that uses the standard library only. It knows when the lease expires, and never extends the lease itself. When the
lease expires or the agent exits, it kills all its descendants; no task starts after that. When the agent has exited
and all children are dead, the guardian becomes the reporter, which informs the leader.

The guardian never waits for a child. Steps that may hang when a command starts, for example entering a directory on a
network file system, run in the new process (`program.py`). Each child is a subreaper: processes that its program
starts remain its descendants, even daemons, and become children of the guardian when it exits. So the guardian kills
every child that it has not started itself, and reports the end of a task when all of these are gone.
If a command exits on its own, the rest of its process group gets the grace period first: `tee` may still be writing.

    agent → guardian   settings (of worker processes), lease, worker, command, helper, signal, kill_all, pids,
                       farewell (the final report, to be sent when the agent has died),
                       read (the agent has all data of a child; kill it if it is alive)
    guardian → agent   exit (a child and its descendants are gone), error (it could not be started),
                       stuck (it was killed, but hangs in the kernel), lapsed (the lease has expired),
                       clean (everything was killed), alive (reply to each lease), pids
"""

import fcntl
import gc
import importlib
import itertools
import json
import math
import os
import resource
import select
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Never

from tiflow.base import stderr
from tiflow.base.files import memory_file
from tiflow.exec.guardian import launchers, program
from tiflow.exec.guardian.launchers import Launcher, Launchers
from tiflow.exec.linux import cgroups, guardian_protocol, procs
from tiflow.exec.linux.cgroups import Cgroups
from tiflow.exec.linux.guardian_protocol import Message
from tiflow.exec.linux.task_user import TaskUser
from tiflow.exec.sandbox.entry import Sandbox
from tiflow.exec.sandbox.policy import Policy

if TYPE_CHECKING:  # slow to import: `main` does it after the reaper was forked
    from tiflow.exec.worker.main import Settings

CHECK_S = 0.01  #: interval of checks whether killed processes are gone
KILL_TREE_S = 0.1  #: descendants of a killed process are killed, too, if it is not gone after this time
CLEAN_S_MAX = 0.2  #: `kill_all` is answered at the latest this long after the last process was found and killed
STUCK_S = 1.0  #: a process that is not gone this long after it was killed hangs in the kernel
STUCK_CHECK_S = 0.5  #: interval of checks while processes are stuck
WARM_UPS = 10  #: Python specializes code that has run this often, which worker processes then need not do
_ERROR_MAX = 600  #: characters; a line of this length is written atomically (PIPE_BUF)
_NOT_STARTED = 127  #: exit code of a child that could not execute its program and has written the reason
_MEASURES = ("cpu_us", "memory_bytes")
_EXIT_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class Guardian:
    def __init__(self, agent: socket.socket, cgroups: Cgroups | None = None, sandbox: Sandbox | None = None) -> None:
        self._sandbox = sandbox or Sandbox(Policy())
        self._agent = agent
        self._cgroups = cgroups
        self._usual_files, _ = procs.raise_open_files()  # it keeps one file open per worker process
        self._reader = guardian_protocol.Reader(agent)
        self._unsent = bytearray()
        self._settings: Settings | None = None  #: of all worker processes
        self._final_report = ""  #: report to send when the agent has died; "": none
        self._until_ns = 0  #: end of the lease, CLOCK_BOOTTIME
        self._timer = procs.BootTimer()
        self._tokens: dict[int, str] = {}  #: token of each running child, by pid
        self._pids: dict[str, int] = {}  #: the same, by token
        self._launchers = Launchers()
        self._launcher_numbers = itertools.count(1)
        self._cgroup_names: dict[int, str] = {}  #: by pid, of processes that were forked as launchers
        self._memories: dict[str, tuple[int, str]] = {}  #: of worker processes: shared memory (descriptor), box
        self._outputs: dict[str, list[int]] = {}  #: see `_keep_output_open`
        self._started: dict[str, tuple[int, int, float]] = {}  #: commands: placement, index, start time
        self._ended: dict[str, Message] = {}  #: ended commands that the agent may not know of
        self._graces: dict[int, tuple[int, int]] = {}  #: commands that were not signaled: grace (ms), timeout (ns)
        #: exited commands whose process groups still run: end of the wait (ns, CLOCK_BOOTTIME), status, usage
        self._draining: dict[int, tuple[int, int, resource.struct_rusage]] = {}
        self._killed: dict[int, float] = {}  #: pid → kill time, of killed processes that are not gone
        self._exits: dict[str, tuple[Message, set[int]]] = {}  #: messages to send when these pids are gone
        self._stuck: set[str] = set()  #: children whose stuck processes were reported to the agent
        self._last_kill_s = 0.0  #: when the last process was found and killed
        self._check_at_s: float | None = None  #: time of the next check of the killed processes
        self._unanswered = 0  #: number of `kill_all` requests that were not answered
        self._wake_r, self._wake_w = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._poll = select.poll()
        for file in (agent, self._wake_r, self._timer):
            self._poll.register(file, select.POLLIN)
        self._failures_r, self._failures_w = os.pipe2(os.O_CLOEXEC)  #: shared by all children
        os.set_blocking(self._failures_r, False)
        self._failed: dict[str, Message] = {}  #: children that could not execute their program

    def run(self) -> str:
        """Serve the agent until it has exited, and kill all children. Return the final report for the leader."""
        signal.signal(signal.SIGCHLD, lambda signum, frame: None)
        signal.set_wakeup_fd(self._wake_w, warn_on_full_buffer=False)
        while not self._reader.closed:
            ended = self._wait()
            for message, fds in self._reader.read():  # before the lease is checked: it may have been renewed
                self._handle(message, fds)
            if procs.boot_ns() >= self._until_ns:
                self._expire()
            if (ended and self._reap()) or (self._check_at_s is not None and time.monotonic() >= self._check_at_s):
                self._check_killed()
            self._flush()
            if not self._launchers.wanted:
                self._kill_launchers()
            elif self._started and not ended and not self._unanswered and procs.boot_ns() < self._until_ns:
                self._fork_launchers()
        if self._cgroups is not None:
            self._cgroups.kill_all()
        procs.kill_children()  # the reaper removes their cgroups, so that the report is not delayed
        return self._final_report

    def memories(self) -> list[tuple[int, str]]:
        """Return the shared memory (a descriptor) and the box of each worker process, which may have results."""
        return list(self._memories.values())

    def ended(self) -> list[Message]:
        """Return the `exit` messages of commands that ended on their own and that the agent may not have handled."""
        return list(self._ended.values())

    def _wait(self) -> bool:
        """Wait for the next event. Return whether a child may have exited."""
        self._poll.modify(self._agent, select.POLLIN | (select.POLLOUT if self._unsent else 0))
        left_s = None if self._check_at_s is None else max(0.0, self._check_at_s - time.monotonic())
        ready = self._poll.poll(None if left_s is None else left_s * 1_000)
        ended = (self._wake_r, select.POLLIN) in ready
        if ended:
            os.read(self._wake_r, 4_096)
        return ended

    # ---- messages of the agent

    def _handle(self, message: Message, fds: list[int]) -> None:
        match message["op"]:
            case "lease":
                self._until_ns = max(self._until_ns, message["until_ns"])
                self._timer.arm(self._until_ns)
                self._send({"op": "alive"})
                self._sandbox.expire()
            case "settings":
                self._set_up_workers(message["settings"])
            case "worker" | "command" | "helper" if procs.boot_ns() >= self._until_ns:
                self._send({"op": "lapsed"})
                self._send({"op": "error", "token": message["token"], "error": "the lease expired", "final": False})
            case "worker" | "command" | "helper":
                self._start(message, fds)
            case "signal":
                pid = self._pids.get(message["token"])
                if pid is not None:
                    self._started.pop(message["token"], None)  # only the agent knows why it was signaled
                    self._signal(pid, message["signal"])
            case "kill_all":
                self._kill_all()
                self._unanswered += 1
                self._check_at_s = 0.0
                self._ended.clear()
                for token in list(self._memories):
                    self._drop_memory(token)
            case "read":
                self._drop_memory(message["token"])
                self._ended.pop(message["token"], None)
                if (pid := self._pids.get(message["token"])) is not None:  # a worker process that is no longer needed
                    self._kill(pid)
            case "pids":
                self._send({"op": "pids", "pids": self._pids})
            case "farewell":
                self._final_report = message["report"]
        for fd in fds:
            os.close(fd)

    def _set_up_workers(self, settings: Message) -> None:
        """Decode the settings once, not in each worker process."""
        from tiflow.exec.worker import main as worker

        self._settings = worker.settings_of(settings)
        os.environ.clear()  # worker processes inherit it
        os.environ |= self._settings.env

    def _signal(self, pid: int, signum: int) -> None:
        self._graces.pop(pid, None)
        if signum == signal.SIGKILL or pid in self._draining:
            self._kill(pid)
        elif not procs.kill_group(pid, signum):
            procs.kill(pid, signum)  # just forked: it has no process group yet

    def _start(self, order: Message, fds: list[int]) -> None:
        """Fork a child. `fds` of a worker process: socket, memory, stdout, stderr; of a command: see program.py; of a
        helper: the file for its reply, stdout, stderr."""
        token, guardian = order["token"], os.getpid()
        self._keep_output_open(token, fds[:2] if order["op"] == "command" else fds[-2:])
        self._sandbox.prepare(order["box"])
        try:
            if order["op"] == "worker":
                self._memories[token] = os.dup(fds[1]), order["box"]["path"]
                pid = os.fork()
            elif order["op"] == "helper":
                pid = os.fork()
            elif (launcher := self._launchers.launch(order, fds)) is not None:
                pid = launcher.pid
            else:
                pid = procs.fork_for_exec()
        except OSError as error:
            self._drop_memory(token)
            self._close_output(token)
            reason = f"no process could be started: {error.strerror}"
            self._send({"op": "error", "token": token, "error": reason, "final": False})
            return
        if pid == 0:
            run = {"worker": self._run_worker, "command": self._run_command, "helper": self._run_helper}[order["op"]]
            self._run_child(guardian, lambda: run(order, fds))
        if "task" in order:
            self._started[token] = (*order["task"], time.monotonic())
        if order.get("grace_ms"):
            self._graces[pid] = (
                order["grace_ms"],
                order["timeout_ms"] and procs.boot_ns() + order["timeout_ms"] * 10**6,
            )
        self._tokens[pid] = token
        self._pids[token] = pid

    def _keep_output_open(self, token: str, write_ends: list[int]) -> None:
        """Open a second read end of the pipes of stdout and stderr. Without it, the death of the agent would break
        them, and a task could fail for that reason before it is killed and counted as lost."""
        ends = self._outputs[token] = []
        with suppress(OSError):
            ends.extend(os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_NONBLOCK) for fd in write_ends)

    def _close_output(self, token: str) -> None:
        for fd in self._outputs.pop(token, ()):
            os.close(fd)

    def _fork_launchers(self) -> None:
        guardian = os.getpid()
        with suppress(OSError):  # then the next command forks, and reports the error
            while len(self._launchers.ready) < launchers.READY_MAX:
                name = f"l{next(self._launcher_numbers)}"
                near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                with far:
                    pid = procs.fork_for_exec()
                    self._launchers.ready[pid] = Launcher(pid, near)
                    if pid == 0:
                        self._run_child(guardian, partial(self._run_launcher, name, far))
                self._cgroup_names[pid] = name

    # ---- in a new process

    def _run_child(self, guardian: int, run: Callable[[], None]) -> Never:
        """Set up a child, call `run`, and exit: the child must not return into the guardian's loop."""
        try:
            os.setsid()
            procs.die_with_parent(guardian)
            procs.become_subreaper()
            signal.set_wakeup_fd(-1)
            procs.set_handler(signal.SIGCHLD, procs.DEFAULT_HANDLER)
            procs.set_mask(signal.SIG_UNBLOCK, _EXIT_SIGNALS)
            self._launchers.close_sockets()
            run()
            os._exit(0)
        except BaseException:  # noqa: BLE001
            stderr.write_or_drop(traceback.format_exc())
        finally:
            os._exit(70)

    def _run_command(self, order: Message, fds: list[int]) -> None:
        bounded = self._cgroups is not None and self._cgroups.enter(order["token"], order["limits"]["memory_bytes"])
        self._execute(order, fds, bounded=bounded)

    def _run_launcher(self, name: str, sock: socket.socket) -> None:
        bounded = self._cgroups is not None and self._cgroups.enter(name, 0)
        order, fds = launchers.receive(sock)
        if self._cgroups is not None and bounded and (memory_bytes := order["limits"]["memory_bytes"]):
            try:
                cgroups.limit_memory(f"{self._cgroups.path}/{name}", memory_bytes)
            except OSError:
                bounded = False
        self._execute(order, fds, bounded=bounded)

    def _execute(self, order: Message, fds: list[int], *, bounded: bool) -> None:
        try:
            program.become(order, fds, self._usual_files, lambda: self._sandbox.enter(order["box"]), bounded=bounded)
        except program.CannotStart as error:
            failure = {"op": "error", "token": order["token"], "error": str(error)[:_ERROR_MAX], "final": error.final}
            line = json.dumps(failure, ensure_ascii=False) + "\n"
            os.write(self._failures_w, line.encode(errors="backslashreplace"))
            os._exit(_NOT_STARTED)

    def _replace_files(self, outputs: list[int]) -> None:
        """Set the standard streams and close the guardian's files, in a child that does not execute a program."""
        for number, fd in enumerate((os.open(os.devnull, os.O_RDONLY), *outputs)):
            os.dup2(fd, number)
            os.close(fd)
        self._agent.close()
        self._timer.close()
        for fd in (self._wake_r, self._wake_w, self._failures_r, self._failures_w):
            os.close(fd)
        for fd, _ in self._memories.values():
            os.close(fd)
        for other in list(self._outputs):
            self._close_output(other)

    def _run_helper(self, order: Message, fds: list[int]) -> None:
        from tiflow.exec.guardian import helpers

        self._replace_files(fds[1:])
        gc.enable()
        self._sandbox.enter(order["box"])
        self._sandbox.close()
        helpers.run(order["function"], order["arguments"], fds[0])

    def _run_worker(self, order: Message, fds: list[int]) -> None:
        from tiflow.exec.worker import main as worker

        assert self._settings is not None
        token = order["token"]
        procs.set_handler(signal.SIGINT, signal.default_int_handler)  # the default of Python
        self._replace_files(fds[2:])
        gc.enable()
        box, cgroup, lent = order["box"]["path"], "", tuple[int, ...]()
        if self._cgroups is not None and self._cgroups.memory:
            if self._sandbox.changes_user:
                lent = self._cgroups.lend(token)
            else:  # to enter a cgroup takes time, and most jobs have no limit
                cgroup = f"{self._cgroups.path}/{token}"
        self._sandbox.enter(order["box"])
        self._sandbox.close()
        procs.limit_open_files(self._usual_files)  # after the guardian's files were closed
        settings = self._settings.of(token, box, cgroup, lent, preloads=order.get("preloads", True))
        worker.serve(fds[0], fds[1], settings)

    # ---- end of processes

    def _kill(self, pid: int) -> None:
        """Kill a child. Its descendants become children of this process when it is gone."""
        self._graces.pop(pid, None)
        if pid in self._draining:
            self._draining[pid] = (0, *self._draining[pid][1:])
            self._started.pop(self._tokens[pid], None)  # its exit code is not its outcome
            self._check_at_s = 0.0
            return
        if pid not in self._killed:
            self._killed[pid] = self._last_kill_s = now_s = time.monotonic()
            self._check_at_s = min(now_s + CHECK_S, self._check_at_s or math.inf)
        procs.kill(pid, signal.SIGKILL)

    def _kill_launchers(self) -> None:
        for pid in list(self._launchers.ready):
            self._launchers.remove(pid)
            self._kill(pid)

    def _kill_all(self) -> None:
        self._kill_launchers()
        if self._cgroups is not None:
            self._cgroups.kill_all()
        for pid in self._tokens:
            self._kill(pid)

    def _expire(self) -> None:
        self._timer.arm(0)
        if self._tokens.keys() - self._killed.keys():
            self._kill_all()
            self._send({"op": "lapsed"})

    def _reap(self) -> bool:
        """Reap the exited children. Return whether there were any."""
        ended = False
        with suppress(ChildProcessError):
            while (dead := os.wait4(-1, os.WNOHANG))[0]:
                ended = True
                self._killed.pop(dead[0], None)
                if dead[0] in self._tokens:
                    self._note_or_drain(*dead)
                elif dead[0] in self._cgroup_names:
                    self._forget_launcher(dead[0])
        return ended

    def _forget_launcher(self, pid: int) -> None:
        if pid in self._launchers.ready:
            self._launchers.remove(pid)
        name = self._cgroup_names.pop(pid)
        if self._cgroups is not None:
            self._cgroups.end(name)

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
        """`is_cut`: whether other processes of a command still ran at the end of its grace period."""
        token = self._tokens.pop(pid)
        del self._pids[token]
        self._close_output(token)
        exit: Message = {"op": "exit", "token": token, "status": status}
        exit |= {"cpu_us": int((used.ru_utime + used.ru_stime) * 1e6), "memory_bytes": used.ru_maxrss << 10}
        if is_cut:
            exit["cut"] = True
        cgroup = self._cgroup_names.pop(pid, token)
        usage = self._cgroups.end(cgroup) if self._cgroups is not None else None
        if usage is not None and not token.startswith("w"):  # worker processes measure each of their tasks
            exit |= {name: value for name, value in usage._asdict().items() if value and name in _MEASURES}
        if usage is not None and usage.oom:
            exit |= {"oom": True, "limit_bytes": usage.limit_bytes}
        started = self._started.pop(token, None)
        failure = self._failure_of(token) if os.waitstatus_to_exitcode(status) == _NOT_STARTED else None
        if started is not None and failure is None:
            placement, index, since_s = started
            run_us = int((time.monotonic() - since_s) * 1e6)
            self._ended[token] = exit | {"placement": placement, "index": index, "run_us": run_us}
        self._exits[token] = failure or exit, set()

    def _failure_of(self, token: str) -> Message | None:
        """Return the message of a child that could not execute its program; None: the program had this exit code."""
        with suppress(BlockingIOError):
            for line in os.read(self._failures_r, 1 << 16).splitlines():  # the capacity of a pipe
                failure = json.loads(line)
                self._failed[failure["token"]] = failure
        return self._failed.pop(token, None)

    def _check_killed(self) -> None:
        """Kill the processes that exited children have left, and report children that have none left.

        /proc may omit a child while another one exits; that exit triggers another check."""
        self._check_draining()
        if self._cgroups is not None:
            self._cgroups.sweep()
        strays = {pid for pid in procs.children() if pid not in self._tokens and pid not in self._cgroup_names}
        if strays:
            spared = self._draining.keys() | self._graces.keys()  # a command may have exited since `_reap`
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
            self._send({"op": "clean"}, times=self._unanswered)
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
                self._send({"op": "stuck", "token": token, "processes": list(map(procs.name, pids & stuck))})

    def _drop_memory(self, token: str) -> None:
        if token in self._memories:
            os.close(self._memories.pop(token)[0])

    def _send(self, message: Message, times: int = 1) -> None:
        self._unsent += guardian_protocol.encode(message) * times

    def _flush(self) -> None:
        try:
            while self._unsent:
                sent = self._agent.send(self._unsent, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                del self._unsent[:sent]
        except BlockingIOError:
            pass
        except ConnectionError:
            self._unsent.clear()  # the next read detects that the agent is gone


def _fork_reaper(agent: socket.socket, lock: int, cgroup: str) -> None:
    """Fork: the child returns and becomes the guardian, the parent becomes the reaper.

    If guardian and agent are killed together, their tasks become children of the reaper, which kills them. Until then
    it keeps the data directory locked, and continues the guardian if that is stopped. Finally it removes `cgroup`."""
    procs.become_subreaper()
    guardian = os.fork()
    if guardian == 0:
        procs.become_subreaper()
        return
    agent.close()
    while os.WIFSTOPPED(os.waitpid(guardian, os.WUNTRACED)[1]):
        procs.kill(guardian, signal.SIGCONT)  # a task may have stopped it; tasks would not be killed in time
    if procs.kill_children():
        fcntl.flock(lock, fcntl.LOCK_UN)  # explicitly: a process that hangs in the kernel has it open, too
    elif cgroup:
        cgroups.clear(cgroup)
    os._exit(0)


def salvage_file(ended: list[Message]) -> int:
    """Return the descriptor of a file with ended commands for the reporter; they may not fit on its command line."""
    fd = memory_file("tiflow-ended")
    with os.fdopen(os.dup(fd), "wb") as file:
        file.write(json.dumps(ended).encode())
    return fd


def main() -> None:
    """Run the guardian and its reaper.

    Arguments: descriptors of the agent's socket and of the data directory's lock; the directory of the cgroups,
    whether they limit memory, and their limit on threads (each empty without cgroups); the `Policy` as JSON; the
    user of tasks (empty: the same)."""
    agent = socket.socket(fileno=int(sys.argv[1]))
    environ = dict(os.environ)
    lock = int(sys.argv[2])
    path, memory, threads_max, policy, user = sys.argv[3:]
    for fd in (agent.fileno(), lock):
        os.set_inheritable(fd, False)  # not for programs; worker processes do not exec, and keep the lock
    # the guardian exits with the agent. Signals are blocked, not ignored, so that a starting child gets its own
    signal.pthread_sigmask(signal.SIG_BLOCK, _EXIT_SIGNALS)
    executor = [os.getppid(), os.getpid()]
    _fork_reaper(agent, lock, path)
    executor.append(os.getpid())
    import tiflow.exec.guardian.helpers
    import tiflow.exec.worker.calls
    import tiflow.exec.worker.main  # once, not in each worker process

    importlib.import_module(
        tiflow.exec.worker.functions.DURABLE.partition(":")[0]
    )  # also has the decorators of tasks
    for _ in range(WARM_UPS):
        tiflow.exec.worker.main.warm_up()
    gc.collect()
    gc.disable()  # a collection would copy pages shared with worker processes; the main loop creates no cycles
    gc.freeze()
    found = Cgroups(path, memory=bool(memory), threads_max=int(threads_max)) if path else None
    sandbox = Sandbox(Policy(*json.loads(policy)), TaskUser.named(user) if user else None, executor)
    if user:  # its tasks could release the lock, or fill its file
        sandbox.private.append(lock)
    guardian = Guardian(agent, found, sandbox)
    try:
        final_report = guardian.run()
    except Exception:  # noqa: BLE001  exit even if stderr is blocked: only then are the tasks killed
        stderr.write_or_drop(traceback.format_exc())
        os._exit(70)
    if final_report:
        memories, ended = guardian.memories(), salvage_file(guardian.ended())
        for fd in (lock, ended, *(fd for fd, _ in memories)):
            os.set_inheritable(fd, True)  # with the lock: the next executor waits for the report
        arguments = (final_report, str(ended), *(f"{fd}:{box}" for fd, box in memories))
        os.execve(sys.executable, procs.tiflow_program("reports.reporter", *arguments), environ)


if __name__ == "__main__":
    main()
