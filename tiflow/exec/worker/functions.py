"""Finds the function of a task: one that can be imported, or one that a client has pickled."""

import importlib
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from msgspec import Raw, Struct, msgpack
from msgspec.structs import replace

from tiflow.exec.agent.mask import Mask
from tiflow.exec.worker.pages import Pages
from tiflow.python import code, hints, last_resort, packing
from tiflow.python.encoding import ARGUMENTS, CALL, SCALARS, encode_plain
from tiflow.python.running import Attempt, Process, importing, run
from tiflow.spec.failures import CannotRun, describe_with, traceback_of
from tiflow.spec.model import MASTER_GROUP, GroupSpec, Python
from tiflow.spec.packs import Pack

if TYPE_CHECKING:
    from tiflow.exec.worker.calls import Calls

DURABLE = "tiflow.replay.entry:run_task"

_decode = msgpack.Decoder().decode


class Batch(Struct, array_like=True, frozen=True):
    """Tasks [start, stop) of a group, for a worker process."""

    number: int
    job_uid: int
    spec: GroupSpec  #: `spec.work` is a Python
    start: int
    stop: int
    attempt: int
    items: tuple[Raw, ...]  #: items of [start, stop); empty: tasks get their index
    packs: tuple[Pack, ...] = ()  #: as in Assignment
    variables: dict[str, str] = {}  #: environment variables
    traceparents: dict[int, str] = {}  #: W3C trace contexts of the sampled tasks, by index
    blob_dir: str = ""  #: see `Assignment`
    reserve_bytes: int = 0  #: see `Assignment`
    failures: int = 0  #: see `Assignment`
    project: str = ""
    job_key: str = ""  #: see `Assignment`
    placement: int = 0

    def mask(self, text: str) -> str:
        """Mask the secrets in an error here, because it may reach the masters without the agent (`salvage`)."""
        return Mask(self.spec.secrets, {name: self.variables[name] for name in self.spec.secrets}).text(text)


class Functions:
    """Finds and caches the functions of tasks. The cache needs no limit: the process serves a single job."""

    def __init__(self, process: Process | None = None) -> None:
        self._process = process
        self._code: code.Code | None = None  #: of durable jobs; all tasks of a process have the same
        self._submitted: tuple[int, Any] = 0, None  #: uid of the job for which that was loaded last, and its function
        self._path: tuple[str, ...] = ()
        self._blob_dir = ""
        self._pages = Pages()
        self._found: dict[str, Callable[[Any], Any]] = {}
        self._calls: Calls | None = None  # created for the first pickle, because it imports cloudpickle

    def find(self, batch: Batch, index: int) -> tuple[Callable[..., bytes], tuple[Any, ...]]:
        """Return the function of a task, which returns an encoded result, and its arguments. Raises CannotRun."""
        work = batch.spec.work
        assert type(work) is Python  # isinstance takes longer than a short task
        self._blob_dir = batch.blob_dir
        if work.path != self._path:
            self._set_path(work.path, has_env=batch.spec.packages is not None)
        if work.durable:
            return self._durable(batch, work, _decode(batch.items[index - batch.start]))
        if self._calls is not None:
            self._calls.begin()
        if batch.items or not batch.blob_dir:
            item: Any = _decode(batch.items[index - batch.start]) if batch.items else index
        else:
            item = index if (raw := self._pages.item(batch.spec, batch.blob_dir, index)) is None else _decode(raw)
        function = arguments = None
        kind = item.code if type(item) is msgpack.Ext else 0
        if work.functions or kind == CALL:
            function, arguments = self._pickle_loader().find(work, item)
        if function is None:
            function = self._found.get(work.function) or self._find(work.function)
        if arguments is None:
            arguments = _decode(item.data) if kind == ARGUMENTS else ((item,), {})
        return _result, (function, *arguments, not work.attached)

    def _durable(self, batch: Batch, work: Python, item: Any) -> tuple[Callable[..., bytes], Any]:
        """The part of the client that replays jobs is called like a function of the user."""
        if self._code is None:
            data = work.code
            if not isinstance(data, bytes):
                data = packing.read_file(batch.blob_dir, data)
            self._code = code.install(data, last_resort.split(work.path)[0])
        if self._code.pickled and (batch.spec.name == MASTER_GROUP or self._submitted[0] != batch.job_uid):
            self._pickle_loader().begin()  # each replay begins with the same globals of the script
            self._submitted = batch.job_uid, self._load(work, self._code.pickled, self._code.main)
        if work.functions:
            function = self._load(work, work.functions[0], self._code.main)
        elif self._code.pickled and work.function == self._code.function:
            function = self._submitted[1]
        else:
            function = self._find(work.function)
        mask = batch.mask if batch.spec.secrets else None
        attempt = Attempt(
            batch.spec,
            batch.attempt,
            batch.failures,
            batch.job_key,
            batch.placement,
            batch.project,
            batch.blob_dir,
            mask,
        )
        return (self._found.get(DURABLE) or self._find(DURABLE)), (self._process, attempt, function, item)

    def _load(self, work: Python, pickled: bytes, main: bytes) -> Callable[..., Any]:
        function, _ = self._pickle_loader().find(replace(work, functions=(pickled,), main=main), None)
        assert function is not None
        return function

    def _pickle_loader(self) -> "Calls":
        if self._calls is None:
            from tiflow.exec.worker.calls import Calls

            self._calls = Calls(lambda: self._blob_dir)
        return self._calls

    def _set_path(self, path: tuple[str, ...], *, has_env: bool) -> None:
        """Put the job's directories on sys.path. All tasks of a worker process have the same `path`."""
        first, last = last_resort.split(path)
        first = list(map(os.path.abspath, first))  # relative ones are in the copy of `working_dir`
        own = list(takewhile(lambda part: part not in sys.path, first))
        if has_env:
            sys.path[1:1] = first  # behind `envs.entry.STUB`
        else:
            sys.path[:0] = first
            sys.path += [part for part in last if part not in sys.path]
        self._path = path
        for name in _shadowed(own):
            del sys.modules[name]

    def _find(self, name: str) -> Callable[[Any], Any]:
        """Import the function `module:qualified.name`. Raises CannotRun if there is none."""
        module_name, colon, qualified = name.partition(":")
        if not (module_name and colon and qualified):
            raise CannotRun(f"function {name!r}: must be MODULE:FUNCTION")
        try:
            with importing():
                found: Any = importlib.import_module(module_name)
        except BaseException as error:  # noqa: BLE001  a module may raise anything
            sys.stderr.write(traceback_of(error))
            reason = describe_with(error, hints.add_note(error))
            raise CannotRun(f"module {module_name!r} cannot be imported: {reason}") from None
        for part in qualified.split("."):
            try:
                found = getattr(found, part)
            except AttributeError:
                raise CannotRun(f"module {module_name!r} has no function {qualified!r}") from None
        if not callable(found):
            raise CannotRun(f"{name!r} is not a function but of type {type(found).__name__}")
        function: Callable[[Any], Any] = found if module_name == "__main__" else self._found.setdefault(name, found)
        return function


