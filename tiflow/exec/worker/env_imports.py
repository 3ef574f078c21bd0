"""Lets tiflow work in a process whose `sys.path` has the packages of a job instead of the dependencies of tiflow.

Worker processes need msgspec and cloudpickle. These are removed from `sys.modules` and provided only to tiflow's
modules, so the job imports its own versions, if it has any. The client needs more packages, such as grpc, whose
native code looks up its modules in `sys.modules`. So the client uses the job's packages, and borrows the missing ones
from the executor.
"""

import builtins
import io
import os
import pickle
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import FunctionType, ModuleType
from typing import Any

import tiflow
from tiflow.base import shared_store

_PRIVATE = ("msgspec", "cloudpickle")
_IN_PICKLES = "cloudpickle.cloudpickle"  #: the module whose functions rebuild what was pickled by value
_TIFLOW = os.path.dirname(tiflow.__file__)
_FOR_THE_JOB = (f"{_TIFLOW}/exec/", f"{_TIFLOW}/python/")  #: these import modules on behalf of the job
_MACHINERY = ("importlib", __name__)  #: modules between an import statement and a finder

_private: dict[str, ModuleType] = {}  #: by the name under which tiflow imports them


def load_beside(present: Mapping[str, ModuleType], own_path: Sequence[str]) -> None:
    """Import private copies of tiflow's dependencies, so that a job can use other versions of the same packages.

    The job's modules in `present` stay loaded. `sys.path` must be `own_path`, the executor's import path."""
    for name in filter(_is_private, present):
        del sys.modules[name]
    import_module("tiflow.python.pickling.pickler")
    separate(own_path, keep=lambda name: name in present)
    sys.modules.update({name: module for name, module in present.items() if _is_private(name)})


def separate(own_path: Sequence[str], keep: Callable[[str], bool] = lambda name: False) -> None:
    """Unload the executor's third-party modules, except those to `keep`, so that a job imports its own versions.

    tiflow keeps private copies of its dependencies. `own_path` is the executor's `sys.path`."""
    for name in list(sys.modules):
        package = name.partition(".")[0]
        if _is_private(name):
            _private[name] = sys.modules.pop(name)
        elif not (
            package in ("tiflow", "__main__", "__mp_main__") or package in sys.stdlib_module_names or keep(name)
        ):
            del sys.modules[name]
    _private["pickle"] = _own_pickle()
    for name, module in list(sys.modules.items()):
        if name == __name__:
            continue  # this loop needs the standard module to recognize it in the remaining modules
        if name.startswith("tiflow.") and vars(module).get("pickle") is pickle:
            vars(module)["pickle"] = _private["pickle"]
    # pickle finds functions by name, and these names now refer to the job's modules
    for name, value in vars(_private[_IN_PICKLES]).items():
        if isinstance(value, FunctionType) and value.__module__ == _IN_PICKLES:
            value.__module__, value.__qualname__ = "tiflow.python.pickling.pickler", f"{_IN_PICKLES}.{name}"
    sys.meta_path.insert(0, _TiflowFinder())
    sys.meta_path.append(_Lender(own_path))


def _is_private(name: str) -> bool:
    return name.partition(".")[0] in _PRIVATE


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return getattr(_private[module], name) if module == _IN_PICKLES else super().find_class(module, name)


def _own_pickle() -> ModuleType:
    module = ModuleType("pickle")
    vars(module).update(
        vars(pickle),
        Unpickler=_Unpickler,
        load=lambda file, **options: _Unpickler(file, **options).load(),
        loads=lambda data, **options: _Unpickler(io.BytesIO(data), **options).load(),
    )
    return module


def _import(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> ModuleType:
    # native code, such as pickle's, passes a list, and imports on behalf of the job
    if name in _private and not level and type(fromlist) is not list:
        return _private[name if fromlist else name.partition(".")[0]]
    return builtins.__import__(name, globals, locals, fromlist, level)


class _TiflowLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__builtins__"] = vars(builtins) | {"__import__": _import}
        super().exec_module(module)


class _TiflowFinder:
    """Lets the modules of tiflow that are imported later use tiflow's own msgspec and cloudpickle, not the job's."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith("tiflow.") else None
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _TiflowLoader(name, spec.loader.path)
        return spec


class _Lender:
    """An import finder that lets tiflow and its dependencies import from the executor's environment when the job's
    environment lacks a module."""

    def __init__(self, own_path: Sequence[str]) -> None:
        self._own_path = own_path
        self._borrowers: tuple[str, ...] = (f"{_TIFLOW}/",)  #: prefixes of their files

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        if not self._may_borrow():
            return None
        *parents, _ = parts = name.split(".")
        # the job may have another part of a namespace package, such as google
        if parents and getattr(sys.modules.get(".".join(parents)), "__file__", None):
            return None
        for directory in self._own_path:
            spec = PathFinder.find_spec(name, [os.path.join(directory, *parents)])
            if spec:
                self._borrowers += (os.path.join(directory, *parts),)
                return spec
        return None

    def _may_borrow(self) -> bool:
        frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
        files = [
            one.f_code.co_filename for one in frames if not str(one.f_globals.get("__name__")).startswith(_MACHINERY)
        ]
        if shared_store.__file__ in files:  # the fsspec of the job may need the s3fs of the executor
            return True
        return bool(files) and files[0].startswith(self._borrowers) and not files[0].startswith(_FOR_THE_JOB)
