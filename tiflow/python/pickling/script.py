"""Recreates the `__main__` module of a client in worker processes, from the pickles of `pickler`.

cloudpickle pickles the functions and classes of a script or a notebook by value, so each pickle has its own copies.
With this module, calls behave as in a ProcessPoolExecutor: a worker process has a single `__main__`, whose functions
share their globals, and in which pickle finds the client's definitions by name. When the client unpickles a result,
the result refers to the client's own functions and classes, not to copies.

A process loads each global once, and keeps the changes that calls make. If the `manifest` of a pickle contradicts
what the process has loaded, `renew` discards everything, because calls may have derived other globals from the old
value. A call cannot see the globals that only other calls name, because no manifest says whether they are current.

Async calls that share a process may still be using the old values. So there `renew` creates another `__main__`, with
its own functions and classes; see `separate_calls`.

The pickles of stored jobs refer to `_globals`, `_make` and `_set_state`, so their parameters must not change.
"""

import io
import os
import pickle
import sys
import threading
import traceback
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from contextvars import ContextVar
from importlib.machinery import ModuleSpec
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, Never, TypeAlias
from weakref import WeakSet

from msgspec import Struct, msgpack

from tiflow.base.context_variables import SetTo
from tiflow.python import error_hints, running
from tiflow.python.pickling import classes, manifest, reducers, singletons
from tiflow.python.runner import Function

#: the first byte of a pickle that refers to objects in the previous pickle; no ordinary pickle begins with it
CONTINUED = b"\0"
VARIABLES_MAX = 2_000  #: limits the memory for a script that keeps defining new classes

Definition: TypeAlias = FunctionType | type | Function

DEFINED = (FunctionType, type, Function, *reducers.TABLE)  #: types of the globals that pickle looks up by name


class Origin(Struct, array_like=True):
    """The process of a client."""

    argv: list[bytes]
    package: str = ""  #: the package of the client's script, if it was run with `python -m`
    has_arguments: bool = False  #: whether the client's `sys.argv` is longer than `argv`


class WithheldArguments(list[str]):
    """`sys.argv` without the arguments of the script. A parser must not mistake them for an empty command line."""

    def __getitem__(self, index: Any) -> Any:
        if index == slice(1, None) and not running.is_importing:
            raise RuntimeError(
                "the command-line arguments of the script were not sent with this call; parse them in the script and "
                "pass the values, or name sys.argv in the function, as in parser.parse_args(sys.argv[1:])"
            )
        return super().__getitem__(index)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


def _refuse_globals() -> Never:
    """Replaces the builtin `globals`, in whose result a global that was not sent would silently be missing."""
    raise RuntimeError(f"globals() is not available in the functions of a script: {error_hints.NAME_THE_GLOBAL}")


class Main(ModuleType):
    """The `__main__` module of a worker process.

    It contains the definitions that came with the calls.
    """

    def __init__(self) -> None:
        super().__init__("__main__")
        self._set_package("")
        self.globals = _refuse_globals

    def _set_package(self, package: str) -> None:
        # with a name that ends like this, multiprocessing does not import the script in the processes of a call
        self.__spec__, self.__package__ = ModuleSpec(f"{package}.__main__".lstrip("."), None), package

    def __getattr__(self, name: str) -> Any:
        problem = f"module '__main__' has no attribute {name!r}"
        if name.startswith("__") or not name.isidentifier():
            raise AttributeError(problem)
        problem += f": {error_hints.NAME_THE_GLOBAL}"
        # Libraries probe all modules. But for the script's own code, `hasattr` must not give a wrong answer.
        if sys._getframe(1).f_globals is vars(self):
            raise RuntimeError(problem)
        raise AttributeError(problem)

    def __repr__(self) -> str:
        """pickle shows this text if it cannot find a definition."""
        return f"<module '__main__': {error_hints.NAME_THE_GLOBAL}>"


