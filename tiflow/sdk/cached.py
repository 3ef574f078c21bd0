"""`tiflow.cached`, which lets equal calls share one job."""

import os
from collections.abc import Coroutine
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, overload

from tiflow.errors import InvalidArgument
from tiflow.python import middleware, runner, running
from tiflow.python.identity import identity_of
from tiflow.python.pickling.closures import bound_values
from tiflow.python.pickling.exact_digests import exact_digest, with_arguments
from tiflow.python.pickling.script_digests import script_digest, sources_digest
from tiflow.sdk.task import Task
from tiflow.spec import names
from tiflow.spec.caching import CORRELATION_HEADER, UNVERSIONED, CacheRequest
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.model import Python, TaskSpec
from tiflow.spec.options import Duration

if TYPE_CHECKING:
    from tiflow.client.jobs.job import Job
    from tiflow.client.starting.by_name import NamedFunction

P = ParamSpec("P")
R = TypeVar("R")
_SURROUNDINGS = ("env", "secrets", "image", "packages", "setup")  #: the options that may change a result
_FILES = ("inputs", "outputs", "working_dir")


class CachedTask(Generic[P, R]):
    """What `tiflow.cached` returns."""

    def __init__(self, task: Any, version: str) -> None:
        self._task, self._version = task, version

    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> "Job[R]":
        """Return the job that has the result of this call or is computing it, and start one if there is none.
        `Job.is_new` tells which it was, except in a workflow. There, this is a step, as with `Task.start`.

        Raises:
            InvalidArgument: An argument has no exact digest, because it cannot be pickled, contains itself, or is a
                future, a job, a function of the script, or from `tiflow.put`. See also `Task.start`.
        """
        task = self._task
        is_named = not isinstance(task, Task)
        name = names.id_prefix(names.function_name(task.name if is_named else task.__name__))[:40]
        function = "0" if is_named else _digest_of_function(task, with_code=self._version == UNVERSIONED)
        request = CacheRequest(name, self._version, function, os.urandom(6).hex())
        if runner.replay_runner() is None:  # a workflow first waits for the futures among the arguments
            request = with_arguments(request, args, kwargs)
        options: dict[str, Any] = {"id": request.id}
        if own := sorted({header.lower() for one in middleware.installed for header in one.correlation_headers}):
            given = (task._options if is_named else task._explicit_options).get("headers") or {}
            options["headers"] = {**given, CORRELATION_HEADER: ",".join(own)}
        return task.options(**options).start(*args, **kwargs)  # type: ignore[no-any-return]

    async def astart(self, /, *args: P.args, **kwargs: P.kwargs) -> "Job[R]":
        """Like `start`, without blocking the event loop."""
        return await runner.start_in_thread(self.start, args, kwargs)  # type: ignore[no-any-return]


@overload
def cached(
    task: Task[P, Coroutine[Any, Any, R]], *, keep: Duration | None = None, version: int | str | None = None
) -> CachedTask[P, R]: ...
@overload
def cached(
    task: Task[P, R], *, keep: Duration | None = None, version: int | str | None = None
) -> CachedTask[P, R]: ...
@overload
def cached(
    task: "NamedFunction", *, keep: Duration | None = None, version: int | str | None = None
) -> CachedTask[..., Any]: ...
def cached(task: Any, *, keep: Duration | None = None, version: int | str | None = None) -> Any:
    """Return a task whose calls share one job if their function, code, arguments and headers are equal.

    Only a success is cached. Callers that wait for the same job share its failure, but a later call computes the
    result again, and so does the retry of a workflow. The same holds if the job was canceled or deleted, or if its
    large value is gone. Arguments count as they are written: ``1``, ``1.0`` and ``True`` differ, and so do dicts in
    another order, and ``f(5)`` and ``f(x=5)``.

    Example::

        total = tiflow.cached(add_up, keep="90d").start(amounts).result()

    Args:
        task: A task that is defined at the top of a module, or one from `Client.function`. Its result must depend
            only on its arguments and headers, so pass the checksum of a file, and not only its name.
        keep: How long a result is kept, and how old it may be. By default, and for the role `caller`, the task's
            own `keep` applies.
        version: By default, each version of the app, and each edit of a script, has its own results. With a number
            or a text here, results outlive deploys, and you must change it whenever the code gives other results.
            Deploy the app before the web servers that pass the new number.

    Raises:
        InvalidArgument: The task is a workflow, a command, a closure or a method, or has the option `id`, `unique`,
            `delay`, `at_most_once`, `inputs`, `outputs` or `working_dir`. For a deployed task, `start` may raise this
            instead.
    """
    if isinstance(task, Task):
        given = task._explicit_options
        if task.is_command or bound_values(task.function) or "<lambda>" in task.__qualname__:
            raise InvalidArgument(
                f"{task.__name__}: tiflow.cached cannot tell when a command, a closure or a method gives the same "
                "result; write a task at the top of a module, and pass the values as arguments"
            )
    elif type(task).__name__ == "NamedFunction":  # workers should not need to import the client
        given = task._options
    else:
        raise InvalidArgument(f"tiflow.cached needs a task, got {task!r:.80}; write tiflow.cached(add_up).start(...)")
    for option in filter(given.get, ("id", "unique", "delay", "at_most_once", *_FILES)):
        raise InvalidArgument(f"{option}: does not apply to a cached task; remove it, or use plain `start`")
    if version is not None and type(version) not in (int, str):
        raise InvalidArgument(f"version = {version!r:.80}: must be a whole number or a text")
    task = task if keep is None else task.options(keep=keep)
    return CachedTask(task, UNVERSIONED if version is None else sha256(repr(version).encode()).hexdigest()[:12])


def _digest_of_function(task: Task[..., Any], *, with_code: bool) -> str:
    """Return `CacheRequest.function`, which the masters ignore for a deployed function."""
    own = running.own_task_spec()
    if own is None and os.environ.get(APP_VARIABLE) and runner.eager_to_thread is None:
        return "0"
    parts: list[object] = [identity_of(task), [task._explicit_options.get(name) for name in _SURROUNDINGS]]
    if own is not None and (own.env or own.secrets or own.image):  # the job inherits them
        parts.append((own.env, own.secrets, own.image))
    if with_code and runner.eager_to_thread is None:
        parts += _code_of(task, own)
    return f"{exact_digest(parts):x}"


def _code_of(task: Task[..., Any], own: TaskSpec | None) -> list[object]:
    if own is not None and isinstance(own.work, Python) and own.work.program.is_deployed:
        return [own.work.program.id]
    from tiflow.client.shipping import program

    program_id = program.current(path := program.import_path()).id
    files = [one.blob.sha256 for one in (own.attachments if own else ()) if one.role in ("pack", "packages")]
    try:
        digest = script_digest(task, imports := set[str]())
        packed, packages = program.packed_modules(path), program.editable_packages() | imports
        return [digest, sources_digest(packed, packages, path, program.editable_root, program_id), files]
    except Exception as error:  # noqa: BLE001  whatever a __reduce__ raises
        raise InvalidArgument(
            f"{task.__name__}: the script has no exact digest ({error}); pass version=1 to tiflow.cached, or move "
            "the task and its classes into a module"
        ) from None
