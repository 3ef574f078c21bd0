"""Limits: named caps on concurrency and rate that apply across the whole cluster. See decisions/limits.md.

A limit belongs to a project. If it has keys, each key is counted separately. Masters never load pickles, so the
client computes the key of each task and sends it as text. The cost of a task travels in the same way.
"""

import math
import re
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from string import Formatter
from typing import Annotated

from msgspec import json

from tiflow.base.durations import show_duration
from tiflow.errors import InvalidArgument
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.record import Record
from tiflow.spec.rules import Between, Length, check_fields

NAME_CHARS_MAX = 300
KEY_CHARS_MAX = 64
LIMITS_PER_TASK_MAX = 8
CONCURRENCY_MAX = 10_000_000
RATE_COUNT_MAX = 100_000  #: the state keeps the time of each start within the window
COST_MAX = 10**12  #: of a call, and of a rate that counts costs
WINDOW_MS_MAX = 31 * 86_400_000
JOB_PREFIX = "job:"  #: prefix of the names of limits that belong to one job


class Rate(Record, frozen=True):
    """At most `count` starts, or units of cost, in any window of this length. `Rate(0, 0)` means unlimited."""

    count: Annotated[int, Between(1, COST_MAX)]
    window_ms: Annotated[int, Between(1, WINDOW_MS_MAX)]

    def __str__(self) -> str:
        return f"{self.count} per {show_duration(self.window_ms)}"


NO_RATE = Rate(0, 0)


class Placeholders:
    """A key that names arguments, such as "{customer}-{region}". The keys of limits and of `unique` share this form.

    Args:
        field: The option that has the key, for errors.

    Raises:
        InvalidField: A brace is unmatched, or a placeholder has a format.
    """

    def __init__(self, text: str, field: str) -> None:
        self.names: list[str] = []
        self._literals = [""]  #: the text before the first placeholder, and after each placeholder
        try:
            parts = list(Formatter().parse(text))
        except ValueError:
            raise InvalidField(field, "has an unmatched brace; write {{ or }} for a literal brace", text) from None
        for literal, name, format, conversion in parts:
            self._literals[-1] += literal
            if format or conversion:
                raise InvalidField(field, "each placeholder must be just the name of a parameter; correct it", text)
            if name is not None:
                self.names.append(name)
                self._literals.append("")

    def fill(self, values: Sequence[str]) -> str:
        """Return the key, given the text of the argument for each of `names`. Other values give another key."""
        key = self._literals[0]
        for number, value in enumerate(values, 1):
            following = self._literals[number]
            # Quotes show where a value ends. Otherwise "{a}-{b}" would give ("x-y", "z") the key of ("x", "y-z").
            has_unclear_end = number < len(self.names) and following[:1] in value
            if has_unclear_end or not value or value.startswith('"'):
                value = json.encode(value).decode()
            key += value + following
        return key


@lru_cache(maxsize=1_000)
def _placeholders_of(key: str) -> Placeholders:
    return Placeholders(key, "limit.key")


class LimitSpec(Record, frozen=True):
    """The definition of a limit. With neither `concurrency` nor `rate`, it refers to an existing limit."""

    #: unique in the project. With "", the limit belongs to the job that uses it, and is named `job:ID`
    name: Annotated[str, Length(0, NAME_CHARS_MAX)]
    #: attempts that may run at the same time, per key; 0 means unlimited
    concurrency: Annotated[int, Between(1, CONCURRENCY_MAX, or_zero=True)] = 0
    rate: Rate | None = None  #: starts per window, per key; None means unlimited
    #: where the keys come from, such as an argument name; "" if the limit has no keys
    key: Annotated[str, Length(0, NAME_CHARS_MAX)] = ""
    ordered: bool = False  #: whether the calls of each key run in the order in which the cluster has accepted them
    #: the argument that each start counts as in `rate`; "" if each start counts as 1
    cost: Annotated[str, Length(0, NAME_CHARS_MAX)] = ""
    key_has_placeholders: bool = (
        False  #: whether `key` consists of `Placeholders`, and is not the name of an argument
    )

    __added_fields__ = ("cost", "key_has_placeholders")  # see `digests._record_values`

    @property
    def key_parts(self) -> Sequence[str]:
        """The names of the arguments that the key is made from."""
        if self.key_has_placeholders:
            return _placeholders_of(self.key).names
        return (self.key,) if self.key else ()

    def key_from(self, parts: Sequence[str]) -> str:
        """Return the key of a call, given what `limit_option.key_of` returns for each of `key_parts`."""
        if not self.key_has_placeholders:
            return parts[0]
        return short_key(_placeholders_of(self.key).fill(parts))

    @property
    def values(self) -> tuple[int, Rate | None, bool, bool]:
        """What all definitions of one limit must agree on."""
        return self.concurrency, self.rate, self.ordered, bool(self.cost)

    @property
    def parameters(self) -> tuple[str, ...]:
        """The values that the limit needs from each call: its key and then its cost, if it has them."""
        return tuple(filter(None, (self.key, self.cost)))

    @property
    def is_reference(self) -> bool:
        return not self.concurrency and self.rate is None


