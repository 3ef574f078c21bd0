"""`Duration` and `Size`: the types of settings that are written as a number and a unit.

A setting declares its type, its range and its default in one place:

    heartbeat: Annotated[Duration, Between("10ms", "10s")] = Duration("100ms")

The value is parsed and checked once, when the settings are loaded. Code then reads `config.raft.heartbeat.ms`.
Numbers and choices declare a rule of `tiflow.spec.rules` in the same place.
"""

from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple, get_args, get_origin

from msgspec import Struct
from msgspec.structs import fields

from tiflow.base.durations import parse_duration_ms, show_duration
from tiflow.base.sizes import parse_bytes, show_bytes
from tiflow.base.text import show
from tiflow.base.toml import Where
from tiflow.errors import InvalidArgument
from tiflow.spec.rules import Rule


class SettingRange(NamedTuple):
    """The range of a setting, including both ends. Every `Duration` and `Size` in the settings needs a range."""

    minimum: str
    maximum: str
    off: str | None = None  #: a text, such as "never", that turns the setting off; its value is then None


class Duration:
    """A length of time, such as "500ms" or "7d". Raises InvalidArgument, which names `key`."""

    def __init__(self, text: str, key: str = "duration", between: SettingRange | None = None) -> None:
        minimum_ms, maximum_ms = 0, 1 << 50
        if between is not None:
            minimum_ms, maximum_ms = Duration(between.minimum).ms, Duration(between.maximum).ms
        self.ms: int = parse_duration_ms(text, key, minimum_ms, maximum_ms)
        self.seconds = self.ms / 1_000

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Duration) and self.ms == other.ms

    def __hash__(self) -> int:
        return hash(self.ms)

    def __repr__(self) -> str:
        return show_duration(self.ms)


class Size:
    """An amount of data, such as "512MiB". Raises InvalidArgument, which names `key`."""

    def __init__(self, text: str, key: str = "size", between: SettingRange | None = None) -> None:
        minimum, maximum = 0, 1 << 50
        if between is not None:
            minimum, maximum = Size(between.minimum).bytes, Size(between.maximum).bytes
        self.bytes: int = parse_bytes(text, key, minimum, maximum)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Size) and self.bytes == other.bytes

    def __hash__(self) -> int:
        return hash(self.bytes)

    def __repr__(self) -> str:
        return show_bytes(self.bytes)


def parse_units(tree: Mapping[str, Any], kind: type[Struct], where: Where, prefix: str = "") -> dict[str, Any]:
    """Return a copy of a TOML table with the durations and sizes parsed, and check the rules of `kind`.

    Raises:
        InvalidArgument: A value is invalid.
    """
    parsed = dict(tree)
    for field in fields(kind):
        name = field.encode_name
        if name not in tree:
            continue
        if get_origin(field.type) is Annotated:
            value_type, rule = get_args(field.type)[:2]
            if isinstance(rule, SettingRange):
                parsed[name] = _parse(tree[name], value_type, rule, where(prefix + name))
            elif isinstance(rule, Rule):
                rule.check(where(prefix + name), tree[name])
        elif isinstance(tree[name], dict) and isinstance(field.type, type) and issubclass(field.type, Struct):
            parsed[name] = parse_units(tree[name], field.type, where, f"{prefix}{name}.")
    return parsed


def _parse(text: Any, value_type: Any, between: SettingRange, key: str) -> Any:
    if between.off is None:
        return value_type(text, key, between)
    if text == between.off:
        return None
    unit, _ = get_args(value_type)  # `Duration | None` or `Size | None`
    try:
        return unit(text, key, between)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error}, or {show(between.off)}") from None