class _MainOfCall(Main):
    """A proxy for the `__main__` module of the current call."""

    def __getattribute__(self, name: str) -> Any:
        return getattr(current().main, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(current().main, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(current().main, name)


class Loaded(NamedTuple):
    """The function of a call."""

    function: Callable[..., Any]
    keys: frozenset[str]  #: of the variables that came with the function
    size_bytes: int  #: of its pickle
    lookups: bytes  #: its pickle, if its code may evaluate strings; otherwise empty


class Copy:
    """What a worker process has loaded of the script since `renew`."""

    def __init__(self) -> None:
        #: the digest and the group of each variable, by key. No pickle may overwrite these variables
        self.variables: dict[str, tuple[bytes, frozenset[str]]] = {}
        self.definitions: dict[str, Definition] = {}  #: the functions and classes among the variables
        #: By key, what the pickles have delivered: the attributes of a class, or a dict with a single global. The
        #: outcomes of calls contain these values, because the changes of calls must stay in the process.
        self.sent: dict[str, dict[str, Any]] = {}
        #: by key, the functions that undo in `sent` what calls have changed in place; see `states.watch`
        self.restorers: dict[str, Callable[[], None]] = {}
        self.functions: OrderedDict[bytes, Loaded] = OrderedDict()  #: by pickle; least recently used first
        self.is_spent = False  #: whether it has values that no manifest describes, so that no further call may use it
        # the remaining fields are only used after `separate_calls`
        self.main = Main()
        self.classes: dict[str, type] = {}
        self.cached_functions: dict[str, Callable[..., Any]] = {}


_of_process = _newest = Copy()  #: they differ only after `separate_calls`
_of_call: ContextVar[Copy | None] = ContextVar("copy_of_call", default=None)
_package = ""  #: see `Origin`
_MODULE_ATTRIBUTES = frozenset(vars(Main()))

_current_main = b""  #: the last argument of `enter`
_initial_globals: dict[str, Any] = {}  #: the globals as the initializer left them, with which each copy starts
_initial_threads: set[threading.Thread] = set()  #: threads that need only these globals
_kept_globals: dict[str, Any] = {}  #: set by the initializer; the calls' own versions must not replace them
_kept_attributes: dict[tuple[type, str], Any] = {}  #: like `_kept_globals`, for class attributes
_hidden: dict[str, Any] = {}  #: see `run_without`
#: whether a call is being loaded, whose definitions replace older ones
_loading_call = ContextVar("loading_call", default=False)
_complete: WeakSet[Definition] = WeakSet()  #: definitions that only the pickle of a call may change


# ---- parts of pickles


class Globals(dict[str, Any]):
    """Represents the globals of `__main__` in a pickle."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _globals, ()


def _globals() -> dict[str, Any]:
    main = sys.modules["__main__"]
    return vars(main) if isinstance(main, Main) else {"__name__": "__main__"}


def reduce_definition(definition: Definition, name: str, reduced: reducers.Reduced) -> tuple[str, reducers.Reduced]:
    """Wrap cloudpickle's reduction of a definition, and return it after the definition's key in a manifest. `name` is
    the definition's name in `__main__`, or "". A function without a name has no key."""
    make, args, state, _, _, set_state = reduced
    key = name
    if isinstance(definition, type):
        _complete.add(definition)
        args = classes.prepare(definition, args, state)
        key = classes.id_of(definition, args)
    return key, (_make, (key, name, make, args), (key, name, set_state, state), None, None, _set_state)


def definition(key: str) -> Definition:
    """Return a definition that came with the function of the call."""
    return current().definitions[key]


def _make(key: str, name: str, make: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    main = sys.modules["__main__"]
    is_class = classes.is_maker(make)
    known = classes.find(args) if is_class else None
    if isinstance(main, Main):
        copy = current()
        if key in copy.variables and key in copy.definitions:
            return copy.definitions[key]
    elif not _loading_call.get():
        named = vars(main).get(name)
        if isinstance(named, Definition) and (known is None or known is named):
            _complete.add(named)
            return named
    if known is not None:
        return known
    return classes.rebuild(make, args) if is_class else make(*args)


def _set_state(made: Definition, state: tuple[str, str, Callable[[Definition, Any], None], Any]) -> None:
    key, name, set_state, content = state
    _reveal()  # a running call has fetched a definition, which may name any global
    main, copy = sys.modules["__main__"], current()
    is_worker = isinstance(main, Main)
    is_loaded = is_worker and key in copy.variables and copy.definitions.get(key) is made
    if not is_loaded and (_loading_call.get() or made not in _complete):
        adds_variables = bool(key)
        if isinstance(made, type):
            if is_worker and _loading_call.get():
                copy.sent[key] = content[0]
            classes.reset(made, content)
        elif is_worker and type(made) is FunctionType and made.__globals__ is vars(main):
            named = content[1]["__globals__"]
            if _loading_call.get():
                _note_sent(named)
            for loaded in list(filter(_is_protected, named)):
                del named[loaded]
            adds_variables = bool(key or named)
        set_state(made, content)
        _restore_kept_attributes(made)
        if is_worker and key and _loading_call.get():
            copy.definitions[key] = made
        elif adds_variables and type(main) is _MainOfCall and not _loading_call.get():
            copy.is_spent = True  # a later call would overwrite these variables while this call uses them
    _complete.add(made)
    if is_worker and name and not _is_protected(name):
        setattr(main, name, made)


def _note_sent(named: Mapping[str, Any]) -> None:
    copy = current()
    for name in named.keys() - copy.variables.keys():
        copy.sent[name] = {name: named[name]}
        singletons.refer_to_process(copy.sent[name])


def as_sent(key: str) -> dict[str, Any] | None:
    """Return a variable as this worker process has received it, or None if it was not received; see `Copy.sent`."""
    digest, _ = loaded_variables().get(key, (None, None))
    if digest is None:
        return None
    if digest == manifest.UNDEFINED:
        return {}
    copy = current()
    if key in copy.restorers:
        copy.restorers[key]()
    return copy.sent.get(key)


def loaded_variables() -> Mapping[str, tuple[bytes, frozenset[str]]]:
    """Return `Copy.variables` in a worker process, and no variables in a client."""
    return current().variables if isinstance(sys.modules["__main__"], Main) else {}


def _is_protected(name: str) -> bool:
    return name in current().variables or name in _kept_globals


def _restore_kept_attributes(made: Definition) -> None:
    for (owner, name), value in _kept_attributes.items():
        if owner is made:
            setattr(owner, name, value)


def set_argv(argv: Sequence[bytes], are_withheld: bool) -> None:
    kind = WithheldArguments if are_withheld else list
    sys.argv = kind(map(os.fsdecode, argv))


# ---- the life of a worker process


def enter(main: bytes) -> None:
    """Give this worker process the script of a client, as returned by `pickler.dump_main`."""
    global _current_main, _package
    if main and main != _current_main:  # a call by name has no script
        origin = msgpack.decode(main, type=Origin)
        if manifest.ARGV not in current().variables:
            set_argv(origin.argv, origin.has_arguments)
        replace_main()
        _package = origin.package
        sys.modules["__main__"]._set_package(_package)
        _of_process.main._set_package(_package)
        _current_main = main


def replace_main() -> None:
    """Replace `__main__` of this process by a module for the definitions of a client."""
    if not isinstance(sys.modules["__main__"], Main):
        sys.modules.update(dict.fromkeys(reducers.MAIN_NAMES, Main()))
        _initial_threads.update(threading.enumerate())


def separate_calls() -> None:
    """Make `__main__` refer to the module in the current call's copy of the script; see `own_copy`."""
    global _newest
    sys.modules.update(dict.fromkeys(reducers.MAIN_NAMES, _MainOfCall.__new__(_MainOfCall)))
    _newest = _separate_copy()


def _separate_copy() -> Copy:
    copy = Copy()
    copy.main._set_package(_package)
    vars(copy.main).update(_kept_globals)
    return copy


@contextmanager
def own_copy() -> Iterator[None]:
    """Load a call within the block. Copies of the block's context keep their copy of the script after a `renew`."""
    tokens = _use(_newest)
    try:
        yield
    finally:
        for token in tokens:
            token.var.reset(token)


def _use(copy: Copy) -> list[Any]:
    return [
        _of_call.set(copy),
        classes.own_classes.set(copy.classes),
        reducers.own_functions.set(copy.cached_functions),
    ]


def current() -> Copy:
    """Return the copy of the script that the running code uses."""
    return _of_call.get() or _of_process


def keep(changed_globals: Mapping[str, Any], changed_attributes: Mapping[tuple[type, str], Any]) -> None:
    """Make each copy start from the current state of `__main__`, and protect the initializer's changes."""
    _initial_globals.update({name: value for name, value in _globals().items() if not name.startswith("__")})
    _initial_threads.update(threading.enumerate())
    _kept_globals.update(changed_globals)
    _kept_attributes.update(changed_attributes)


def begin() -> None:
    """Prepare for the next call."""
    copy = current()
    if copy.is_spent or len(copy.variables) > VARIABLES_MAX:
        renew()
    elif _of_call.get() is None:
        _complete.clear()  # a class that only comes with a step or a fetched result may have changed


def fits(groups: list[dict[str, bytes]]) -> bool:
    """Whether a manifest agrees with the current copy about all the variables that both of them have."""
    if not groups:
        return True
    variables = current().variables
    keys = set().union(*groups)
    for group in groups:
        for key in group.keys() & variables.keys():
            digest, loaded_with = variables[key]
            if digest == manifest.UNKNOWN or digest != group[key] or loaded_with & keys != group.keys():
                return False
    return True


def renew() -> None:
    """Start an empty copy of the script, in which the next call does not see what earlier calls have changed."""
    global _of_process, _newest
    if _of_call.get() is not None:
        _newest = _separate_copy()
        _use(_newest)
        return
    # The module and its classes stay, because the values in a `functools.cache` still refer to them.
    _of_process = _newest = Copy()
    if type(sys.modules["__main__"]) is Main:
        main = vars(sys.modules["__main__"])
        for name in droppable():
            del main[name]
        main.update(_initial_globals)
        _complete.clear()


def droppable(needed: Set[str] = frozenset()) -> list[str]:
    """Return the globals that earlier calls have left in `__main__`, and that nothing needs now."""
    main = vars(sys.modules["__main__"])
    names = main.keys() - _MODULE_ATTRIBUTES - needed - _initial_globals.keys()
    if not names or type(sys.modules["__main__"]) is not Main or _earlier_call_goes_on():
        return []
    return [name for name in names if not (name.startswith("__") or isinstance(main[name], ModuleType))]


def run_without(names: Iterable[str], function: Callable[..., Any], *args: Any) -> Any:
    """Call a function while these globals are hidden. A string, as in `eval`, would find their old values."""
    main = vars(sys.modules["__main__"])
    for frame in sys._current_frames().values():  # a daemon thread of an earlier call may be using them
        if any(one.f_globals is main for one, _ in traceback.walk_stack(frame)):
            return function(*args)
    _hidden.update({name: main.pop(name) for name in names if name in main})
    try:
        return function(*args)
    finally:
        _reveal()


def _reveal() -> None:
    for name in list(_hidden):
        _globals().setdefault(name, _hidden[name])
    _hidden.clear()


def _earlier_call_goes_on() -> bool:
    """Whether an earlier call left a thread that is meant to finish its work, and so still needs its globals."""
    if threading.active_count() == 1:
        return False
    return any(not (thread.daemon or thread in _initial_threads) for thread in threading.enumerate())


class Loader:
    """Unpickles the function of a call, and then its arguments, which may refer to the function's objects.

    The pickles include the parts of the client's `__main__` that they need. Only the parts that the current copy
    lacks are added to it, so first check that the manifest `fits`, and afterwards call `note_loaded`.
    """

    _file: io.BytesIO
    _unpickler: pickle.Unpickler
    _buffers: list[Any]

    def load(self, pickled: bytes, buffers: Sequence[Any] = (), skipped: int = 0) -> Any:
        """Load a pickle. For `buffers` and `skipped`, see `packing.Package`."""
        if pickled[:1] == CONTINUED:
            self._file.__init__(pickled)  # type: ignore[misc]  # an unpickler cannot get another file
            self._file.seek(len(CONTINUED))
        else:
            self._file = io.BytesIO(pickled)
            self._buffers = []
            self._unpickler = pickle.Unpickler(self._file, buffers=self._buffers)
        self._buffers += buffers  # the unpickler's iterator continues with the new buffers
        with SetTo(_loading_call, True):
            for _ in range(skipped):
                self._unpickler.load()
            value = self._unpickler.load()
            end = manifest.start_of(pickled)
            while self._file.tell() < end:  # see `Pickler.dump_for_call`
                self._unpickler.load()
        return value


def load_input(pickled: bytes, buffers: Iterable[Any] = ()) -> Any:
    """Unpickle the value of a handle or a future, in the same way as `Loader` unpickles a part of a call."""
    with SetTo(_loading_call, True):
        return pickle.loads(pickled, buffers=buffers)


def note_loaded(groups: list[dict[str, bytes]]) -> None:
    """Protect the variables of a manifest from later pickles."""
    variables = current().variables
    for group in groups:
        keys = frozenset(group) - {manifest.VALUE}
        for key in keys:
            variables.setdefault(key, (group[key], keys))
