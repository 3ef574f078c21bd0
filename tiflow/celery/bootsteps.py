"""Creates the bootsteps that do all their work in their constructors, such as connecting signals.

Any other step needs the life cycle, the timer or the connection of a Celery worker. Such a step is not created,
because its constructor may prepare for a `start` that never comes.
"""

import logging
from collections.abc import Iterable, Iterator
from typing import Any

from celery.bootsteps import StartStopStep, Step
from celery.utils.imports import symbol_by_name

from tiflow.spec.failures import describe

_HOOKS = ("include", "create", "start", "stop", "close", "terminate", "shutdown", "register_with_event_loop")

log = logging.getLogger("celery.bootsteps")


class Bootsteps:
    """The steps of an application. `worker` is their parent."""

    def __init__(self, app: Any, worker: object) -> None:
        self.created: list[Any] = []  #: signals refer to their receivers weakly, so the steps must stay alive
        self.skipped: list[str] = []  #: the names of the steps that need a Celery worker
        self.failed: dict[str, str] = {}  #: the errors of constructors, by the name of the step
        for step in _with_requirements([*app.steps["worker"], *app.steps["consumer"]], set()):
            if _has_hooks(step):
                self.skipped.append(step.__name__)
            else:
                self._create(step, worker)

    def _create(self, step: Any, worker: object) -> None:
        try:
            self.created.append(step(worker))
        except Exception as error:  # it may need an attribute of Celery's worker, or an option of its command line
            log.exception("The bootstep %s cannot be created", step.__name__)
            self.failed[step.__name__] = describe(error)


def _with_requirements(steps: Iterable[Any], seen: set[Any]) -> Iterator[Any]:
    """Yield each class once, after the classes that it requires, unless those are parts of Celery's worker."""
    for step in sorted(map(symbol_by_name, steps), key=str):
        if step in seen:
            continue
        seen.add(step)
        required = [one for one in map(symbol_by_name, step.requires) if not one.__module__.startswith("celery.")]
        yield from _with_requirements(required, seen)
        yield step


def _has_hooks(step: Any) -> bool:
    base = StartStopStep if issubclass(step, StartStopStep) else Step
    return any(getattr(step, name, None) is not getattr(base, name, None) for name in _HOOKS)
