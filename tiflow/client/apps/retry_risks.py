"""Says why a failed job must not run again unless a person has looked at it. See decisions/guard.md."""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from msgspec import MsgspecError, json, msgpack

from tiflow.client.cluster.services import AnyClient
from tiflow.client.jobs.job import Job
from tiflow.errors import NotFound, Rejected
from tiflow.rpc.api.apps import GetCatalog
from tiflow.rpc.api.arguments import GetArguments
from tiflow.rpc.api.jobs import GetJob
from tiflow.rpc.api.limits import ListLimits
from tiflow.rpc.pending import finish
from tiflow.spec.arguments import decode_arguments
from tiflow.spec.caching import is_cached_job
from tiflow.spec.deployed.apps import ID_LABEL
from tiflow.spec.deployed.celery_messages import Catalog, function_name
from tiflow.spec.limits import LimitSpec
from tiflow.views.apps import AppInfo
from tiflow.views.records import JobInfo
from tiflow.views.steps import StepInfo

STARTERS_MAX = 200
_AWAITED = "another job may have awaited it, or taken it as an argument"
_NO_EFFECT = ("end", "cancel", "canceled")  #: kinds of steps
_SUSPECT = "which the withdrawn code may have computed"


class Judgment(NamedTuple):
    risk: str  #: why a repeat could do harm; "" if no reason is known
    functions: set[str]  #: the functions that have failed in the job; empty if the job is not to be considered


