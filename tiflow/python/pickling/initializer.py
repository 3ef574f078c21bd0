"""Calls a pool's initializer, and protects its changes from being overwritten when the script is loaded again."""

import sys
from collections.abc import Callable, Mapping
from types import FunctionType
from typing import Any, TypeAlias

from tiflow.python.pickling import reducers, script, states

COMPARED_BYTES_MAX = 16 << 20  #: more than a call can send, so anything larger was created by the initializer

#: for each variable, its value and a pickle of its state (None if there is no pickle)
Snapshot: TypeAlias = dict[str, tuple[Any, bytes | None]]


def initialize(function: Callable[..., object], args: tuple[Any, ...]) -> None:
    main = vars(sys.modules["__main__"])
    classes = _classes(main)
    classes += [inner for cls in classes for inner in _classes(vars(cls))]
    before, attributes = _snapshot(main), [_snapshot(vars(cls)) for cls in classes]
    function(*args)
    script.keep(
        _changed(main, before),
        {
            (cls, name): value
            for cls, old in zip(classes, attributes, strict=True)
            for name, value in _changed(vars(cls), old).items()
        },
    )


def _classes(variables: Mapping[str, Any]) -> list[type]:
    return [value for value in variables.values() if isinstance(value, type) and _is_of_script(value)]


def _is_of_script(definition: script.Definition) -> bool:
    return definition.__module__ in reducers.MAIN_NAMES


def _snapshot(variables: Mapping[str, Any]) -> Snapshot:
    return {name: (value, _state(value)) for name, value in dict(variables).items() if not name.startswith("__")}


def _changed(variables: Mapping[str, Any], before: Snapshot) -> dict[str, Any]:
    return {
        name: value
        for name, value in dict(variables).items()
        if not name.startswith("__")
        and (name not in before or before[name][0] is not value or before[name][1] != _state(value))
    }


def _state(value: Any) -> bytes | None:
    if isinstance(value, FunctionType) and _is_of_script(value):
        value = vars(value), value.__defaults__, value.__kwdefaults__, value.__closure__
    return states.dump(value, COMPARED_BYTES_MAX, {})
