"""`tiflow.command`, which turns a program into a task."""

import os
from collections.abc import Sequence
from typing import Any, Literal, ParamSpec, TypeAlias, TypeVar, Unpack, overload

from tiflow.errors import InvalidArgument
from tiflow.python.commands import CommandLine, check_call, line_of, replacement_of
from tiflow.sdk.task import Task
from tiflow.spec import placeholders
from tiflow.spec.model import INLINE_BYTES_MAX
from tiflow.spec.options import COMMAND_TASK, Options

P = ParamSpec("P")
R = TypeVar("R")
Word: TypeAlias = str | os.PathLike[str]


class CommandTask(Task[P, R]):
    """A task whose `function` is a `CommandLine`."""

    __slots__ = ()
    is_command = True
    _place = COMMAND_TASK

    def _run_here(self, /, *args: Any, **kwargs: Any) -> Any:
        check_call(self, args, kwargs)
        replacement = replacement_of(self)
        if replacement is not None:
            return replacement(*args)
        return line_of(self)(*args, env=self._explicit_options.get("env"))

    def __repr__(self) -> str:
        return f"<tiflow.command {self.__name__}>"


@overload
def command(
    argv: Sequence[Word], *, cwd: Word = ..., stdin: Word | bytes = ..., **options: Unpack[Options]
) -> Task[..., None]: ...
@overload
def command(
    argv: Sequence[Word],
    *,
    cwd: Word = ...,
    stdin: Word | bytes = ...,
    result: Literal["stdout"] | None,
    **options: Unpack[Options],
) -> Task[..., Any]: ...
def command(
    argv: Sequence[Word],
    *,
    cwd: Word = "",
    stdin: Word | bytes = "",
    result: Literal["stdout"] | None = None,
    **options: Unpack[Options],
) -> Task[..., Any]:
    """Turn a program into a `Task`, with `submit`, `map`, `start`, `start_map` and `options`.

    A call has at most one argument, its item: a string, a path, or a value that is written as JSON. If the item is a
    future or a job, the command runs once that value is available. To run a command without ``{item}`` several times,
    write ``start_map(range(count))``.

    A call returns None, or the program's output. It raises `TaskFailed` if the program exits with a code other than
    0, is killed, or cannot be started. In a workflow, each call is a recorded step. Anywhere else, calling the task
    directly runs the program on this machine, and ignores all options except `env`.

    No shell is involved unless `argv` names one, so spaces, quotes and ``$`` in an item have no special meaning.

    Example::

        gzip = tiflow.command(["gzip", "{item}"], retries=2)

        with tiflow.connect():
            gzip.start_map(["a.log", "b.log"]).result()

    Args:
        argv: The program and its arguments. ``{item}`` is replaced by the item, and ``{index}`` by the index of the
            task in its job. The same applies to `cwd`, `stdin`, `inputs`, `outputs` and the values of `env`.
        cwd: The directory in which the program starts. The default is the current directory if it exists on the
            executor, and otherwise an empty directory.
        stdin: The program's standard input: text, bytes, or the `pathlib.Path` of a file on this machine. In a
            workflow, it must be text. By default, there is no input.
        result: With ``"stdout"``, a call returns the program's output: a string, or bytes if it is not valid UTF-8.
        options: See `Options`.

    Raises:
        TypeError: There is no such option.
        InvalidArgument: An argument or an option is invalid.
    """
    if not isinstance(cwd, str | os.PathLike):
        raise InvalidArgument(f"cwd = {cwd!r:.80}: must be a path")
    if result not in (None, "stdout"):
        raise InvalidArgument(f'result = {result!r:.80}: must be "stdout" or None')
    for name in ("items", "count"):
        if name in options:
            raise TypeError(f"unexpected keyword argument {name!r}; pass the items, or range(count), to start_map")
    line = CommandLine(_words_of(argv), os.fspath(cwd), result=result or "", **_stdin_fields(stdin))
    return CommandTask(line, options)


def _words_of(argv: Sequence[Word]) -> tuple[str, ...]:
    if isinstance(argv, str):
        raise InvalidArgument(f'argv = "{argv}": must be a list; for a shell, write ["sh", "-c", "{argv}"]')
    if not isinstance(argv, list | tuple):
        raise InvalidArgument(f'argv = {argv!r:.80}: must be a list, for example ["gzip", "{{item}}"]')
    for position, word in enumerate(argv):
        if not isinstance(word, str | os.PathLike):
            raise InvalidArgument(f"argv[{position}] = {word!r:.80}: must be a string or a path")
    if not argv or not argv[0]:
        raise InvalidArgument('argv: is empty; write a program and its arguments, for example ["gzip", "{item}"]')
    return tuple(map(os.fspath, argv))


def _stdin_fields(stdin: Word | bytes) -> dict[str, Any]:
    if isinstance(stdin, os.PathLike):
        return {"stdin_file": os.fspath(stdin)}
    if isinstance(stdin, bytes):
        return {"stdin_data": stdin}
    if not isinstance(stdin, str):
        raise InvalidArgument(f"stdin = {stdin!r:.80}: must be a string, bytes, or a pathlib.Path")
    if len(stdin) > INLINE_BYTES_MAX and not placeholders.has_any(stdin):  # it is uploaded, and stays out of the log
        return {"stdin_data": stdin.encode(errors="surrogateescape")}
    return {"stdin": stdin}
