"""tiflow: a highly available distributed task scheduler.

`README.md`, beside this file, explains on one page what most programs need.

The public API consists of the names in `__all__`, the errors in `tiflow.errors`, the records in `tiflow.types`,
`tiflow.testing`, `tiflow.django`, `tiflow.sqlalchemy`, `tiflow.opentelemetry`, `tiflow.pydantic_ai` and
`tiflow.joblib`. Everything else may change in any release.

In records, the suffix of a name is its unit: `_s` for seconds, `_ms` for milliseconds, `_bytes` for bytes. `_at_ms`
is a point in time, in milliseconds since 1970.

`import tiflow` is fast, because each name is loaded when it is first used.

Example::

    import tiflow

    @tiflow.task(retries=2)
    def square(x):
        return x * x

    with tiflow.connect():
        print(tiflow.gather(square.map(range(10))))
        tiflow.command(["gzip", "{item}"]).start_map(["a.log", "b.log"]).wait()
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tiflow import errors as errors
    from tiflow import sqlalchemy as sqlalchemy
    from tiflow import types as types
    from tiflow.client.client import Client
    from tiflow.client.connect import ajob, connect, job, put
    from tiflow.client.jobs.job import Job
    from tiflow.client.shipping.refs import Ref
    from tiflow.errors import Canceled, NotFound, RemoteError, TaskFailed, TiflowError
    from tiflow.python.future import Future
    from tiflow.python.middleware import Middleware, use
    from tiflow.python.scheduled import SCHEDULED
    from tiflow.python.signals import Signal
    from tiflow.python.snooze import Snooze
    from tiflow.sdk.cached import cached
    from tiflow.sdk.command import command
    from tiflow.sdk.current import current
    from tiflow.sdk.publishing import publish
    from tiflow.sdk.task import Task, task
    from tiflow.sdk.waiting import as_completed, gather, wait
    from tiflow.sdk.workflow import (
        Workflow,
        continue_as_new,
        in_workflow,
        is_replaying,
        now,
        request,
        signal,
        sleep,
        timer,
        unchecked,
        uuid,
        workflow,
    )
    from tiflow.spec.failures import Retry
    from tiflow.spec.job_file import load_job
    from tiflow.spec.limit_option import Limit

__version__ = "1.0.0.dev0"
__all__ = [
    "SCHEDULED",
    "Canceled",
    "Client",
    "Future",
    "Job",
    "Limit",
    "Middleware",
    "NotFound",
    "Ref",
    "RemoteError",
    "Retry",
    "Signal",
    "Snooze",
    "Task",
    "TaskFailed",
    "TiflowError",
    "Workflow",
    "ajob",
    "as_completed",
    "cached",
    "command",
    "connect",
    "continue_as_new",
    "current",
    "gather",
    "in_workflow",
    "is_replaying",
    "job",
    "load_job",
    "now",
    "publish",
    "put",
    "request",
    "signal",
    "sleep",
    "task",
    "timer",
    "unchecked",
    "use",
    "uuid",
    "wait",
    "workflow",
]

#: the module that defines each public name
_MODULES = {
    "Canceled": "tiflow.errors",
    "Client": "tiflow.client.client",
    "Future": "tiflow.python.future",
    "Job": "tiflow.client.jobs.job",
    "Limit": "tiflow.spec.limit_option",
    "Middleware": "tiflow.python.middleware",
    "NotFound": "tiflow.errors",
    "Ref": "tiflow.client.shipping.refs",
    "RemoteError": "tiflow.errors",
    "Retry": "tiflow.spec.failures",
    "Snooze": "tiflow.python.snooze",
    "SCHEDULED": "tiflow.python.scheduled",
    "Signal": "tiflow.python.signals",
    "Task": "tiflow.sdk.task",
    "TaskFailed": "tiflow.errors",
    "TiflowError": "tiflow.errors",
    "Workflow": "tiflow.sdk.workflow",
    "ajob": "tiflow.client.connect",
    "as_completed": "tiflow.sdk.waiting",
    "cached": "tiflow.sdk.cached",
    "command": "tiflow.sdk.command",
    "connect": "tiflow.client.connect",
    "current": "tiflow.sdk.current",
    "gather": "tiflow.sdk.waiting",
    "in_workflow": "tiflow.sdk.workflow",
    "is_replaying": "tiflow.sdk.workflow",
    "job": "tiflow.client.connect",
    "load_job": "tiflow.spec.job_file",
    "now": "tiflow.sdk.workflow",
    "publish": "tiflow.sdk.publishing",
    "put": "tiflow.client.connect",
    "request": "tiflow.sdk.workflow",
    "signal": "tiflow.sdk.workflow",
    "sleep": "tiflow.sdk.workflow",
    "timer": "tiflow.sdk.workflow",
    "continue_as_new": "tiflow.sdk.workflow",
    "task": "tiflow.sdk.task",
    "unchecked": "tiflow.sdk.workflow",
    "use": "tiflow.python.middleware",
    "uuid": "tiflow.sdk.workflow",
    "wait": "tiflow.sdk.waiting",
    "workflow": "tiflow.sdk.workflow",
}

if not TYPE_CHECKING:  # type checkers must not accept misspelled names

    def __getattr__(name: str) -> Any:
        if name in ("errors", "sqlalchemy", "types"):
            return import_module(f"tiflow.{name}")
        if name not in _MODULES:
            raise AttributeError(f"module 'tiflow' has no attribute {name!r}")
        value = getattr(import_module(_MODULES[name]), name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return sorted(__all__)
