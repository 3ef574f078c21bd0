"""The routes for jobs and schedules that do more than pass on a request."""

import asyncio
from contextlib import aclosing, suppress
from random import SystemRandom
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct
from msgspec.structs import asdict, replace

from tiflow.clock import SystemClock
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from tiflow.ids import new_id
from tiflow.rpc import api
from tiflow.sched.model import JobState
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.job_file import JobFile, parse_job
from tiflow.spec.model import JobSpec
from tiflow.spec.validate import check_job
from tiflow.spec.views import JobEvent, JobInfo, ScheduleInfo, TaskInfo
from tiflow.values import parse_duration_ms
from tiflow.web.engine import OUR_TYPES, EngineJob, Job, job_view, spec_of
from tiflow.web.route import PAGE_SIZE_MAX, Call, Page, Parameters, convert

WAIT_MS_MAX = 30_000


class JobFilter(Page, frozen=True):
    state: tuple[JobState, ...] = ()
    type: tuple[str, ...] = ()
    project: tuple[str, ...] = ()
    q: Annotated[str, Meta(description="a part of the id")] = ""
    submitted_after_ms: api.Count = 0
    submitted_before_ms: api.Count = 0

    def matches(self, job: JobInfo) -> bool:
        return (
            (not self.state or job.state in self.state)
            and (not self.type or job.type in self.type)
            and (not self.project or job.project in self.project)
            and self.q in job.id
            and self.submitted_after_ms < job.submitted_at_ms < (self.submitted_before_ms or float("inf"))
        )


class JobQuery(Parameters, frozen=True):
    include_config: Annotated[bool, Meta(description="add the spec, with secrets masked")] = False
    wait: Annotated[str, Meta(description="wait up to this long, at most `30s`, for the end of the job")] = "0s"
    after_revision: Annotated[api.Count, Meta(description="`wait` also ends when `revision` is higher")] = 0


class TaskFilter(Page, frozen=True):
    group: str = ""
    state: tuple[Literal["waiting", "placed", "running", "succeeded", "failed", "canceled", "skipped"], ...] = ()
    executor: str = ""


class NewSchedule(Parameters, frozen=True):
    name: str
    cron: str
    job: JobFile
    timezone: str = "UTC"
    overlap: Literal["skip", "allow", "replace"] = "skip"
    missed: Literal["skip", "run-once"] = "skip"
    keep: api.Count = 10
    paused: bool = False


class Jobs(Struct, frozen=True):
    """Jobs, the newest first. `counts` is of all jobs, by state. `total` is null with filters other than `state`."""

    jobs: list[Job]
    next_page_token: str
    total: int | None
    counts: dict[str, int]
    warning: str


class Tasks(Struct, frozen=True):
    tasks: list[TaskInfo]
    next_page_token: str


class Events(Struct, frozen=True):
    events: tuple[JobEvent, ...]
    next_page_token: str
    warning: str


