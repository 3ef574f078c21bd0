"""The table of all methods, for servers. Clients import only the requests that they send."""

import pkgutil
from importlib import import_module
from typing import Any

from tiflow.rpc import api
from tiflow.rpc.api import arguments, attempts, blobs, executors, jobs, projects, schedules, workflows
from tiflow.rpc.api.request import Request

_MODULES = [import_module(f"{api.__name__}.{module.name}") for module in pkgutil.iter_modules(api.__path__)]
METHODS: dict[str, type[Request[Any]]] = {
    name: kind
    for module in _MODULES
    for name, kind in vars(module).items()
    if isinstance(kind, type) and issubclass(kind, Request) and kind not in (Request, blobs.HolderRequest)
}
#: the methods that a follower answers from its own copy if the caller asks for it
STALE_READS = frozenset(
    (
        jobs.GetJob,
        jobs.ListJobs,
        attempts.ListTasks,
        attempts.ListItems,
        attempts.GetAttempts,
        attempts.GetErrors,
        attempts.GetTimeline,
        jobs.JobEvents,
        jobs.GetJobStory,
        executors.ListExecutors,
        attempts.ListExecutorTasks,
        schedules.GetSchedule,
        schedules.ListSchedules,
        projects.ListProjects,
        workflows.ListSteps,
        arguments.GetArguments,
        arguments.GetLongPreview,
    )
)
