"""Startup and shutdown of the supervisor process.

The reaper is forked first, while only the standard library is loaded, because it lives as long as the executor and
should use little memory. Then the supervisor imports everything that worker processes need, so that they share it.
"""

import fcntl
import gc
import importlib
import json
import os
import signal
import socket
import sys
import traceback

from tiflow.base import stderr
from tiflow.exec.linux import cgroups, procs

WARM_UPS = 10  #: Python specializes code after this many runs, which saves worker processes that work


def _fork_reaper(agent: socket.socket, lock: int, cgroup: str) -> None:
    """Fork: the child returns and becomes the supervisor, the parent becomes the reaper.

    If supervisor and agent are killed together, their tasks become children of the reaper, which kills them. Until
    then the reaper keeps the data directory locked, and resumes the supervisor if it is stopped. Finally the reaper
    removes `cgroup`."""
    procs.become_subreaper()
    supervisor = os.fork()
    if supervisor == 0:
        procs.become_subreaper()
        return
    agent.close()
    while os.WIFSTOPPED(os.waitpid(supervisor, os.WUNTRACED)[1]):
        procs.kill(supervisor, signal.SIGCONT)  # a task may have stopped it; tasks would not be killed in time
    if procs.kill_children():
        fcntl.flock(lock, fcntl.LOCK_UN)  # explicitly, because a process that hangs in the kernel also has it open
    elif cgroup:
        cgroups.clear(cgroup)
    os._exit(0)


def main() -> None:
    """Run the supervisor and its reaper.

    The command-line arguments are the descriptors of the agent's socket and of the data directory's lock; the
    directory of the cgroups, whether they limit memory, and their limit on threads (each empty without cgroups); and
    the `Policy` as JSON."""
    agent = socket.socket(fileno=int(sys.argv[1]))
    environ = dict(os.environ)
    lock = int(sys.argv[2])
    path, memory, threads_max, policy = sys.argv[3:]
    for fd in (agent.fileno(), lock):
        os.set_inheritable(fd, False)  # not for programs; worker processes do not exec, and keep the lock
    # the supervisor exits with the agent. Signals are blocked, not ignored, so that a starting child still receives
    # the signals sent to it
    signal.pthread_sigmask(signal.SIG_BLOCK, procs.EXIT_SIGNALS)
    executor = [os.getppid(), os.getpid()]
    _fork_reaper(agent, lock, path)
    executor.append(os.getpid())
    # Collections would slow the imports down, and later copy pages that are shared with worker processes. The main
    # loop creates no cycles.
    gc.disable()
    from tiflow.exec.supervisor.isolation.entry import Isolator
    from tiflow.exec.supervisor.isolation.policy import Policy
    from tiflow.exec.supervisor.server import Supervisor, salvage_file
    from tiflow.exec.worker import main as worker

    importlib.import_module("tiflow.exec.worker.loading.calls")
    importlib.import_module("tiflow.replay.entry")
    for _ in range(WARM_UPS):
        worker.warm_up()
    gc.collect()
    gc.freeze()
    found = None
    if path:
        found = cgroups.Cgroups(path, memory=bool(memory), threads_max=int(threads_max))
    isolator = Isolator(Policy(*json.loads(policy)), executor)
    if isolator.changes_user:  # its tasks could release the lock, or fill its file
        isolator.private.append(lock)
    supervisor = Supervisor(agent, found, isolator)
    try:
        final_report = supervisor.run()
    except Exception:  # noqa: BLE001  exit even if stderr is blocked: only then are the tasks killed
        stderr.write_or_drop(traceback.format_exc())
        os._exit(70)
    if final_report:
        memories, ended = supervisor.memories(), salvage_file(supervisor.ended())
        for fd in (lock, ended, *(fd for fd, _ in memories)):
            os.set_inheritable(fd, True)  # including the lock, so the next executor waits for the report
        arguments = (final_report, str(ended), *(f"{fd}:{sandbox}" for fd, sandbox in memories))
        os.execve(sys.executable, procs.tiflow_program("reports.reporter", *arguments), environ)


if __name__ == "__main__":
    main()