class RetryRisks:
    """Judges the failed jobs of one app, among all `failed` jobs of its project."""

    def __init__(self, client: AnyClient, name: str, app: AppInfo, failed: Sequence[JobInfo]) -> None:
        self._client, self._name, self._app = client, name, app
        self._taken = {uid for job in failed if job.failed_input for uid in self._inputs_of(job)}
        self._taken_ids = {job.failed_input for job in failed}

    def _inputs_of(self, job: JobInfo) -> list[int]:
        with suppress(Rejected):  # a map names only its first failed input
            stored = self._client.services.masters.call(GetArguments(job.id, job.uid))
            return [one.uid for one in decode_arguments(stored.encoded).input_jobs]
        return []

    def judge(self, listed: JobInfo) -> Judgment:
        failed = {listed.function.rpartition("/")[2]}
        try:
            return Judgment("; ".join(dict.fromkeys(self._risks(listed.id, listed.uid, failed))), failed)
        except Rejected as error:  # for example, its steps have expired
            return Judgment(f"it cannot be examined: {error}", failed)

    def _risks(self, job_id: str, uid: int, failed: set[str], *, is_child: bool = False) -> Iterator[str]:
        job = self._client.services.masters.call(GetJob(job_id, True, None, uid))
        it, spec = "a child" if is_child else "it", job.spec
        assert spec is not None
        if job.parent and not is_child:  # the retry of its parent decides
            failed.clear()
            return
        failed.add(job.function.rpartition("/")[2])
        is_celery = ID_LABEL in job.labels
        if job.at_most_once:
            yield f"{it} has no acks_late" if is_celery else f"{it} has at_most_once"
        if job.follow_up is not None or spec.on_failure is not None:
            yield "the failure handler of a child has run" if is_child else "its failure handler has run"
        if job.unique or any(self._may_be_ordered(use.limit) for use in spec.task.limits):
            yield f"{it} has `unique` or an ordered limit, so it could overwrite a later success"
        if job.has_started_work:
            yield f"{it} has started other work, which it could start again"
        limit_ms = min(filter(None, (spec.job_timeout_ms, spec.queue_timeout_ms)), default=math.inf)
        if (job.start_at_ms or job.submitted_at_ms) + limit_ms < 1_000 * time.time():
            yield f"{it} is past its `expires` or `deadline`"
        is_taken = job.uid in self._taken or job.id in self._taken_ids or is_cached_job(job.id)
        if not is_child and (is_taken or self._may_be_awaited(job)):
            yield _AWAITED
        if job.is_map and job.succeeded:
            yield f"{it} would keep the results of its finished items, {_SUSPECT}; if they are wrong, start a new map"
        if is_celery:
            yield from self._risks_of_message(job)
        if job.is_workflow:
            yield from self._risks_of_steps(job, it, failed)

    def _risks_of_message(self, job: JobInfo) -> Iterator[str]:
        try:
            (message,), _ = Job(self._client, job.id, job.uid).arguments(pickles=False)
            envelope, _ = msgpack.decode(message)
            _, _, canvas = json.decode(envelope["body"], type=tuple[Any, Any, dict[str, Any]])
        except (MsgspecError, KeyError, TypeError, ValueError):
            yield "its message is too large or no JSON, so it may have an errback or belong to a chord"
            return
        later = [one.get("options") or {} for one in canvas.get("chain") or () if isinstance(one, dict)]
        if canvas.get("errbacks") or any(one.get("link_error") for one in later):
            yield "its errback has run"
        if canvas.get("chord") or any(one.get("chord") for one in later):
            yield "it belongs to a chord"
        if job.function.rpartition("/")[2] in self._with_handlers:
            yield "the method on_failure of its task has run"

    def _may_be_awaited(self, job: JobInfo) -> bool:
        """Whether a job that has led to this one was still running at its failure. With Celery, a task can await the
        retries and the successors of what it has sent."""
        started_by = job.started_by
        for _ in range(STARTERS_MAX):
            if not started_by.startswith("job/"):
                return bool(started_by)
            try:
                starter = self._client.services.masters.call(GetJob(started_by.removeprefix("job/")))
            except NotFound:
                break
            if starter.uid > job.uid or (starter.ended_at_ms or math.inf) >= (job.ended_at_ms or 0):
                break
            started_by = starter.started_by
        return True

    def _risks_of_steps(self, job: JobInfo, it: str, failed: set[str]) -> Iterator[str]:
        steps = [step for step in self._steps_of(job) if step.kind not in _NO_EFFECT and step.state != "skipped"]
        failures = [step for step in steps if step.state == "failed"]
        failed.update(step.name for step in failures)
        for step in steps:
            if step.at_most_once and step.state != "succeeded" and step.started_at_ms:
                yield f"{it} has a step {step.name} with at_most_once"
            if step.state == "failed" and step.name in self._in_order:
                yield f"{it} has a step {step.name} that may have an ordered limit"
            if step.kind == "job" and step.state != "succeeded" and step.child:
                yield from self._risks(step.child, 0, failed, is_child=True)
        if any(step.kind == "continue" for step in steps):
            yield f"{it} would keep the arguments of its round, {_SUSPECT}; if they are wrong, start a new run"
        for step in islice(filter(_has_computed_value, steps), 1):
            yield (
                f"{it} would keep the result of the step {step.name}, {_SUSPECT}; if that is wrong, retry with "
                f"`--from {step.name}`"
            )
        if first := min(failures, key=lambda step: step.ended_at_ms or 0, default=None):
            later = (
                one for one in steps if one.number > first.number and one.began_at_ms >= (first.ended_at_ms or 0)
            )
            for step in islice(later, 1):
                yield f"{it} has taken the step {step.name or step.kind} after the failure of {first.name}"

    def _steps_of(self, job: JobInfo) -> Iterator[StepInfo]:
        start = 1
        while start:
            page = finish(Job(self._client, job.id, job.uid)._steps(start, 1_000))
            yield from page.steps
            start = page.next

    def _may_be_ordered(self, limit: LimitSpec) -> bool:
        return limit.ordered or (limit.is_reference and limit.name in self._one_at_a_time)

    @cached_property
    def _one_at_a_time(self) -> set[str]:
        return {one.name for one in self._client.services.masters.call(ListLimits()) if one.concurrency == 1}

    @cached_property
    def _in_order(self) -> set[str]:
        return {one.name for one in self._app.functions if not self._one_at_a_time.isdisjoint(one.limits)}

    @cached_property
    def _with_handlers(self) -> set[str]:
        data = self._client.services.masters.call(GetCatalog(self._name))
        tasks = msgpack.decode(data, type=Catalog).tasks if data else {}
        return {function_name(name) for name, task in tasks.items() if task.has_handler}


def _has_computed_value(step: StepInfo) -> bool:
    """A value that is not shown may be anything."""
    is_of_function = step.kind in ("call", "job", "await") and step.name != "tiflow.now"
    return is_of_function and step.state == "succeeded" and step.result != "None"
