"""Deploys a workflow as a schedule that has its code, and starts it by the name of that schedule."""

import inspect
import sys
from collections import Counter
from typing import Any

from tiflow.base import ids
from tiflow.client.connection import Connection
from tiflow.client.job_list import find_jobs
from tiflow.client.shipping import ship
from tiflow.client.workflows import submission
from tiflow.errors import AlreadyExists, InvalidArgument, NotFound
from tiflow.python import workflows
from tiflow.python.runner import Function
from tiflow.python.workflows import Arguments
from tiflow.rpc import api
from tiflow.spec import names
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.views.job_filter import STATES, JobFilter
from tiflow.views.records import ENDED, Deployment, ScheduleInfo

#: a deployment replaces all settings, so one that was removed from the code gets its default again
_DEFAULTS: dict[str, Any] = {"cron": "", "timezone": "UTC", "overlap": "skip", "missed": "skip"}


def deploy(client: Connection, job: object, project: str, dry_run: bool) -> Deployment:
    """See `Client.deploy`."""
    if not workflows.is_workflow(job):
        raise InvalidArgument(f"workflow = {job!r:.80}: must be a function with the decorator @tiflow.workflow")
    job.check_outermost()
    if "id" in job.explicit_options:
        raise InvalidArgument("id: does not apply to a deployed workflow, whose runs each have their own; remove it")
    name = workflows.name_of(job)
    settings = _DEFAULTS | {key: job.explicit_options[key] for key in _DEFAULTS if key in job.explicit_options}
    if settings["cron"]:
        _check_needs_no_arguments(job, settings["cron"])
    project = project or job.explicit_options.get("project", "")
    name = names.qualified(name, project)
    known = _find(client, name)
    if known is not None and not known.version:
        raise AlreadyExists(f"schedule {name} exists, and is not a deployed job; delete it, or rename the function")
    function = f"{job.__module__}:{job.__qualname__}"
    if known is not None and known.function != function:
        raise AlreadyExists(
            f"{name} is deployed from {known.function}; rename {function}, or run `tiflow schedule delete {name}`"
        )
    upload = client._new_upload(project or client.project or DEFAULT_PROJECT, dry_run=dry_run)
    token = ids.new_uid(client._rng)
    with ship.shipped(submission.spec_of(client, job, Arguments(), upload, is_deployed=True), upload, name) as spec:
        request = api.CreateSchedule(name, spec, token=token, replaces=known is not None, dry_run=dry_run, **settings)
        schedule = client._masters.call(request)
    return Deployment(
        schedule.name, schedule.version, known.version if known else "", _older(client, schedule), schedule
    )


def _check_needs_no_arguments(job: Function, cron: str) -> None:
    try:
        inspect.signature(job).bind()
    except TypeError as error:
        raise InvalidArgument(
            f'cron = "{cron}": a schedule passes no arguments, and {job.__name__} is {error}; give it a '
            "default, or remove cron"
        ) from None


def _find(client: Connection, name: str) -> ScheduleInfo | None:
    try:
        return client._masters.call(api.GetSchedule(name=name, times=0))
    except NotFound:
        return None


def _older(client: Connection, schedule: ScheduleInfo) -> dict[str, int]:
    wanted = JobFilter(
        state=tuple(state for state in STATES if state not in ENDED),
        project=(schedule.project,),
        type=("workflow",),
        label=(f"function={names.bare(schedule.name)}",),
    )
    active = find_jobs(client._masters, wanted, sys.maxsize, 0)
    versions = (job.labels.get("version", "") for job in active)
    return dict(Counter(version for version in versions if version != schedule.version))
