"""Reads the output of tasks from the executors that have it, or else what the cluster has kept of it."""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from copy import copy
from typing import TYPE_CHECKING

from msgspec import Struct

from tiflow.base.startup import Deferred
from tiflow.errors import NotFound, Unavailable
from tiflow.rpc.api.attempts import ListTasks
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.jobs import GetJob, GetJobStory
from tiflow.rpc.api.read_relay import ReadKeptLog
from tiflow.rpc.executor_calls import (
    alive_first,
    at_attempt,
    is_silent,
    latest_attempt,
    log_holder,
    may_have_log,
    why_no_output,
)
from tiflow.rpc.own_task import own_task
from tiflow.rpc.request_timeouts import Wait
from tiflow.rpc.to_executors import CanceledByCaller, ExecutorChannels
from tiflow.rpc.to_masters import MasterChannel
from tiflow.views.records import TaskInfo

if TYPE_CHECKING:
    from tiflow.rpc import tiflow_pb2 as pb
else:  # most commands do not need it
    pb = Deferred("tiflow.rpc.tiflow_pb2")

POLL_S = 0.5


class LogChunk(Struct, frozen=True):
    """A part of a task's output. It may end in the middle of a line."""

    __module__ = "tiflow.client.logs"  # see `tiflow.compat.pickled_names`

    stream: str  #: either "stdout" or "stderr"
    data: bytes  #: output as it was written
    attempt: int  #: number of the attempt
    at_ms: int | None = None  #: when the output was written; None if unknown, or if `timestamps` was not requested


def read_logs(
    masters: MasterChannel, channels: ExecutorChannels, id: str, request: pb.LogsRequest, wait: Wait | None
) -> Iterator[LogChunk]:
    """Yield the output of a task of job `id`. Raises NotFound if it has not run or is lost, or Unavailable."""
    rests: dict[str, pb.LogsRequest] = {}  #: uid of an executor → request for what was not yielded yet
    while True:
        task = _task(masters, id, request, wait)
        if is_silent(task, request.attempt):
            return
        unanswered: Unavailable | None = None
        preferred = task.executor if task is not None else ""
        executors, project = masters.call(ListExecutors(), wait=wait), ""
        if any(one.bound_projects for one in executors):
            project = masters.call(GetJob(id, uid=request.job_uid), wait=wait).project
        for executor in alive_first(executors, preferred, project):
            rest = rests.setdefault(executor.uid, copy(request))
            if not rest.offsets:
                rest.attempt = request.attempt or latest_attempt(task)
            try:
                for chunk in channels.logs(executor.address, executor.uid, rest):
                    yield LogChunk(chunk.stream, chunk.data, chunk.attempt, chunk.at_ms or None)
                return
            except NotFound:
                continue  # the task ran elsewhere
            except CanceledByCaller:
                raise  # the client was closed
            except Unavailable as error:
                if may_have_log(executor.name, task, request.attempt):
                    unanswered = error
                if log_holder(task, request.attempt) == executor.name:
                    break  # others can only have older attempts
        if (
            not request.follow
            or _has_ended(task, request.attempt)
            or masters.call(GetJob(id, uid=request.job_uid), wait=wait).ended
        ):
            rest = next((one for one in rests.values() if one.offsets), copy(request))
            rest.attempt = rest.attempt or latest_attempt(task)
            was_kept = yield from _read_kept(masters, id, rest, wait)
            if was_kept:
                return
            if unanswered is not None:
                raise unanswered
            executors = masters.call(ListExecutors(), wait=wait)
            gone = {one.name for one in executors} - {one.name for one in executors if one.state != "gone"}
            task = _task(masters, id, request, wait)
            if task is None and request.index:
                # This raises NotFound if the task does not exist.
                masters.call(GetJobStory(id, request.index, uid=request.job_uid), wait=wait)
            reason = why_no_output(task, request.attempt, gone)
            if reason.is_empty:
                return
            raise NotFound(f"task {request.index} of job {id} has no output: {reason.text}")
        time.sleep(POLL_S)


def _read_kept(
    masters: MasterChannel, id: str, request: pb.LogsRequest, wait: Wait | None
) -> Generator[LogChunk, None, bool]:
    """Yield what the cluster has kept of a log, and return whether it has kept anything."""
    was_kept = False
    for reply in masters.stream(lambda: ReadKeptLog(id, request.SerializeToString(), request.job_uid), wait=wait):
        was_kept, chunk = True, pb.LogChunk.FromString(reply)
        if chunk.data:
            request.offsets[chunk.stream] = chunk.end  # a broken stream continues here
            yield LogChunk(chunk.stream, chunk.data, chunk.attempt, chunk.at_ms or None)
    return was_kept


def _has_ended(task: TaskInfo | None, attempt: int) -> bool:
    return task is not None and (task.state in ("succeeded", "failed") or 0 < attempt < task.attempt)


def _task(masters: MasterChannel, id: str, request: pb.LogsRequest, wait: Wait | None) -> TaskInfo | None:
    tasks = masters.call(ListTasks(id, request.index, 1, own_task(), uid=request.job_uid), wait=wait)
    task = next((task for task in tasks if task.index == request.index), None)
    if task is not None and 0 < request.attempt < task.attempt:
        events = masters.call(GetJobStory(id, task.index, uid=request.job_uid), wait=wait).events
        return at_attempt(task, events, request.attempt)
    return task
