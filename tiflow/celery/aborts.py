"""Tells Celery about a job that was lost, timed out or canceled, as the main process of a Celery worker would."""

import os
import time
from typing import Any

from celery import signals, states
from celery.backends.base import DisabledBackend
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.worker import state

from tiflow.celery.attempts import continuation_of, delivered
from tiflow.celery.messages import ID_LABEL, Message
from tiflow.celery.pool import InlinePool, info_of
from tiflow.celery.worker import CeleryWorker, report_failure
from tiflow.errors import FailedPrecondition, NotFound


def record_abort(worker: CeleryWorker, event: dict[str, Any]) -> None:
    """Store the outcome, and run the task's error callbacks. `event` is a `JobEnd`."""
    job_id = event["job_id"]
    if event["args"] is None:
        raise FailedPrecondition(f"the message of job {job_id} is not available, so its Celery result stays pending")
    if _was_retried(worker, event):
        return
    message = Message.decode(*event["args"], **event["kwargs"])
    if continuation_of(worker, message, job_id):
        return
    with delivered(worker, message, job_id) as (request, _):
        if event["reason"] == "canceled":
            _record_revoked(request, has_begun=event["started_at_ms"] is not None)
            return
        request.on_accepted(os.getpid(), time.monotonic())  # only a task with `acks_late` can still be requeued
        if event["reason"] == "timeout":
            error = _record_timeout(request)
        elif request.acknowledged and _state_of(request.task.backend, request.id) == states.SUCCESS:
            return  # only the executor's report was lost
        else:
            error = WorkerLostError(event["error"])
            request.on_failure(info_of(error))
    report_failure(message.task, error, job_id)


def _was_retried(worker: CeleryWorker, event: dict[str, Any]) -> bool:
    """Whether the job was retried after this event, so that the outcome of the newer attempt counts."""
    try:
        job = worker.broker.client.job(event["job_id"]).info()
    except NotFound:
        return False
    return bool(job.ended_at_ms != event["ended_at_ms"])


def _state_of(backend: Any, celery_id: str) -> str | None:
    if isinstance(backend, DisabledBackend):
        return None
    return str(backend.get_state(celery_id))


def _record_revoked(request: Any, *, has_begun: bool) -> None:
    if has_begun:
        request.on_accepted(os.getpid(), time.monotonic())
        request.terminate(InlinePool())
    else:
        state.revoked.add(request.id)
        request.revoked()


def _record_timeout(request: Any) -> Exception:
    """Celery's pool calls both `on_timeout` and `on_failure`, which would run the error callbacks twice."""
    task = request.task
    seconds = request.time_limits[0] or task.time_limit or task.app.conf.task_time_limit
    error: Exception = TimeLimitExceeded(seconds)
    info = info_of(error)
    announced = []

    def note(task_id: str, **_: object) -> None:
        announced.append(task_id)

    signals.task_failure.connect(note)
    try:
        request.on_timeout(False, seconds)
    finally:
        signals.task_failure.disconnect(note)

    # Older versions of Celery leave these two steps to `on_failure`.
    if request.id not in announced:
        details = {"args": request.args, "kwargs": request.kwargs, "traceback": info.traceback, "einfo": info}
        signals.task_failure.send(task, task_id=request.id, exception=error, **details)
    if not request.acknowledged:
        request.reject(requeue=True)
    return error


def record_revocation(worker: CeleryWorker, celery_id: str) -> None:
    """Mark a task as revoked if it was not sent yet. If the task has a job, the end of that job decides."""
    worker.prepare_process()
    backend = worker.app.backend
    if _state_of(backend, celery_id) != states.PENDING:
        return
    has_job = any(worker.broker.jobs({ID_LABEL: celery_id}, of_all_apps=True))  # its queue may belong to another app
    if not has_job:
        backend.mark_as_revoked(celery_id, "revoked")
