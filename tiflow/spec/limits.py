"""Limits: named caps on concurrency and rate that apply across the whole cluster. See decision 71.

A limit belongs to a project. If it has keys, each key is counted separately. Masters never load pickles, so the
client computes the key of each task and sends it as text.
"""

from hashlib import blake2b
from typing import Annotated

from tiflow.base.values import show_duration
from tiflow.errors import InvalidArgument
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.record import Record
from tiflow.spec.rules import Between, Length, check_fields

NAME_CHARS_MAX = 300
KEY_CHARS_MAX = 64
LIMITS_PER_TASK_MAX = 8
CONCURRENCY_MAX = 10_000_000
RATE_COUNT_MAX = 100_000  #: the state keeps the time of each start within the window
WINDOW_MS_MAX = 31 * 86_400_000
JOB_PREFIX = "job:"  #: prefix of the names of limits that belong to one job


class Rate(Record, frozen=True):
    """At most `count` starts in any window of this length. `Rate(0, 0)` means unlimited."""

    count: Annotated[int, Between(1, RATE_COUNT_MAX)]
    window_ms: Annotated[int, Between(1, WINDOW_MS_MAX)]

    def __str__(self) -> str:
        return f"{self.count} per {show_duration(self.window_ms)}"


NO_RATE = Rate(0, 0)


class LimitSpec(Record, frozen=True):
    """The definition of a limit. With neither `concurrency` nor `rate`, it refers to an existing limit."""

    #: unique in the project. With "", the limit belongs to the job that uses it, and is named `job:ID`
    name: Annotated[str, Length(0, NAME_CHARS_MAX)]
    #: attempts that may run at the same time, per key; 0 means unlimited
    concurrency: Annotated[int, Between(1, CONCURRENCY_MAX, or_zero=True)] = 0
    rate: Rate | None = None  #: starts per window, per key; None means unlimited
    #: where the keys come from, such as an argument name; "" if the limit has no keys. Masters only display this
    #: field
    key: Annotated[str, Length(0, NAME_CHARS_MAX)] = ""
    ordered: bool = False  #: whether the calls of each key run in the order in which the cluster has accepted them

    @property
    def values(self) -> tuple[int, Rate | None, bool]:
        """What all definitions of one limit must agree on."""
        return self.concurrency, self.rate, self.ordered

    @property
    def is_reference(self) -> bool:
        return not self.concurrency and self.rate is None


class LimitUse(Record, frozen=True):
    """A limit that each task must acquire before it starts."""

    limit: LimitSpec
    #: empty if the limit has no keys. Otherwise one key for all tasks, or the key of each task; see `short_key`
    keys: tuple[str, ...] = ()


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


def check_limit(limit: LimitSpec, at: str = "limit.") -> None:
    """Raise InvalidField unless the definition is valid. `at` is a prefix for the names of its fields."""
    check_fields(limit, at)
    if not limit.name.isprintable():
        raise InvalidField(f"{at}name", "must consist of printable characters", limit.name)
    if limit.rate is not None:
        check_fields(limit.rate, f"{at}rate.")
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
        if use.keys and not use.limit.key:
            raise InvalidField("limit", "has no key, but its tasks have keys; set its key", name)
        if use.limit.key and len(use.keys) not in (1, count):
            reason = f"needs one key, or a key for each of the {count} tasks, but has {len(use.keys)}"
            raise InvalidField("limit", reason, name)
        check_keys(use.keys, "limit.key")


def check_keys(keys: tuple[str, ...], field: str) -> None:
    """Raise InvalidField unless each key is valid."""
    for key in keys:
        if type(key) is not str or len(key) > KEY_CHARS_MAX or not key.isprintable():
            raise InvalidField(field, f"must be a string of at most {KEY_CHARS_MAX} printable characters", key)