async def list_jobs(call: Call) -> Jobs:
    query = replace(call.query, type=tuple(OUR_TYPES.get(name, name) for name in call.query.type))
    only_states = replace(query, state=()) == JobFilter(page_size=query.page_size, page_token=query.page_token)
    before_uid, limit = call.position(api.Count, 0), query.size if only_states else PAGE_SIZE_MAX
    states = set(query.state) or {""}
    pages = [await call.ask(api.ListJobs(max(1, limit // len(states)), state, before_uid)) for state in states]
    last = max(page.next for page in pages)  # all lists are complete down to this uid
    found = {job.uid: job for page in pages for job in page.jobs if job.uid >= last and query.matches(job)}
    uids = sorted(found, reverse=True)[: query.size]
    last, counts = uids[-1] if len(uids) < len(found) else last, pages[-1].counts
    total = sum(count for state, count in counts.items() if states & {"", state}) if only_states else None
    jobs = [job_view(found[uid]) for uid in uids]
    return Jobs(jobs, call.page_token(last) if last else "", total, counts, max(page.warning for page in pages))


async def submit_job(call: Call) -> Job:
    spec, token, now_ms = await _spec(call, call.body, "body"), call.token(), SystemClock().now_ms()
    if any(group.items_from for group in spec.groups):
        raise InvalidArgument(
            "items: only schedules can have items-glob or items-file here; send the items as a list"
        )
    while not (spec.id or call.key):
        with suppress(AlreadyExists):  # see `new_id`
            return submitted(
                await call.ask(api.SubmitJob(replace(spec, id=new_id(SystemRandom(), now_ms)), token, now_ms))
            )
    return submitted(await call.ask(api.SubmitJob(replace(spec, id=spec.id or f"k-{token[:20]}"), token, now_ms)))


def submitted(job: JobInfo) -> Job:
    if not job.state:
        raise FailedPrecondition(
            f"job {job.id} was submitted with this Idempotency-Key before, and is deleted or cannot be read now"
        )
    return job_view(job)


async def create_schedule(call: Call) -> ScheduleInfo:
    if not isinstance(job := call.body.get("job"), dict):
        raise InvalidArgument('job: must be an object with the keys of a job file, for example {"argv": ["date"]}')
    given = asdict(convert(call.body | {"job": {}}, NewSchedule))
    del given["job"]
    return await call.ask(api.CreateSchedule(**given, spec=await _spec(call, job, "job"), token=call.token()))


async def _spec(call: Call, tree: dict[str, Any], name: str) -> JobSpec:
    def parse() -> JobSpec:
        try:
            is_engine = name == "body" and isinstance(tree.get("config"), str)
            spec = spec_of(convert(tree, EngineJob)) if is_engine else parse_job(tree, name, None)
            check_job(replace(spec, id=spec.id or "generated"))
        except InvalidField as error:
            raise error.in_file(name) from None
        except (RecursionError, OverflowError) as error:
            raise InvalidArgument(f"{name}: has a value that is too large or nested too deeply ({error})") from None
        return spec

    return await call.master.compute(parse, call.by)


async def get_job(call: Call) -> Job:
    id, query = call.path["id"], call.query
    if wait_ms := parse_duration_ms(query.wait, "wait", 0, WAIT_MS_MAX):
        with suppress(TimeoutError):
            without_rows = call.master.stream(api.WatchJob(id, from_row=1 << 53), call.by)
            async with asyncio.timeout(wait_ms / 1_000), aclosing(without_rows) as updates:
                async for update in updates:
                    if 0 < query.after_revision < update.job.revision:
                        break
    info = await call.ask(api.GetJob(id, query.include_config))
    return await call.master.compute(lambda: job_view(info), call.by) if info.spec else job_view(info)


async def list_tasks(call: Call) -> Tasks:
    """A page has tasks of one group. Groups follow each other by name."""
    id, query = call.path["id"], call.query
    group, start = call.position(tuple[str, api.Count], ("", 0))
    totals = {one.name: one.total for one in (await call.ask(api.GetJob(id))).groups}
    if query.group and query.group not in totals:
        raise InvalidArgument(f"group = {query.group[:128]!r}: must be one of {', '.join(list(totals)[:20])}")
    names = sorted(name for name, total in totals.items() if total and name >= group and query.group in ("", name))
    if not names:
        return Tasks([], "")
    limit = PAGE_SIZE_MAX if query.state or query.executor else query.size
    read = await call.ask(api.ListTasks(id, names[0], start if names[0] == group else 0, limit))
    found = [
        one for one in read if one.state in (query.state or [one.state]) and query.executor in ("", one.executor)
    ]
    stop = found[query.size].index if len(found) > query.size else read[-1].index + 1
    position = (names[0], stop) if stop < totals[names[0]] else (names[1], 0) if names[1:] else None
    return Tasks(found[: query.size], call.page_token(position) if position else "")


async def list_events(call: Call) -> Events:
    revision, seq = call.position(tuple[api.Count, api.Count], (0, 0))
    page = await call.ask(api.JobEvents(call.path["id"], revision, seq, call.query.size))
    last = page.events[-1] if len(page.events) == call.query.size else None
    return Events(page.events, call.page_token((last.revision, last.seq)) if last else "", page.warning)
