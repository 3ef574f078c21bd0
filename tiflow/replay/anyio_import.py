"""Tells the loop of a workflow that its code has imported anyio, before that code can use anyio.

A replay may run in a process that has imported anyio long before. Both processes must adapt the same cancel scopes.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from tiflow.python.runner import running_loop


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        adapt = getattr(running_loop(), "adapt_anyio", None)
        if adapt is not None:
            adapt()


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        if name != "anyio":
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.loader.path)
        return spec


_FINDER = _Finder()


def watch() -> None:
    """Install the finder directly before the standard finder, so that it does not change which anyio is imported."""
    if _FINDER not in sys.meta_path and PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _FINDER)
