"""Reads TOML files, and describes mistakes in them by key and in terms of TOML."""

import re
import tomllib
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias, get_args

import msgspec
from msgspec import Struct

from tiflow.base.counting import DEPTH_MAX, TOO_DEEP
from tiflow.base.suggestions import suggest
from tiflow.base.text import show
from tiflow.base.user_text import read_text
from tiflow.errors import InvalidArgument

Where: TypeAlias = Callable[[str], str]  #: maps a key to its name in errors: `--addr` or `conf/master.toml: addr`
BACKSLASH = "in double quotes, a backslash begins an escape; write a Windows path with forward slashes"
_has_deep_key = re.compile(rf"(?m)^[ \t\[]*(?:[\w-]+\.){{{DEPTH_MAX}}}[\w.-]+ *[=\]]").search
_is_path_key = re.compile(r"(.*-)?(file|dir|path|glob|table|cwd|inputs|outputs|packages)").fullmatch


def read_toml(path: str, key: str) -> dict[str, Any]:
    """Read a TOML file. Raises InvalidArgument if it cannot be read or is not TOML."""
    try:
        return parse_toml(read_text(path), path)
    except OSError as error:
        raise InvalidArgument(
            f"{key} = {path}: cannot be read ({error.strerror}); specify an existing file"
        ) from None


def parse_toml(text: str, name: str) -> dict[str, Any]:
    """Raises InvalidArgument."""
    try:
        if _has_deep_key(text):  # tomllib would need time and memory in the square of its depth
            raise RecursionError
        return tomllib.loads(text)
    except RecursionError:
        raise InvalidArgument(f"{name}: {TOO_DEEP}") from None
    except ValueError as error:
        is_escape = re.match("Unescaped|Escaped|Invalid hex", str(error))
        remedy = BACKSLASH if is_escape else "strings need quotes, and tables a [name]"
        raise InvalidArgument(f"{name}: is not TOML: {error}; {remedy}") from None


def check_keys(tree: Mapping[str, Any], kind: type[Struct], path: str, prefix: str = "") -> None:
    """Raise InvalidArgument for a key that `kind` does not have, and for a path that escapes have garbled."""
    known = {field.encode_name: field.type for field in msgspec.structs.fields(kind)}
    for key, value in tree.items():
        if key not in known:
            remedy = suggest(key, known, "remove it; the known keys are", prefix)
            raise InvalidArgument(f"{path}: unknown key {prefix}{key} = {show(value)}; {remedy}")
        check_path(key, value, f"{path}: {prefix}")
        for inner in (known[key], *get_args(known[key])):  # the type itself, or the members of a union with None
            if isinstance(value, dict) and isinstance(inner, type) and issubclass(inner, Struct):
                check_keys(value, inner, path, f"{prefix}{key}.")


def check_path(key: str, value: Any, prefix: str) -> None:
    r"""Refuse a path such as "C:\temp\new", which is valid TOML. In other values, a tab or a newline may be meant."""
    for one in value if isinstance(value, list) else [value]:
        if _is_path_key(key) and isinstance(one, str) and re.search("[\b\t\n\f\r]", one):
            raise InvalidArgument(f"{prefix}{key} = {show(one)}: has a control character; {BACKSLASH}")


def type_error(error: msgspec.ValidationError, tree: Any, where: Where) -> InvalidArgument:
    """Rephrase a msgspec error in TOML terms, with the key and its value."""
    text, _, at = str(error).partition(" - at `$")
    text = text.replace(" | null`", "`")  # TOML has no null: a key is omitted instead
    at = at.removesuffix("`").removeprefix(".")
    value: Any = tree
    for part in re.findall(r"[^.\[\]]+", at):
        if isinstance(value, list) and part.isdigit():
            value = value[int(part)]
        elif isinstance(value, dict):
            value = value.get(part)
    for name, words in _TYPES.items():
        text = text.replace(f"`{name}`", words)
    wanted = re.sub(r"^Expected (.*), got .*$", r"must be \1", text)
    if "..." in at:  # a value in a table: msgspec does not name its key
        at = at.split("[")[0].removesuffix("....").removesuffix("...")
        return InvalidArgument(f"{where(at)} = {show(tree.get(at))}: each value {wanted}")
    return InvalidArgument(f"{where(at)} = {show(value)}: {wanted}")


_TYPES = {
    "str | object": "a name in quotes, or a table",
    "str | object | array": "a string in quotes, a list or a table",
    "object | array": "a list in brackets, or a table",
    "int | str | array": "a whole number, a string in quotes or a list",
    "float | str": "a number, or a string in quotes",
    "str | array": "a string in quotes, or a list",
    "str": "a string in quotes",
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
    "array": "a list in brackets",
    "object": "a table",
}
