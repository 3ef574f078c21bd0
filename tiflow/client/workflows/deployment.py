"""Deploys a workflow as a schedule that has its code, and starts it by the name of that schedule."""

import sys
from collections import Counter

from tiflow.client.connection import Connection
from tiflow.client.job_list import find_jobs
from tiflow.errors import NotFound
from tiflow.rpc import api
from tiflow.spec import names
from tiflow.views.job_filter import STATES, JobFilter
from tiflow.views.records import ENDED, ScheduleInfo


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
