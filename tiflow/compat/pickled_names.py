"""The names that stored pickles and jobs use for the classes and functions of tiflow.

Results, histories and outbox rows contain pickles of some classes, and other releases must be able to load them. So a
class keeps the `__module__` that it had in its first release, wherever its code is now. This module makes the old
modules importable, without importing the classes before a pickle needs them.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

#: Today's names of renamed classes, and the names in 0.1. Their modules still have both names.
RENAMED = {"AttemptRecord": "CurrentAttempt"}
#: the functions that jobs name, and where they are now
FUNCTIONS = {
    "tiflow.python.discovery:describe_app": "tiflow.exec.worker.discovery:describe_app",
    "tiflow.builtin:webhook": "tiflow.exec.worker.webhook:post",
}
#: the modules of 0.2 whose classes are pickled, and the modules that define those classes now
MOVED = {
    "tiflow.client.by_name": "tiflow.client.starting.by_name",
    "tiflow.client.files": "tiflow.client.jobs.files",
    "tiflow.client.job": "tiflow.client.jobs.job",
    "tiflow.client.job_list": "tiflow.client.jobs.job_list",
    "tiflow.client.logs": "tiflow.client.jobs.logs",
    "tiflow.client.published": "tiflow.client.jobs.published",
    "tiflow.client.results": "tiflow.client.jobs.results",
}
#: The pickle of a function imports each module whose name its code seems to use. For example, cloudpickle takes
#: `client.schedules` for the module `tiflow.client.schedules`. Such modules only have to exist.
_EMPTY = """
    attempt_values calls calls.commands calls.conversation calls.executor calls.future calls.inputs calls.job
    calls.large_results calls.link calls.output calls.parts calls.prepared calls.queue calls.runner calls.templates
    cluster_choice contexts doctor doctor.bundle doctor.connection doctor.facts job_waiter large_results local_cluster
    outcomes schedules signals start_batches start_streams submission threads workflows workflows.determinism
    workflows.submission
"""


class _OldModule(ModuleType):
    def __getattr__(self, name: str) -> object:
        if self.__name__ not in MOVED or not name[:1].isupper():  # tools ask every module for various names
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(import_module(MOVED[self.__name__]), name)

    def __reduce__(self) -> tuple[Any, ...]:
        return import_module, (self.__name__,)


def register() -> None:
    for name in (*MOVED, *(f"tiflow.client.{name}" for name in _EMPTY.split())):
        module = sys.modules[name] = _OldModule(name)
        module.__spec__ = ModuleSpec(name, None)
