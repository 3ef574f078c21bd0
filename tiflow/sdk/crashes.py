"""The task that reports a crash. A deploy adds it to an app that uses Sentry or mails errors to Django's admins."""

import importlib
from contextlib import suppress
from typing import Any

from tiflow.errors import TaskFailed
from tiflow.python import middleware
from tiflow.sdk.task import task


@task(on_failure=None, on_success=None)
def tiflow_report_crash(event: dict[str, Any]) -> None:
    """Report a call or a map whose process was killed, and so could not report the failure itself."""
    if not middleware.was_killed(event):
        return
    with suppress(Exception):  # the module may initialize Sentry
        importlib.import_module(event["target"].partition(":")[0])
    try:
        raise TaskFailed(event["error"], event["job_id"])
    except TaskFailed as error:
        middleware.log_kill(event["function"].rpartition("/")[2], error, event)
