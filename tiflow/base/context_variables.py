"""Sets a context variable for the duration of a block."""

from contextvars import ContextVar
from typing import Generic, TypeVar

T = TypeVar("T")


class SetTo(Generic[T]):
    """Within the block, `variable` has `value`.

    This is a class because it surrounds user code, whose exceptions may be frozen. `contextmanager` would assign to
    their `__traceback__`.
    """

    def __init__(self, variable: ContextVar[T], value: T) -> None:
        self._variable, self._value = variable, value

    def __enter__(self) -> T:
        self._token = self._variable.set(self._value)
        return self._value

    def __exit__(self, *exception: object) -> None:
        self._variable.reset(self._token)
