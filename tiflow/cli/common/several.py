"""Commands that take several names."""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, count
from typing import Generic, TypeVar

from msgspec import Struct

from tiflow.cli.common.output import echo, print_data, print_error, shows_data
from tiflow.errors import OutcomeUnknown, TiflowError, Unauthenticated, Unavailable

T = TypeVar("T")


class Deleted(Struct, frozen=True):
    """The data that a command prints for a thing that it deletes."""

    name: str
    deleted: bool = True


class Named(Struct, Generic[T], frozen=True):
    """The data for one of several names, if it does not contain that name."""

    name: str
    value: T


def for_each_titled(
    kind: str,
    names: Sequence[str],
    call: Callable[[str], T],
    show: Callable[[str, T], None],
    lines: Callable[[T], Iterable[object]] = lambda _: (),
) -> int:
    """Like `for_each`, for values that do not say whose they are. If there are several names, each value gets a
    title, or is `Named`. `lines` returns its lines of `-o name`."""
    if len(names) == 1:
        if not print_data(value := call(names[0]), lines(value)):
            show(names[0], value)
        return 0
    shown = count()

    def titled(one: Named[T]) -> None:
        if next(shown):
            echo()
        echo(f"{kind} {one.name}:", bold=True)
        show(one.name, one.value)

    return for_each(names, lambda name: Named(name, call(name)), titled, lines=lambda one: lines(one.value))


def for_each(
    names: Iterable[str],
    call: Callable[[str], T],
    show: Callable[[T], None],
    *,
    as_list: bool = False,
    lines: Callable[[T], Iterable[object]] | None = None,
) -> int:
    """Call `call` once for each name, and `show` its value or print all values as data: as a list if several names
    were given, or with `as_list`. Return the exit code of the first error, after trying the other names. Raises the
    errors that the other names would have, too."""
    names = list(names)
    values, code, is_list = [], 0, as_list or len(names) != 1
    left = list(dict.fromkeys(names))[::-1]
    is_complete = False
    try:
        while left:
            try:
                values.append(call(left.pop()))
            except (Unavailable, OutcomeUnknown, Unauthenticated) as error:
                if not left:
                    raise
                rest = ", ".join(left[:-6:-1]) + (f" and {len(left) - 5} more" if len(left) > 5 else "")
                raise type(error)(f"{error}; not tried: {rest}") from None
            except TiflowError as error:
                print_error(error)
                code = code or error.exit_code
            else:
                if not shows_data():
                    show(values[-1])
        is_complete = not code
    finally:
        if values or (is_list and is_complete):  # an empty list would say that there are none
            print_data(values if is_list else values[0], chain(*map(lines, values)) if lines else None)
    return code
