"""The service for the first page of the dashboard."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from tiflow.master.job_list import list_jobs
from tiflow.master.monitoring.activity import Activity
from tiflow.master.monitoring.gauges import count_executors
from tiflow.master.requests import Caller
from tiflow.master.service import Service
from tiflow.master.session import Session
from tiflow.master.slices import in_slices
from tiflow.master.views import job_info
from tiflow.rpc import api
from tiflow.sched.state import State
from tiflow.spec.model import DAY_MS
from tiflow.spec.overview import Overview, Problem
from tiflow.spec.views import JobInfo, MetadataInfo

EACH_MAX = 5  #: problems of one state
JOBS_MAX = 100  #: jobs of one state that are looked at
LONG_WAIT_MS, GONE_MS = 300_000, 3_600_000
ARCHIVE_S_MAX = 0.5


class OverviewService:
    def __init__(
        self, jobs: Service, activity: Activity, wall_ms: Callable[[], int], metadata: Callable[[], dict[str, Any]]
    ) -> None:
        self._jobs = jobs
        self._activity = activity
        self._wall_ms = wall_ms
        self._metadata = metadata

    async def get_overview(self, request: api.GetOverview, caller: Caller) -> Overview:
        state, leader, now_ms = await self._jobs.read(), self._jobs.reading_leader, self._wall_ms()
        sessions = leader.sessions if leader else {}
        failed, warning = await self._failed_jobs(state, now_ms)
        problems = (*failed, *await self._active_jobs(state, now_ms), *await _executors(state, sessions, now_ms))
        executors, slots = count_executors(state, sessions)
        return Overview(
            now_ms=now_ms,
            problems=problems,
            throughput=self._activity.throughput(now_ms),
            jobs=state.job_counts(),
            executors=executors,
            slots=slots,
            tasks_waiting=sum(one.waiting for one in state.usage.values()),
            metadata=MetadataInfo(**self._metadata()),
            warning=warning if leader else "only a leader knows why jobs wait and which executors are unhealthy",
        )

    async def _failed_jobs(self, state: State, now_ms: int) -> tuple[list[Problem], str]:
        request, warning = api.ListJobs(JOBS_MAX, "Failed"), ""
        try:
            async with asyncio.timeout(ARCHIVE_S_MAX):
                page = await list_jobs(state, self._jobs.archive, request)
        except TimeoutError:
            page, warning = await list_jobs(state, None, request), "archived jobs are missing: the archive is slow"
        newest = sorted(page.jobs, key=lambda job: job.ended_at_ms or 0, reverse=True)[:EACH_MAX]
        problems = [Problem("job", job.id, "failed", job.error or _failures(job), job.ended_at_ms) for job in newest]
        return [one for one in problems if now_ms - (one.at_ms or 0) < DAY_MS], warning or page.warning

    async def _active_jobs(self, state: State, now_ms: int) -> list[Problem]:
        oldest = sorted(uid for name in ("Created", "Running") for uid in state.summary.uids.get(name, [])[:JOBS_MAX])
        jobs = [job_info(state, job) async for uid in in_slices(oldest) if (job := state.job_of(uid))]
        reasons = await self._jobs.wait_reasons(jobs)
        failing = [
            Problem("job", job.id, "failing", _failures(job), job.submitted_at_ms) for job in jobs if job.failed
        ]
        waiting = [
            Problem("job", job.id, "waiting", reason.text, job.submitted_at_ms)
            for job in jobs
            if (reason := reasons.get(job.uid))
            and (reason.has_no_executor or now_ms - job.submitted_at_ms > LONG_WAIT_MS)
        ]
        return failing[:EACH_MAX] + waiting[:EACH_MAX]


def _failures(job: JobInfo) -> str:
    return f"{job.failed:,} of {job.total:,} tasks failed"


async def _executors(state: State, sessions: Mapping[str, Session], now_ms: int) -> list[Problem]:
    unhealthy, gone = [], {}
    async for one in in_slices(list(state.executors.values())):
        session, failures = sessions.get(one.uid), state.failures.get(one.name)
        if session and (reason := session.unhealthy or session.stuck):
            unhealthy.append(Problem("executor", one.name, "unhealthy", reason))
        # an executor that was stopped in order has no failure
        elif failures and one.name not in state.names and now_ms - one.ended_at_ms < GONE_MS:
            gone[one.name] = Problem("executor", one.name, "gone", failures.reason, one.ended_at_ms)
    return unhealthy[:EACH_MAX] + sorted(gone.values(), key=lambda one: one.at_ms or 0, reverse=True)[:EACH_MAX]
