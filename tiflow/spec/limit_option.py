"""`tiflow.Limit`, the option `limit`, and the keys of limits."""

import numbers
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, asdict, dataclass
from datetime import UTC, date, datetime
from decimal import MAX_PREC, Context, Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any
from uuid import UUID

from msgspec import json, msgpack
from msgspec.structs import replace

from tiflow.base.arguments import check_type
from tiflow.base.counting import UNSAFE_KEYS, has_unsafe_keys
from tiflow.base.durations import DURATION, duration_ms
from tiflow.base.suggestions import suggest
from tiflow.base.text import show
from tiflow.errors import InvalidArgument
from tiflow.spec.limits import WINDOW_MS_MAX, LimitSpec, LimitUse, Rate, check_limit, short_key
from tiflow.spec.model import Python, TaskSpec
from tiflow.spec.rules import check_fields

_FIELDS = {"name": str, "concurrency": int, "rate": str, "key": str, "ordered": bool, "cost": str}
_RATE = re.compile(r"(\d{1,15}) ?/ ?(\w.*)")
_ITEM_KEY = re.compile(r"\{item(?:\.([^{}]+))?\}")


@dataclass(frozen=True)
class Limit:
    """A named cap on concurrency or rate that applies across all clients, jobs and executors of a project.

    Without `concurrency`, `rate` and `ordered`, the object refers to an existing limit.

    Example::

        per_customer = tiflow.Limit("per-customer", concurrency=1, rate="10/s", key="customer")

        @tiflow.task(limit=per_customer)
        def send_invoice(customer, order): ...

    Args:
        name: The name of the limit, which is unique in the project.
        concurrency: The number of attempts that may run at the same time.
        rate: The number of attempts that may start per time window, such as ``"10/s"``, ``"100/m"`` or ``"5/10s"``.
        key: The name of one of the function's parameters. Each value of that argument is counted separately. To
            count each combination of several arguments, write placeholders as in the option `unique`, such as
            ``"{customer}-{region}"``. A placeholder cannot name a field of an argument. In commands and job files,
            the placeholders are ``{item}`` and ``{item.FIELD}``.
        ordered: Run the calls of each key one at a time, in the order in which the cluster has accepted them,
            whatever their functions and priorities are. A call holds back the later calls of its key until it has
            ended, so also while it is delayed or paused, or waits for its arguments or for a retry. After a final
            failure, the next call runs, and `Job.retry` puts the failed call at the end of the line. Calls that were
            accepted before the limit became ordered are not ordered. Use such a limit with `start`, with the steps of
            a workflow, or with `start_map` for up to 1,000 items. `submit`, `map` and schedules refuse it. A call
            must not wait for a job that still needs the same key, because that job's calls would queue behind it.
        cost: The name of the parameter that each attempt counts as in `rate`, such as ``"tokens"``. The rate may then
            be as high as 10^12, but at most 100,000 attempts start in one window. The argument must be a number that
            is not negative, and is rounded up. A call that costs more than the whole rate is refused. In commands and
            job files, write ``"{item}"`` or ``"{item.FIELD}"``.

    Raises:
        InvalidArgument: An argument is invalid.
    """

    name: str
    _: KW_ONLY
    concurrency: int | None = None
    rate: str | None = None
    key: str | None = None
    ordered: bool = False
    cost: str | None = None

    def __post_init__(self) -> None:
        parse_limits(as_table(self), "Limit")


def as_table(limit: Limit) -> dict[str, Any]:
    """Return a limit as a table of a job file."""
    table = {name: value for name, value in asdict(limit).items() if value is not None}
    if limit.ordered is False:
        del table["ordered"]
    return table


def parse_rate(text: str, key: str) -> Rate:
    """Parse a rate such as "10/s" or "5/10s". Raises InvalidArgument."""
    match = _RATE.fullmatch(text)
    count, window = match.groups() if match else ("", "")
    if not window[:1].isdigit():
        window = f"1{window}"
    if not re.fullmatch(DURATION, window):
        raise InvalidArgument(f'{key} = {show(text)}: must be starts per duration, such as "10/s" or "5/10m"')
    rate = Rate(int(count), duration_ms(window, key, 1, WINDOW_MS_MAX))
    check_fields(rate, f"{key}.")
    return rate


