"""Executes the program of a command in a forked process, or writes the recipe for a preforked child.

Directories and programs may be on a file system that hangs, so all of this runs in the new process, for which the
supervisor does not wait.
"""

import contextlib
import errno
import os
import signal
from collections.abc import Callable
from typing import Never

from tiflow.exec.data import unpacking
from tiflow.exec.linux import procs, recipes
from tiflow.exec.linux.recipes import Recipe, instruction
from tiflow.exec.supervisor.protocol import StartCommand, Unpack
from tiflow.spec.model import Ulimits

#: errors that mean that the machine or this process is temporarily short of resources
TRANSIENT = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE)


class CannotExecute(Exception):
    """The program cannot be executed. The message is the reason, and `final` means that a retry would not help."""

    def __init__(self, reason: str, *, final: bool = True) -> None:
        super().__init__(reason)
        self.final = final


def become(
    command: StartCommand, fds: list[int], usual_files: int, enter_sandbox: Callable[[], None], *, bounded: bool
) -> Never:
    """Replace this process by the program of a command.

    Args:
        fds: The descriptors that `StartCommand` lists.
        usual_files: The soft limit on open files, unless `command` has a limit.
        enter_sandbox: Restricts this process. Raises OSError.
        bounded: Whether a cgroup limits the total memory. Otherwise each process gets a memory limit.

    Raises:
        CannotStart: The program cannot be executed.
    """
    program, cwd = command.argv[0], command.cwd
    try:
        recipes.follow(_streams(command, fds))
        env = command.env
        if command.has_secrets:
            env |= recipes.read_secrets(fds[-1])
        for signum in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the program would inherit that
            procs.set_handler(signum, procs.DEFAULT_HANDLER)
        try:
            enter_sandbox()
        except OSError as error:
            raise CannotExecute(f"the sandbox cannot be set up: {error.strerror}", final=False) from None
        if command.unpack is not None:
            _unpack(command.unpack)
        if cwd:
            _enter(cwd, command.directory)
        recipes.follow(limits(command.ulimits, usual_files, bounded=bounded))
        execute(command.argv, env)
    except FileNotFoundError:
        place = "on this executor" if command.container is None else "in the image"
        raise CannotExecute(f"program {program!r} not found {place}") from None
    except PermissionError as error:
        raise CannotExecute(f"program {program!r} may not be executed: {error.strerror}") from None
    except OSError as error:
        reason = f"program {program!r} could not be started: {error.strerror}"
        raise CannotExecute(reason, final=error.errno not in TRANSIENT) from None
    except ValueError as error:
        raise CannotExecute(f"program {program!r} could not be started: {error}") from None


def recipe(
    command: StartCommand, fds: list[int], usual_files: int, enter_sandbox: Recipe, *, bounded: bool
) -> Recipe:
    """Return the recipe with which a preforked child executes a command that has no container and no files."""
    whole = [instruction(os.setsid), *_streams(command, fds), *enter_sandbox]
    if command.cwd:
        whole.append(instruction(recipes.enter_directory, command.directory, command.cwd))
    whole += limits(command.ulimits, usual_files, bounded=bounded)
    if command.has_secrets:
        whole.append(instruction(recipes.execute_with_secrets, command.argv, command.env, fd=fds[-1]))
    else:
        whole.append(instruction(recipes.execute, command.argv, command.env))
    return whole


def limits(ulimits: Ulimits, usual_files: int, *, bounded: bool) -> Recipe:
    """Return the recipe that sets the limits of a program. See `become` for the arguments."""
    memory_bytes = 0 if bounded else ulimits.memory_bytes
    own = procs.limits(memory_bytes=memory_bytes, open_files=ulimits.open_files, nice=ulimits.nice)
    return [procs.open_files_limit(usual_files), *own]


def _streams(command: StartCommand, fds: list[int]) -> Recipe:
    stdin = instruction(recipes.close_stdin)
    if command.has_stdin:
        stdin = instruction(os.dup2, 0, fd=fds[2])
    return [stdin, instruction(os.dup2, 1, fd=fds[0]), instruction(os.dup2, 2, fd=fds[1])]


def _unpack(files: Unpack) -> None:
    try:
        unpacking.unpack_for_command(
            files.paths, files.index, files.directory, files.reserve_bytes, files.has_outputs
        )
    except OSError as error:
        raise CannotExecute(f"the files of this task cannot be unpacked: {error}", final=False) from None


def _enter(cwd: str, directory: str) -> None:
    """Change to `directory` if that is possible on this machine, otherwise to `cwd`."""
    try:
        recipes.enter_directory(directory, cwd)
    except OSError as error:
        raise CannotExecute(f"the working directory {cwd!r} cannot be entered: {error.strerror}") from None


def execute(argv: list[str], env: dict[str, str]) -> Never:
    """Execute a program like execvp(3), with the PATH of `env`. Text files without "#!" are run by /bin/sh."""
    program, missing = argv[0], FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    refused: Exception = missing
    for path in recipes.program_paths(program, env):
        try:
            os.execve(path, argv, env)
        except (FileNotFoundError, NotADirectoryError):
            line = _interpreter_line(path)
            if line.endswith("\r"):
                refused = CannotExecute(f"program {program!r} has Windows line ends; save it with LF instead of CRLF")
            elif line:
                refused = CannotExecute(f"program {program!r} begins with {line!r}, but that program is missing")
        except PermissionError as error:
            refused = error  # another directory may hold an executable with this name
        except OSError as error:
            if error.errno != errno.ENOEXEC or not _is_text(path):
                raise
            os.execve("/bin/sh", ["/bin/sh", path, *argv[1:]], env)
    raise refused


def _interpreter_line(path: str) -> str:
    """Return a script's "#!" line, including any Windows carriage return, or "" if there is no such line."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        line = file.readline(256)
        if line.startswith(b"#!"):
            return os.fsdecode(line.removesuffix(b"\n"))
    return ""


def _is_text(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            return b"\0" not in file.read(256)
    except OSError:
        return False
