"""Commands that take several names."""

from collections.abc import Callable, Iterable
from typing import TypeVar

from msgspec import Struct

from tiflow.cli.common.output import echo, print_data, print_error, shows_data
from tiflow.errors import OutcomeUnknown, TiflowError, Unauthenticated, Unavailable

T = TypeVar("T")


class Deleted(Struct, frozen=True):
    """The data that a command prints for a deleted object."""

    name: str
    deleted: bool = True


def for_each(
    names: Iterable[str],
    call: Callable[[str], T],
    show: Callable[[T], None],
    *,
    as_list: bool = False,
    spaced: bool = False,
) -> int:
    """Call `call` once for each name, and `show` its value, or print all values as data.

    The data is a list if several names were given, or with `as_list`. `spaced` puts an empty line between the values
    that are shown. After an error, the other names are still tried, and the exit code of the first error is returned.
    An error that would affect every name, such as an outage, is raised instead.
    """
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
                    if spaced and len(values) > 1:
                        echo()
                    show(values[-1])
        is_complete = not code
    finally:
        # after an error, an empty list would wrongly suggest that nothing exists
        if values or (is_list and is_complete):
            print_data(values if is_list else values[0])
    return code


def delete_each(names: Iterable[str], delete: Callable[[str], None], noun: str) -> int:
    """Call `delete` for each name, as `for_each` does. `noun` says what is deleted, for example "project"."""

    def delete_one(name: str) -> Deleted:
        delete(name)
        return Deleted(name)

    return for_each(names, delete_one, lambda one: echo(f"deleted {noun} {one.name}"))