def warm_up() -> None:
    """Import a module and call its function like a task, and leave no trace of that."""
    directory = os.path.dirname(__file__) + "/warm_up"
    sys.path.insert(0, directory)
    try:
        _shadowed([directory])
        _result(Functions()._find("tiflow_warm_up:echo"), (_decode(b"\0"),), {}, True)
    finally:
        sys.path.remove(directory)
        sys.path_importer_cache.pop(directory, None)
        sys.modules.pop("tiflow_warm_up", None)


def _result(function: Callable[..., object], args: Sequence[Any], kwargs: dict[str, Any], is_readable: bool) -> bytes:
    """Call the function and encode its return value; see `calls.encode`. Raises the errors of pickling, too."""
    value = run(function, *args, **kwargs)
    if is_readable or type(value) in SCALARS:
        data = encode_plain(value)
        if data is not None:
            return data
    from tiflow.python import calls

    try:
        return calls.encode(value, is_readable=is_readable)
    except Exception as error:  # whatever a __reduce__ raises
        error.add_note(f"tiflow: the result, of type {type(value).__name__}, cannot be pickled")
        raise


def _shadowed(own: list[str]) -> list[str]:
    """Return the modules that tiflow has imported and that the job's `own` directories have under the same names.
    They are unloaded so that the job imports its own modules, as in a new interpreter."""
    found = set()
    for part in own:
        with suppress(OSError):
            found |= {entry.removesuffix(".py") for entry in os.listdir(part)}
    packages = {name for name in found if name in sys.modules and _is_replaceable(name, own)}
    return [name for name in list(sys.modules) if name.partition(".")[0] in packages] if packages else []


def _is_replaceable(name: str, own: list[str]) -> bool:
    origin = getattr(getattr(sys.modules.get(name), "__spec__", None), "origin", None)
    if name == "tiflow" or origin in (None, "built-in", "frozen"):  # every interpreter has the last two
        return False
    files = [f"{part}/{name}{rest}" for part in own for rest in (".py", "/__init__.py")]
    return origin not in files and any(map(os.path.isfile, files))