class LimitUse(Record, frozen=True):
    """A limit that each task must acquire before it starts."""

    limit: LimitSpec
    #: empty if the limit has no keys. Otherwise one key for all tasks, or the key of each task; see `short_key`
    keys: tuple[str, ...] = ()
    costs: tuple[str, ...] = ()  #: like `keys`; see `parse_cost`

    __added_fields__ = ("costs",)  # see `digests._record_values`


def limit_id(project: str, name: str) -> str:
    """Return the id of a limit in the state. Names of projects have no colons, so projects share no ids."""
    return f"{project}:{name}"


def short_key(text: str) -> str:
    """Return a valid key for any text.

    A digest is added to a text that is too long or not printable, so different texts always produce different keys.
    """
    if len(text) < KEY_CHARS_MAX and text.isprintable():
        return text
    digest = blake2b(text.encode(errors="surrogatepass"), digest_size=12).hexdigest()
    shown = ascii(text[:KEY_CHARS_MAX])[1:-1]
    room = KEY_CHARS_MAX - len(digest) - 1
    return f"{shown[:room]:~<{room}}~{digest}"


def named_key(text: str) -> str:
    """Return the key that a user means, who has written either an argument or its shortened form from a list."""
    if len(text) == KEY_CHARS_MAX and re.fullmatch(r"[ -~]*~[0-9a-f]{24}", text):
        return text
    return short_key(text)


def parse_cost(text: str) -> int | None:
    """Return the cost for the key of an argument, rounded up; None unless it is a number from 0 to COST_MAX."""
    try:
        number = float(text)
    except ValueError:
        return None
    if not 0 <= number <= COST_MAX:
        return None
    return math.ceil(number)


def not_a_cost(parameter: str, name: str) -> str:
    return f"argument {parameter}: is the cost of the limit {name}, so the call must pass a number from 0 to 10^12"


def check_rate(rate: Rate, cost: str, at: str = "") -> None:
    """Raise InvalidField unless a limit with this `LimitSpec.cost` can have this rate."""
    check_fields(rate, f"{at}rate.")
    if rate.count > RATE_COUNT_MAX and not cost:
        reason = f"must be at most {RATE_COUNT_MAX}, unless the code gives the limit a cost; use a shorter window"
        raise InvalidField(f"{at}rate.count", reason, rate.count)


def check_limit(limit: LimitSpec, at: str = "limit.") -> None:
    """Raise InvalidField unless the definition is valid. `at` is a prefix for the names of its fields."""
    check_fields(limit, at)
    if not limit.name.isprintable():
        raise InvalidField(f"{at}name", "must consist of printable characters", limit.name)
    if limit.key_has_placeholders and not limit.key_parts:
        raise InvalidField(f"{at}key", 'must name an argument, as in "{customer}-{region}"', limit.key)
    if limit.rate is not None:
        check_rate(limit.rate, limit.cost, at)
    elif limit.cost and limit.concurrency:
        raise InvalidField(f"{at}cost", "applies only to a rate; add a rate, or remove the cost", limit.cost)
    if limit.ordered and limit.concurrency != 1:
        reason = "must be 1 in an ordered limit, whose calls run one after another; remove it"
        raise InvalidField(f"{at}concurrency", reason, limit.concurrency)
    if limit.is_reference and not limit.name:
        raise InvalidField(f"{at}name", "is missing; specify an existing limit, or set concurrency or rate")
    if limit.name.startswith(JOB_PREFIX):
        raise InvalidField(f"{at}name", f"must not begin with {JOB_PREFIX}, which is reserved", limit.name)


def cannot_be_submitted(name: str) -> InvalidArgument:
    return InvalidArgument(
        f"limit {name} is ordered, but submit and map send calls in batches that can overtake each other; use start "
        "or start_map"
    )


def check_uses(uses: tuple[LimitUse, ...], count: int) -> None:
    """Raise InvalidField unless `count` tasks can have these limits."""
    Length(0, LIMITS_PER_TASK_MAX).check("limit", uses)
    names = [use.limit.name for use in uses]
    for use in uses:
        name = use.limit.name
        check_limit(use.limit)
        if names.count(name) > 1:
            raise InvalidField("limit", "is listed twice; list each limit once", name)
        _check_column(name, "key", use.limit.key, use.keys, count)
        if use.limit.cost or use.costs:
            _check_column(name, "cost", use.limit.cost, use.costs, count)


def _check_column(name: str, noun: str, parameter: str, values: tuple[str, ...], count: int) -> None:
    if values and not parameter:
        raise InvalidField("limit", f"has no {noun}, but its tasks have {noun}s; set its {noun}", name)
    if parameter and len(values) not in (1, count):
        reason = f"needs one {noun}, or a {noun} for each of the {count} tasks, but has {len(values)}"
        raise InvalidField("limit", reason, name)
    check_keys(values, f"limit.{noun}")


def check_keys(keys: tuple[str, ...], field: str) -> None:
    """Raise InvalidField unless each key is valid."""
    for key in keys:
        if type(key) is not str or len(key) > KEY_CHARS_MAX or not key.isprintable():
            raise InvalidField(field, f"must be a string of at most {KEY_CHARS_MAX} printable characters", key)