def parse_limits(value: Any, key: str) -> tuple[LimitSpec, ...]:
    """Parse the option `limit`: a name, a table, or a list of these. Raises InvalidArgument."""
    entries = value if isinstance(value, list) else [value]
    return tuple(_parse_limit(entry, key) for entry in entries)


def _parse_limit(entry: str | Mapping[str, Any], key: str) -> LimitSpec:
    table: Mapping[str, Any] = {"name": entry} if isinstance(entry, str) else entry
    for name, value in table.items():
        if name not in _FIELDS:
            raise InvalidArgument(f"{key}.{name[:80]}: is not known; {suggest(name, _FIELDS)}")
        check_type(f"{key}.{name}", value, _FIELDS[name])
    if not table.get("name"):
        raise InvalidArgument(f'{key}.name: is missing; give the limit a name, such as "mail"')
    if table.get("concurrency") == 0:
        raise InvalidArgument(f"{key}.concurrency = 0: must be at least 1; `tiflow limit set` can pause a limit")
    rate = None
    if "rate" in table:
        rate = parse_rate(table["rate"], f"{key}.rate")
    ordered = table.get("ordered", False)
    concurrency = table.get("concurrency", 1 if ordered else 0)
    limit = LimitSpec(table["name"], concurrency, rate, table.get("key", ""), ordered, table.get("cost", ""))
    if "{" in limit.key and not _ITEM_KEY.fullmatch(limit.key):
        limit = _with_placeholders(limit)
    check_limit(limit, f"{key}.")
    return limit


def _with_placeholders(limit: LimitSpec) -> LimitSpec:
    if lone := re.fullmatch(r"\{(\w+)\}", limit.key):  # "{customer}" and "customer" must give the same keys
        return replace(limit, key=lone[1])
    return replace(limit, key_has_placeholders=True)


def with_limits(task: TaskSpec, given: Mapping[str, Any]) -> TaskSpec:
    """Apply the checked options `limit` and `concurrency` to a task spec. The new limits have no keys yet.

    `concurrency` becomes a limit that is named after the function. A command has no function name, so its limit is
    named "" and belongs to the task spec.
    """
    own_name = task.work.function if isinstance(task.work, Python) else ""
    named = [use for use in task.limits if use.limit.name != own_name]
    own = [use for use in task.limits if use.limit.name == own_name]
    if "limit" in given:
        named = [LimitUse(limit) for limit in parse_limits(given["limit"], "limit")]
    if "concurrency" in given:
        own = [LimitUse(LimitSpec(own_name, given["concurrency"]))]
    return replace(task, limits=(*named, *own))


# ---- keys

KEY_DEPTH_MAX = 16  #: levels of tuples. Each level escapes the quotes of the next, which doubles their length


def key_of(value: object, source: str = "the key") -> str:
    """Return the key for the value of an argument, or for an item. `source` names the value in errors.

    Equal values have equal keys in every process, and a value has the key of its usual JSON form. So 42 and "42"
    share a counter, as they must if one comes from Python and the other from a line of a file.

    Raises:
        InvalidArgument: The value's type has no stable text form.
    """
    return short_key(_text_of(value, source))


def _text_of(value: Any, source: str, depth: int = 0) -> str:
    if type(value) is int:  # the check against `numbers.Integral` is slow
        return str(value)
    if isinstance(value, Enum):
        return _text_of(value.value, source)
    if isinstance(value, str):
        return str.__str__(value)
    if value is None:
        return "null"
    if isinstance(value, numbers.Integral):
        return str(int(value))
    if isinstance(value, float | Decimal):
        return _number_text(value)
    if isinstance(value, datetime) and value.tzinfo is not None:
        value = value.astimezone(UTC)
    if isinstance(value, date | UUID | bytes):
        return json.encode(value).decode().strip('"')
    if isinstance(value, PurePath):
        return value.as_posix()
    if isinstance(value, tuple | list):
        if depth == KEY_DEPTH_MAX:
            raise InvalidArgument(f"{source}: the key of a limit has more than {depth} levels; pass a flat tuple")
        return json.encode([_text_of(part, source, depth + 1) for part in value]).decode()
    raise InvalidArgument(
        f"{source}: a value of the type {type(value).__name__} cannot be the key of a limit; pass a string, a "
        "number, a UUID, a date or a tuple of these, such as the id of the object"
    )


