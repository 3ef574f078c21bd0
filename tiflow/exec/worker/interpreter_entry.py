"""Starts a fork server or a worker process in a new interpreter, which is usually the one of an app's environment.

The process runs the executor's source of tiflow, because both ends of the worker's protocol must be the same release.
All other packages come from the environment, so no import is redirected. See decisions/interpreters.md.
"""

import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Never

from msgspec import msgpack

from tiflow.base.files import memory_file
from tiflow.base.task_variables import INTERPRETER
from tiflow.exec.linux import procs
from tiflow.exec.worker import main as worker
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.exec.worker.surroundings.task_paths import STUB
from tiflow.python import running

#: The app's PYTHONPATH may provide a `sitecustomize`, but must not shadow the imports of tiflow. Images often set
#: PYTHONDONTWRITEBYTECODE, and each new process would then compile tiflow again.
_START = f"""import os, sys
path, of_app = sys.path[:], set(map(os.path.abspath, os.environ.get("PYTHONPATH", "").split(":")))
sys.path[:] = [{STUB!r}] + [one for one in path if one not in of_app or one.endswith("-packages")]
sys.dont_write_bytecode = False
from tiflow.exec.worker.interpreter_entry import main
main(path)
"""


def execute(variables_fd: int, fds: Sequence[int], settings: Settings) -> Never:
    """Replace this child of the supervisor, which has entered its sandbox, with a new interpreter.

    Args:
        variables_fd: A file with the environment variables of the first batch, which name the interpreter.
        fds: The two descriptors of a worker process, or the three descriptors of a fork server.
    """
    variables = msgpack.decode(_read(variables_fd), type=dict[str, str])
    settings_fd = memory_file("tiflow-settings")  # not an argument, which other tasks could read
    os.write(settings_fd, msgpack.encode((settings, sys.base_prefix)))
    for fd in (settings_fd, *fds, *settings.lent):
        os.set_inheritable(fd, True)
    env = {"PYTHONHASHSEED": "0"} | settings.env | variables  # see `SupervisorClient.start` for the seed
    argv = procs.tiflow_program("worker.interpreter_entry")
    if variables[INTERPRETER]:
        argv = [variables[INTERPRETER], "-sP", "-c", _START]
        if "PYTHONHOME" not in variables:  # it describes the executor's Python
            env.pop("PYTHONHOME", None)
    try:
        os.execve(argv[0], [*argv, *map(str, (settings_fd, *fds))], env)
    except OSError as error:
        os.write(2, f"{argv[0]} cannot be started: {error.strerror}\n".encode())
        os._exit(1)


def main(path: Sequence[str] = ()) -> Never:
    """Continue `execute` in the new interpreter. `path` becomes `sys.path` once tiflow is imported."""
    settings_fd, *fds = map(int, sys.argv[1:])
    del sys.argv[1:]
    settings, base_prefix = msgpack.decode(_read(settings_fd), type=tuple[Settings, str])
    running.has_other_python = os.path.realpath(sys.base_prefix) != os.path.realpath(base_prefix)
    for fd in (*fds, *settings.lent):
        os.set_inheritable(fd, False)
    if "PYTHONHASHSEED" not in settings.env:  # the programs that tasks start keep their random seeds
        os.environ.pop("PYTHONHASHSEED", None)
    # As in the supervisor, these come before the app's modules, which may shadow the standard library.
    import_module("tiflow.exec.worker.loading.calls")
    import_module("tiflow.replay.entry")
    from tiflow.exec.worker.fork_server import ForkServer  # late, because the supervisor does not need asyncio

    sys.path[:] = path or sys.path
    sys.dont_write_bytecode = bool(sys.flags.dont_write_bytecode)
    if len(fds) == 2:
        worker.serve(fds[0], fds[1], settings)
    worker.serve(*ForkServer(list(fds), settings).serve())


def _read(fd: int) -> bytes:
    with open(fd, "rb") as file:
        file.seek(0)
        return file.read()
