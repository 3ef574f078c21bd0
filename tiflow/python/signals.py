"""`tiflow.Signal`: the name of a signal or a request, with the type of its value.

A value is stored as its sender has passed it. The sender and the leader check it as far as they can, and the workflow
converts it. So a workflow never receives a value of another type, whichever way the value has come.
"""

import inspect
from copy import copy
from types import UnionType
from typing import Any, Generic, Self, TypeVar, Union, get_args, get_origin, overload
from weakref import WeakSet

from msgspec import json

from tiflow.errors import InvalidArgument
from tiflow.python import running
from tiflow.python.encoding import NoJson
from tiflow.spec.model import INLINE_BYTES_MAX, UNSET_FIELDS, Python
from tiflow.spec.steps import SUBJECT_SEPARATOR, check_name

T = TypeVar("T")

declared: "WeakSet[Signal[Any]]" = WeakSet()  #: a deploy reads this after it has imported the app


class Signal(Generic[T]):
    """Declares the type of a signal or a request. Pass it wherever the name of a signal or a request is expected.

    Define it at the top of a module. After a deploy, the cluster then refuses JSON values that do not fit, and the
    dashboard shows a form. A name has one type in the whole app.

    Example::

        approved = tiflow.Signal("approved", bool)

        @tiflow.workflow
        def expense(amount):
            if tiflow.signal(approved).result():
                pay(amount)

    Args:
        name: Name of the signal.
        type: Any type hint that a JSON argument can have, such as `bool`, ``list[int]`` or a dataclass.

    Raises:
        InvalidArgument: The name is invalid.
    """

    @overload
    def __init__(self, name: str, type: type[T]) -> None: ...
    @overload
    def __init__(self: "Signal[Any]", name: str, type: object) -> None: ...
    def __init__(self, name: str, type: object) -> None:
        check_name(name)
        self.name = name
        self._type = type
        declared.add(self)

    def about(self, subject: object) -> Self:
        """Return a signal of the same type for one subject, such as one action that needs an approval.

        Its name is ``NAME:SUBJECT``. A repeated or late value for one subject never reaches a wait for another.

        Example::

            action = tiflow.uuid()
            tiflow.publish("question", str(action))
            if tiflow.signal(approved.about(action)).result():
                pay(amount)

        Raises:
            InvalidArgument: The name would be invalid.
        """
        signal = copy(self)
        signal.name = f"{self.name}{SUBJECT_SEPARATOR}{subject}"
        check_name(signal.name)
        return signal

    def __repr__(self) -> str:
        return f"tiflow.Signal({self.name!r}, {inspect.formatannotation(self._type)})"

    def _convert(self, value: object) -> Any:
        """Return a value as the declared type. Raises InvalidArgument."""
        from tiflow.python import json_copy, signatures  # most worker processes never need these

        members = get_args(self._type) if get_origin(self._type) in (Union, UnionType) else (self._type,)
        is_instance = any(member in type(value).__mro__ for member in members)
        if is_instance and type(value) is not bool:  # True must not pass as an integer
            return value
        wanted = f"signal {self.name}: needs a value of type {inspect.formatannotation(self._type)}"
        try:
            text = json_copy.of_pickled(value, INLINE_BYTES_MAX)
        except NoJson as error:
            raise InvalidArgument(f"{wanted}, and cannot convert this value: {error}") from None
        converted = signatures.value_from_json(f"signal {self.name}", self._type, text)
        if value not in (converted, json.decode(text)):  # for example, the JSON of a model may hide its secrets
            raise InvalidArgument(f"{wanted}, and a conversion would change this value; pass that type, or JSON data")
        if _has_same_types(value, converted) and not _follows_old_rules():
            return value  # JSON has lost what `==` ignores, such as the unset fields of the models in a list
        return converted


def _has_same_types(value: Any, converted: Any) -> bool:
    if type(value) is not type(converted):
        return False
    if isinstance(value, dict):
        value, converted = list(value.items()), list(converted.items())
    if isinstance(value, list | tuple | set | frozenset):
        return len(value) == len(converted) and all(map(_has_same_types, value, converted))
    return True


def _follows_old_rules() -> bool:
    """A run with older rules may have passed the converted value to a step."""
    spec = running.own_task_spec()
    return spec is not None and isinstance(spec.work, Python) and spec.work.rules < UNSET_FIELDS


def load_data(text: bytes) -> Any:
    """Return a value that was sent as data. The leader has checked that the type of its signal names its classes.

    Raises InvalidArgument if a class refuses the value, which the workflow then sets aside."""
    from tiflow.python import signatures  # see `Signal._convert`

    return signatures.value_from_data([signal._type for signal in declared], text)


def checked_name(signal: "str | Signal[Any]", value: object) -> str:
    """Return the name under which a value is sent. Raises InvalidArgument if the name or the value is invalid."""
    if isinstance(signal, Signal):
        signal._convert(value)
        return signal.name
    check_name(signal)
    return signal
