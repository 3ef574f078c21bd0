"""Finds the functions that the code of an app may start, so that a later deploy can warn before it changes them.

A function can reach `start` through any variable. So every mention counts, except for those that are certainly a step
or a child: a plain call, `submit` and `map`. The result only decides about a warning.
"""

import ast
import inspect
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import ModuleType

from tiflow.python import running
from tiflow.python.runner import Function


def own_modules() -> Iterator[ModuleType]:
    """Yield the modules of the app that are imported by now."""
    for module in list(sys.modules.values()):
        file = vars(module).get("__file__") if type(module) is ModuleType else None
        if file and os.path.realpath(file).startswith(running.working_dir):
            yield module


def startable(functions: Mapping[str, Function]) -> tuple[str, ...] | None:
    """Return the functions that the app's code may `start`, so that a later deploy can warn before it changes them.

    Return None if the app has no workflows, because only those keep running old code long after a deploy."""
    if not any(function.is_workflow for function in functions.values()):
        return None
    modules = {*own_modules(), *filter(None, (sys.modules.get(one.__module__) for one in functions.values()))}
    words = {*functions, *(function.__name__ for function in functions.values())}
    mentioned: set[str] = set()
    for module in modules:
        with suppress(OSError, TypeError, SyntaxError, RecursionError):  # it has no readable source
            source = inspect.getsource(module)
            if any(word in source for word in words):
                mentioned.update(mentions(source))
    return tuple(sorted(name for name, function in functions.items() if {name, function.__name__} & mentioned))


def mentions(source: str) -> Iterator[str]:
    """Yield the names in a module's source that could refer to a function which it starts as a separate job.

    Every name and string counts, except for names that are only called, directly or with `submit` or `map`."""
    nodes = list(ast.walk(ast.parse(source)))
    called = {_callee(node) for node in nodes if isinstance(node, ast.Call)}
    for node in nodes:
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name) if node not in called:
                yield name
            case ast.alias(name=name, asname=str()):
                yield name
            case ast.Constant(value=str(text)):  # for `getattr`, or for a call by name
                yield text.rpartition("/")[2]


def _callee(call: ast.Call) -> ast.expr:
    """Return the expression `f` of ``f()``, ``f.submit()`` or ``f.options().map()``."""
    node = call.func
    if isinstance(node, ast.Attribute) and node.attr in ("submit", "map"):
        node = node.value
    while isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "options":
        node = node.func.value
    return node
