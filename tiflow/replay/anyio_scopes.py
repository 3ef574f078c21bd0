"""Adapts the cancel scopes of anyio, on which agent libraries build, to the event loop of a workflow.

A canceled scope polls: it cancels its tasks again in each loop iteration, until they have left the scope. But a task
may be waiting for its step to stop, and the loop learns about steps only when no callback is ready. So the loop
postpones a scope that keeps polling until the end of a step wakes up a task. Before the loop begins any steps, it
lets the scope poll again, because a task may have left a shield in the meantime.

A scope also cancels its inner scopes in the order of a set, so their hashes must not depend on addresses.
"""

import functools
from typing import Any

from tiflow.python.runner import running_loop

#: How often a scope may poll between two steps, and how often it may then poll when no other callback is ready.
#: A cancellation needs a few iterations for each level of nested tasks.
POLLS_MAX = 100


def adapt() -> type:
    """Give repeatable hashes to the scopes that workflows create from now on, and return the class of all scopes.
    anyio must have loaded its backend."""
    import anyio  # imported late: this only runs if the user's code has imported anyio

    scope_class: Any
    for scope_class in anyio.CancelScope.__subclasses__():
        _number_instances(scope_class)
    return anyio.CancelScope


@functools.cache
def _number_instances(scope_class: Any) -> None:
    """The scopes of all other loops keep their class and their usual hashes."""
    create_plain = scope_class.__new__

    class NumberedScope(scope_class):  # type: ignore[misc]
        serial: int

        def __hash__(self) -> int:
            return self.serial

    def create(cls: type, *args: Any, **kwargs: Any) -> Any:
        serials = getattr(running_loop(), "scope_serials", None)
        if serials is None or cls is not scope_class:
            return create_plain(cls, *args, **kwargs)
        scope = object.__new__(NumberedScope)
        scope.serial = next(serials)
        return scope

    scope_class.__new__ = staticmethod(create)
