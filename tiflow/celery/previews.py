"""Turns the texts with which Celery shows arguments and results into tiflow's masked previews.

The message's body is never read, because an application hides sensitive arguments with `argsrepr` and `kwargsrepr`.
"""

import ast
from collections.abc import Mapping, Sequence
from typing import Any

from tiflow.python.texts import Described, Summarized, describe_arguments, value_text

_HARMLESS_CALLS = ("datetime.", "UUID(", "Decimal(")


class _Text(Summarized):
    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


_UNKNOWN = _Text("…")


def arguments_preview(headers: Mapping[str, Any], parameters: Sequence[str]) -> Described:
    args, kwargs = _parse(headers.get("argsrepr")), _parse(headers.get("kwargsrepr"))
    named: dict[str, object] = {"args": _UNKNOWN}
    if isinstance(args, list):
        named = dict(zip(parameters, args, strict=False))
        if len(args) > len(parameters):
            named["*args"] = args[len(parameters) :]
    if not isinstance(kwargs, dict):
        kwargs = {"kwargs": _UNKNOWN}
    return describe_arguments((), named | {str(key): value for key, value in kwargs.items()})


def result_preview(text: str | None) -> str:
    return value_text(_parse(text))


def _parse(text: object) -> object:
    try:
        return _value_of(ast.parse(str(text), mode="eval").body)
    except (SyntaxError, ValueError, TypeError, RecursionError, MemoryError):
        return _UNKNOWN


def _value_of(node: ast.expr | None) -> object:
    match node:
        case ast.Constant(value) if value is not ...:
            return value
        case ast.UnaryOp():
            return ast.literal_eval(node)
        case ast.List(items) | ast.Tuple(items):
            return list(map(_value_of, items))
        case ast.Dict(keys, values):
            return dict(zip(map(_value_of, keys), map(_value_of, values), strict=True))
        case ast.Call() if ast.unparse(node).startswith(_HARMLESS_CALLS):
            return _Text(ast.unparse(node))
    return _UNKNOWN
