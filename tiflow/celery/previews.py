"""Turns the texts with which Celery shows arguments and results into tiflow's masked previews.

The message's body is never read, because an application hides sensitive arguments with `argsrepr` and `kwargsrepr`.
The texts only resemble Python: Celery cuts them off anywhere, and escapes neither line breaks nor backslashes, nor
the quotes in bytes.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tiflow.python.previews import Described, Summarized, describe_arguments, value_text

#: The end of a literal is unclear in bytes, and where a backslash and a quote may be an escaped quote or the end of
#: a string. Such a literal takes the rest of the text, because a later secret could appear under a harmless name.
_TOKEN = re.compile(
    r"""
    '(?P<string>(?:[^'\\]+|\\(?!'[,:)\]}])'?)*+)'
    | (?:b' | '(?:[^'\\]+|\\'?)*+') (?s:.*)
    | "(?:[^"\\]+|\\.)*+"
    | (?P<harmless>-?\d[\d.e+-]* | (?:datetime\.\w+|UUID|Decimal)\((?:[^()]+|\([^()]*\))*+\))
    | [\w.]+
    | \S
    """,
    re.VERBOSE,
)
#: finds Celery's mark of a cut, or a literal that takes the rest of the text
_hides_more = re.compile(r"\.\.\.'?[])}]*$|(?<![\w'])b'|\\'[,:)\]}]").search
_CONSTANTS = {"None": None, "True": True, "False": False}


class _Text(Summarized):
    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


_UNKNOWN = _Text("…")


def arguments_preview(headers: Mapping[str, Any], parameters: Sequence[str]) -> Described:
    if headers.get("task", "").startswith("celery."):
        # Built-in tasks carry the arguments of other tasks, without the names by which secrets are recognized.
        headers = {}
    args, kwargs = _parse(headers.get("argsrepr")), _parse(headers.get("kwargsrepr"))
    named: dict[str, object] = {"args": _UNKNOWN}
    if isinstance(args, list):
        named = dict(zip(parameters, args, strict=False))
        if len(args) > len(parameters):
            named["*args"] = args[len(parameters) :]
        elif len(args) < len(parameters) and _hides_more(str(headers["argsrepr"])):
            named["args"] = _UNKNOWN
    if not isinstance(kwargs, dict):
        kwargs = {"kwargs": _UNKNOWN}
    elif kwargs and _hides_more(str(headers["kwargsrepr"])):
        kwargs["kwargs"] = _UNKNOWN
    return describe_arguments((), named | {str(key): value for key, value in kwargs.items()})


def result_preview(text: str | None) -> str:
    return value_text(_parse(text))


def _parse(text: object) -> object:
    try:
        values = [value for _, value in _items(_TOKEN.finditer(str(text)))]
    except RecursionError:
        return _UNKNOWN
    return _only(values)


def _items(tokens: Iterator[re.Match[str]]) -> list[tuple[object, object]]:
    """Return the key and the value of each item, up to a closing bracket. A missing key is unknown.

    The sender of a message waits for this loop, so the frequent tokens come first and need no further function.
    """
    items = []
    key: object = _UNKNOWN
    parts: list[object] = []
    for token in tokens:
        if token.lastgroup == "string":
            parts.append(token["string"].replace("\\'", "'"))
            continue
        match token[0]:
            case ",":
                if parts:
                    items.append((key, _only(parts)))
                key, parts = _UNKNOWN, []
            case ":":
                key, parts = _only(parts), []
            case ")" | "]" | "}" | ">":
                break
            case "(" | "[" | "{" | "<":
                parts.append(_container(token[0], _items(tokens)))
            case text if token.lastgroup == "harmless":
                parts.append(_Text(text))
            case text:
                parts.append(_CONSTANTS.get(text, _UNKNOWN))
    if parts:
        items.append((key, _only(parts)))
    return items


def _only(parts: list[object]) -> object:
    """Several parts, as in `User(1)`, come from a custom `__repr__`, which may reveal a secret."""
    return parts[0] if len(parts) == 1 else _UNKNOWN


def _container(bracket: str, items: list[tuple[object, object]]) -> object:
    if bracket == "<":
        return _UNKNOWN
    if bracket != "{":
        return [value for _, value in items]
    entries: dict[object, object] = {}
    for key, value in items:
        if key is _UNKNOWN or isinstance(key, list | dict):  # only its key tells whether a value must be masked
            entries[_UNKNOWN] = _UNKNOWN
        else:
            entries[key] = value
    return entries
