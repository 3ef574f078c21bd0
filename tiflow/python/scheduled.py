"""`tiflow.SCHEDULED`: a parameter default that is replaced by the scheduled time of the run."""

import inspect
import re
from collections.abc import Callable, Sequence
from datetime import date, datetime
from types import FunctionType
from typing import Any, NoReturn

from tiflow.base.annotations import signature_of
from tiflow.base.task_variables import task_variables
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.spec.deployed.signatures import lacks_scheduled_time


class _Scheduled:
    """Use this as a parameter's default to receive the scheduled time of the run, in the schedule's time zone.

    The value is a `datetime.date` if the parameter has that annotation, and otherwise a `datetime.datetime`. Outside
    a scheduled run, the caller must pass the argument explicitly.
    """

    def __repr__(self) -> str:
        return "tiflow.SCHEDULED"

    def __format__(self, spec: str) -> str:
        raise TypeError(
            "tiflow.SCHEDULED must be a default in a task or workflow; declare it there, and let other functions "
            "receive the value or read tiflow.current().scheduled_at"
        )

    def __add__(self, other: object) -> NoReturn:
        raise TypeError("tiflow.SCHEDULED is only a placeholder; add or subtract inside the function instead")

    __radd__ = __sub__ = __rsub__ = __add__

    def __reduce__(self) -> str:
        return "SCHEDULED"


SCHEDULED: Any = _Scheduled()


def scheduled_at() -> datetime | None:
    """Return the scheduled time of the running task, or None if no schedule started its job."""
    variables = task_variables()
    text = variables.get("TIFLOW_SCHEDULED_AT")
    if not text:
        return None
    from zoneinfo import ZoneInfo  # most worker processes never need it

    time = datetime.fromisoformat(text)
    try:
        return time.astimezone(ZoneInfo(variables["TIFLOW_SCHEDULED_ZONE"]))
    except KeyError:  # this machine does not know the zone, but the text has the right offset
        return time


def _has_scheduled_default(function: Callable[..., Any]) -> bool:
    """This runs for each call of a task, so it avoids `inspect.signature`, which is slow."""
    inner = function
    if hasattr(inner, "__wrapped__"):
        inner = inspect.unwrap(inner)
    if not isinstance(inner, FunctionType) or not (inner.__defaults__ or inner.__kwdefaults__):
        return False
    defaults = [*(inner.__defaults__ or ()), *(inner.__kwdefaults__ or {}).values()]
    return any(default is SCHEDULED for default in defaults)


def with_scheduled(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments of a call, with the scheduled time for the parameters that still need it."""
    is_bare = type(function) is FunctionType and not (
        function.__defaults__ or function.__kwdefaults__ or vars(function)
    )
    if is_bare or not _has_scheduled_default(function):
        return kwargs
    return kwargs | {parameter.name: _value_for(parameter) for parameter in _lacking(function, args, kwargs)}


def check_has_times(function: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
    """Raise InvalidArgument if a call that is not part of a scheduled run would need the scheduled time."""
    if _has_scheduled_default(function):
        for parameter in _lacking(function, args, kwargs):
            raise InvalidArgument(lacks_scheduled_time(parameter.name))


def _lacking(function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> list[inspect.Parameter]:
    signature = signature_of(function)
    given = signature.bind_partial(*args, **kwargs).arguments
    return [one for one in signature.parameters.values() if one.default is SCHEDULED and one.name not in given]


def _value_for(parameter: inspect.Parameter) -> date:
    time = scheduled_at()
    if time is None:
        raise FailedPrecondition(lacks_scheduled_time(parameter.name))
    words = re.findall(r"\w+", str(parameter.annotation))  # it may name a type that is not imported at run time
    if "date" in words:
        return time.date()
    if "datetime" in words or parameter.annotation is parameter.empty:
        return time
    raise TypeError(f"{parameter.name} = tiflow.SCHEDULED: must be annotated as datetime.date or datetime.datetime")
