"""The process from which `forked.py` forks others. Arguments: descriptor of its socket, code that imports."""

import atexit
import gc
import json
import os
import runpy
import select
import signal
import socket
import sys
from contextlib import suppress
from types import ModuleType
from typing import Any

REQUEST_BYTES_MAX = 1 << 20


def serve(requests: socket.socket) -> dict[str, Any]:
    """Fork for each request, and report pid and exit code on its pipe. Only children return, with the request."""
    pipes: dict[int, int] = {}
    ended, wakeup = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup)
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    while True:
        if ended in select.select([requests, ended], [], [])[0]:
            os.read(ended, 4096)
            while pipes and (child := os.waitpid(-1, os.WNOHANG))[0]:
                report(pipes[child[0]], os.waitstatus_to_exitcode(child[1]))
                os.close(pipes.pop(child[0]))
            continue
        request, fds, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 4)
        if not request:  # the tests have ended, or were killed
            for pid in pipes:
                os.kill(pid, signal.SIGKILL)
            os._exit(0)
        *streams, pipe = fds
        if not (pid := os.fork()):
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for number, fd in enumerate(streams):
                os.dup2(fd, number)
            for fd in (requests.detach(), ended, wakeup, *fds, *pipes.values()):
                os.close(fd)
            return json.loads(request)
        pipes[pid] = pipe
        report(pipe, pid)
        for fd in streams:
            os.close(fd)


def report(pipe: int, number: int) -> None:
    with suppress(BrokenPipeError):
        os.write(pipe, number.to_bytes(4, signed=True))


def become(args: list[str], cwd: str, env: dict[str, str]) -> None:
    """Continue like `python ARGS`."""
    os.setsid()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    option, program, *rest = args
    sys.argv, sys.orig_argv = [option, *rest], [sys.executable, *args]
    sys.path.insert(0, cwd)
    if option == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        main = sys.modules["__main__"] = ModuleType("__main__")
        exec(program, vars(main))


if __name__ == "__main__":
    gc.disable()
    names: dict[str, Any] = {}
    exec(sys.argv[2], names)
    gc.freeze()  # otherwise the first collection in each child copies all memory
    gc.enable()
    try:
        become(**serve(socket.socket(fileno=int(sys.argv[1]))))
    except SystemExit as end:
        if names.get("QUICK_EXIT") and not end.code:
            atexit.register(os._exit, 0)  # after the threads have ended, so that one that hangs is still noticed
        raise