def _number_text(number: float | Decimal) -> str:
    approximate = float(number)
    if approximate.is_integer() and number == int(number):
        return str(int(number))
    if isinstance(number, Decimal) and number.is_finite() and number != Decimal(repr(approximate)):
        return str(number.normalize(Context(MAX_PREC)))  # it has more digits than a float
    return repr(approximate)


def with_keys(task: TaskSpec, rows: Sequence[tuple[str, ...]]) -> TaskSpec:
    """Return a task spec with keys and costs. `rows` has the values of `limit_parameters` for each task."""
    if not task.limits:
        return task
    columns = zip(*rows, strict=True)
    uses = []
    for use in task.limits:
        keys = _shortened(next(columns, ())) if use.limit.key else ()
        costs = _shortened(next(columns, ())) if use.limit.cost else ()
        uses.append(replace(use, keys=keys, costs=costs))
    return replace(task, limits=tuple(uses))


def _shortened(column: tuple[str, ...]) -> tuple[str, ...]:
    return column[:1] if len(set(column)) == 1 else column


def limit_parameters(limits: Iterable[LimitSpec]) -> list[str]:
    """Return the keys and costs that these limits need from each call, in order and with repeats."""
    return [name for limit in limits for name in limit.parameters]


def limit_arguments(limits: Iterable[LimitSpec]) -> list[str]:
    """Return the names of the arguments that the keys and costs of these limits are made from."""
    return [name for limit in limits for name in (*limit.key_parts, limit.cost) if name]


def with_item_keys(task: TaskSpec) -> TaskSpec:
    """Derive the keys and costs of a command or a job file from its items. Raises InvalidArgument."""
    limits = [use.limit for use in task.limits if use.limit.parameters]
    if not limits:
        return task
    keys_of_item = item_key_reader(limits)
    if task.items_from:  # the keys are added once the items have been read
        return task
    if task.count and not task.items:
        first = show(limits[0].parameters[0])
        raise InvalidArgument(f"limit: the key or cost {first} needs items; add them, or remove it")
    if any(map(has_unsafe_keys, task.items)):
        raise InvalidArgument(f"items: an item {UNSAFE_KEYS}")
    items = (item for block in task.items for item in msgpack.decode(block))
    return with_keys(task, [keys_of_item(item, index) for index, item in enumerate(items)])


def item_key_reader(limits: Sequence[LimitSpec]) -> Callable[[Any, int], tuple[str, ...]]:
    """Return a function that finds the values of `limit_parameters` in a command's item, given the item and its
    index. Both raise InvalidArgument."""
    fields = {}
    for limit in limits:
        for name in limit.key_parts:
            fields[name] = _field_of(f"{{{name}}}" if limit.key_has_placeholders else name)
        if limit.cost:
            fields[limit.cost] = _field_of(limit.cost)

    def read(item: Any, index: int) -> tuple[str, ...]:
        return parameter_values(limits, {name: _item_key(item, index, field) for name, field in fields.items()})

    return read


def parameter_values(limits: Iterable[LimitSpec], texts: Mapping[str, str]) -> tuple[str, ...]:
    """Return the values of `limit_parameters` for one call, given `key_of` each argument that the limits name."""
    values = []
    for limit in limits:
        if limit.key:
            values.append(limit.key_from([texts[name] for name in limit.key_parts]))
        if limit.cost:
            values.append(texts[limit.cost])
    return tuple(values)


def _field_of(pattern: str) -> str | None:
    """Return the field of the items that a key or a cost names; None if it names the whole item."""
    match = _ITEM_KEY.fullmatch(pattern)
    if match is None:
        raise InvalidArgument(
            f'limit: the key or cost {show(pattern)} must be "{{item}}" or "{{item.FIELD}}" in commands and job files'
        )
    return match[1]


def _item_key(item: Any, index: int, field: str | None) -> str:
    if field is None:
        return key_of(item, f"items[{index}]")
    if isinstance(item, dict) and field not in item:
        from tiflow.spec.placeholders import column_key  # programs that only send calls never need it

        field = column_key(field)
    if not isinstance(item, dict) or field not in item:
        raise InvalidArgument(f"items[{index}]: has no field {field}, which a limit needs; add it")
    return key_of(item[field], f"items[{index}].{field}")
