"""tiflow: a highly available distributed task scheduler.

The public API consists of the names in `__all__`, of `tiflow.aio` for asyncio, of `tiflow.framework` for job types,
of `tiflow.testing` for their tests, of `tiflow.cli.plugin` for their commands, and of `tiflow.joblib`. Everything
else may change in any release.

The suffix of a name is its unit: `_s` for seconds, `_ms` for milliseconds, `_bytes` for bytes. `_at_ms` is a point in
time, in milliseconds since 1970.

`import tiflow` is fast, because each name is loaded when it is first used.

Example::

    import tiflow

    @tiflow.task(retries=2)
    def square(x):
        return x * x

    with tiflow.connect() as client:
        print(tiflow.gather(square.map(range(10))))
        client.run_command(["gzip", "{item}"], items=["a.log", "b.log"]).wait()
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tiflow.client.public import *

__version__ = "0.1.0.dev0"
__all__ = [
    "Alert",
    "AlreadyExists",
    "Attempt",
    "AuditCheck",
    "AuditLine",
    "Canceled",
    "Client",
    "ClusterEvent",
    "ClusterInfo",
    "ClusterOverview",
    "Dashboard",
    "Deployment",
    "Diagnosis",
    "ErrorGroup",
    "ExecutorInfo",
    "Explanation",
    "FailedPrecondition",
    "Finding",
    "FollowUpInfo",
    "Future",
    "GroupProgress",
    "Handle",
    "HoldInfo",
    "Internal",
    "InvalidArgument",
    "Job",
    "JobChange",
    "JobErrors",
    "JobEvent",
    "JobHandle",
    "JobInfo",
    "JobList",
    "JobSpec",
    "JobSteps",
    "JobStory",
    "LogChunk",
    "MasterInfo",
    "MemberInfo",
    "MemberReply",
    "NotFound",
    "OutcomeUnknown",
    "PermissionDenied",
    "PlacedTask",
    "Principal",
    "Problem",
    "ProjectInfo",
    "Rejected",
    "RemoteError",
    "ResourceExhausted",
    "Result",
    "RunInfo",
    "ScheduleInfo",
    "SecretInfo",
    "StepInfo",
    "Task",
    "TaskAttempts",
    "TaskFailed",
    "TaskFile",
    "TaskInfo",
    "TaskStep",
    "TaskStopped",
    "TiflowError",
    "Timeline",
    "TokenInfo",
    "Unauthenticated",
    "Unavailable",
    "Workflow",
    "__version__",
    "as_completed",
    "connect",
    "current",
    "gather",
    "load_job",
    "put",
    "signal",
    "sleep",
    "task",
    "wait",
    "workflow",
]

#: names that tasks and job masters use; they are loaded without the client
_WITHOUT_CLIENT = {
    "Future": "tiflow.python.future",
    "Task": "tiflow.sdk.task",
    "TaskStopped": "tiflow.errors",
    "task": "tiflow.sdk.task",
    **dict.fromkeys(("as_completed", "gather", "wait"), "tiflow.sdk.waiting"),
    **dict.fromkeys(("Workflow", "workflow", "sleep", "signal"), "tiflow.sdk.workflow"),
    "current": "tiflow.sdk.current",
    **dict.fromkeys(("RemoteError", "TaskFailed", "TiflowError"), "tiflow.errors"),
    **dict.fromkeys(("FailedPrecondition", "InvalidArgument", "NotFound"), "tiflow.errors"),
    **dict.fromkeys(("OutcomeUnknown", "ResourceExhausted", "Unavailable"), "tiflow.errors"),
    "JobInfo": "tiflow.views.records",
}


if not TYPE_CHECKING:  # type checkers must not accept misspelled names

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module 'tiflow' has no attribute {name!r}")
        value = getattr(import_module(_WITHOUT_CLIENT.get(name, "tiflow.client.public")), name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return sorted(__all__)
