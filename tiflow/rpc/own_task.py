"""Identifies the task in which this process runs. Clients send it, so that a waiting task does not occupy a slot."""

import os

from tiflow.base.task_variables import task_variables
from tiflow.rpc.api.request import CallingTask


def own_task() -> CallingTask | None:
    """Return the current task, or None outside a task. The result varies, because a worker runs many tasks."""
    variables = task_variables()
    cluster_id = os.environ.get("TIFLOW_CLUSTER_ID")
    if not cluster_id:
        return None
    try:
        return CallingTask(
            cluster_id=cluster_id,
            job_uid=int(variables["TIFLOW_JOB_UID"]),
            index=int(variables["TIFLOW_INDEX"]),
            attempt=int(variables["TIFLOW_ATTEMPT"]),
        )
    except (KeyError, ValueError):  # the environment was changed
        return None
