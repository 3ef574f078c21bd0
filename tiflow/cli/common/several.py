"""Commands that take several names."""

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from threading import Thread
from typing import TypeVar

from msgspec import Struct

from tiflow.base.threads import resolve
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
    at_once: int = 1,
) -> int:
    """Call `call` once for each name, and `show` its value, or print all values as data.

    The data is a list if several names were given, or with `as_list`. `spaced` puts an empty line between the values
    that are shown. After an error, the other names are still tried, and the exit code of the first error is returned.
    An error that would affect every name, such as an outage, is raised instead. With `at_once`, that many
    calls run side by side, so that their requests share commits. Their values keep the order of the names.
    """
    names = list(names)
    values, code, is_list = [], 0, as_list or len(names) != 1
    left = list(dict.fromkeys(names))[::-1]
    is_complete = False
    begun: dict[str, Callable[[], T]] = {}
    try:
        while left:
            if at_once > 1 and not begun:
                begun = {name: _in_thread(partial(call, name)) for name in left[: -at_once - 1 : -1]}
            name = left.pop()
            try:
                values.append(begun.pop(name)() if begun else call(name))
            except (Unavailable, OutcomeUnknown, Unauthenticated) as error:
                if begun:
                    raise type(error)(f"{error}; repeat the command for {name} and the names after it") from None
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


def _in_thread(call: Callable[[], T]) -> Callable[[], T]:
    """Begin a call, and return the function that waits for its value. Ctrl-C does not wait for the thread."""
    future: Future[T] = Future()
    Thread(target=resolve, args=([future], call), daemon=True).start()
    return future.result


def delete_each(names: Iterable[str], delete: Callable[[str], None], noun: str) -> int:
    """Call `delete` for each name, as `for_each` does. `noun` says what is deleted, for example "project"."""

    def delete_one(name: str) -> Deleted:
        delete(name)
        return Deleted(name)

    return for_each(names, delete_one, lambda one: echo(f"deleted {noun} {one.name}"))
