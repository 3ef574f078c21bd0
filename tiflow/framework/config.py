"""Helpers for `JobMaster.check`, whose errors name the key, the value and the remedy."""

from collections.abc import Collection, Iterable, Mapping
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeVar, Union, get_args, get_origin

import msgspec
from msgspec import Struct

from tiflow.base.startup import Deferred
from tiflow.base.values import show, suggest
from tiflow.errors import InvalidArgument

if TYPE_CHECKING:
    from tiflow.base import toml
else:
    toml = Deferred("tiflow.base.toml")  # only errors need it, and it would delay the start of every member

S = TypeVar("S", bound=Struct)


def parse_config(config: Mapping[str, Any], schema: type[S], *, secret_keys: Collection[str] = ()) -> S:
    """Convert the config of a job into a `msgspec.Struct`.

    Args:
        config: The table `[config]` of the job file.
        schema: The class that describes the keys. Its fields may contain further such classes.
        secret_keys: Keys, at any depth, whose values must not appear in errors. If you specify any, errors also omit
            values that may be misplaced secrets: the value of an unknown key, or a value where a table is expected.

    Raises:
        ValueError: A key is unknown or missing, or a value has the wrong type.
    """
    _check_value(config, schema, "", secret_keys)
    try:
        return msgspec.convert(config, schema)
    except msgspec.ValidationError as error:
        if any(str(error).endswith(f".{key}`") for key in secret_keys):
            raise ValueError(str(error).replace("`$.", "`")) from None  # msgspec names only the type of the value
        raise ValueError(str(toml.type_error(error, config, str))) from None


def check_selectors(selectors: Iterable[str], key: str) -> None:
    """Check selectors that are meant for `WorkerSpec.selectors`. `key` is their name in the config.

    Raises:
        ValueError: A selector is invalid.
    """
    from tiflow.spec.parse import parse_selector  # workers start faster without the validator
    from tiflow.spec.validate import check_selector

    try:
        for text in selectors:
            check_selector(parse_selector(text, key), key)
    except InvalidArgument as error:
        raise ValueError(str(error)) from None


def _check_value(value: Any, kind: Any, path: str, secret_keys: Collection[str]) -> None:
    """Find the mistakes that msgspec describes poorly: unknown keys, missing keys, and invalid choices."""
    origin, arguments = get_origin(kind), get_args(kind)
    if isinstance(kind, type) and issubclass(kind, Struct):
        _check_table(value, kind, path, secret_keys)
    elif origin is dict:
        if isinstance(value, Mapping):
            for key, inner in value.items():
                _check_value(inner, arguments[1], f"{path}{key!s:.80}.", secret_keys)
    elif origin is list or (origin is tuple and arguments[-1] is ...):
        if isinstance(value, list):
            for index, inner in enumerate(value):
                _check_value(inner, arguments[0], f"{path[:-1]}[{index}].", secret_keys)
    elif origin is Literal:
        if value not in arguments:
            raise ValueError(f"{path[:-1]} = {value!r:.80}: must be one of {', '.join(map(str, arguments))}")
    elif origin is Annotated:
        _check_value(value, arguments[0], path, secret_keys)
    elif origin in (Union, UnionType) and value is not None:
        choices = [choice for choice in arguments if choice is not NoneType]
        if len(choices) == 1:
            _check_value(value, choices[0], path, secret_keys)


def _check_table(table: Any, schema: type[Struct], path: str, secret_keys: Collection[str]) -> None:
    def setting(key: str, value: Any) -> str:
        if secret_keys:
            return key
        return f"{key} = {show(value)}"

    fields = {field.encode_name: field for field in msgspec.structs.fields(schema)}
    if not isinstance(table, Mapping):
        raise ValueError(f"{setting(path[:-1], table)}: must be a table with the keys {', '.join(fields)}")
    for key, value in table.items():
        if key not in fields:
            raise ValueError(f"unknown key {setting(f'{path}{key!s:.80}', value)}; {suggest(str(key), fields)}")
        _check_value(value, fields[key].type, f"{path}{key}.", secret_keys)
    for key, field in fields.items():
        if field.required and key not in table:
            raise ValueError(f"{path}{key}: is missing; add this key")
