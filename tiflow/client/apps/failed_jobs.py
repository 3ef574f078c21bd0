"""Runs the jobs again that have failed on the versions that a rollback has withdrawn. See decisions/guard.md."""

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor

from msgspec.structs import replace

from tiflow.client.apps.retry_risks import RetryRisks
from tiflow.client.apps.rollback import patiently
from tiflow.client.cluster.services import AnyClient
from tiflow.client.display.progress_bar import ProgressBar
from tiflow.errors import FailedPrecondition, Rejected, TiflowError
from tiflow.rpc.api.apps import GetApp
from tiflow.rpc.api.jobs import GetJob, JobEvents, ListJobs, WaitJobs
from tiflow.rpc.api.repairs import RetryJob
from tiflow.spec.deployed.apps import withdrawn_deploys
from tiflow.views.apps import Deployment
from tiflow.views.bulk import ChangedJob, RefusedJob
from tiflow.views.job_filter import JobFilter
from tiflow.views.records import JobInfo

TRIED_FIRST = 3  #: jobs of each function
TRIAL_S_MAX = 60.0  #: jobs that have not failed by then count as repaired
RUNNING_S_MAX = 600.0
POLL_S = 0.2
THREADS = 8


def retry_failed_jobs(
    client: AnyClient,
    name: str,
    done: Deployment,
    bar: ProgressBar,
    *,
    functions: Callable[[], Collection[str]] = tuple,
    dry_run: bool = False,
) -> Deployment:
    """Return the outcome of a rollback with the jobs that were repeated, and the ones that were left alone.

    Args:
        functions: Called once the running calls have ended. If it returns functions, only their jobs are taken.
    """
    repair = _Repair(client, name, done, bar)
    try:
        if not dry_run:
            repair.await_running_calls()
        jobs = repair.harmless_jobs(functions())
        if dry_run:
            repair.retried = [ChangedJob(job.id, job.uid) for job in jobs]
        else:
            repair.retry_in_two_rounds(jobs)
    except (TiflowError, KeyboardInterrupt) as error:
        again = f"`tiflow app rollback {name} {done.version} --retry-failed`"
        error.add_note(f"not all failed jobs were dealt with; {again} continues")
        raise
    handled = {one.id for one in repair.retried} | {one.id for one in repair.left}
    not_moved = tuple(one for one in done.not_moved if one.id not in handled)
    done = replace(done, warnings=done.warnings + repair.warnings, not_moved=not_moved)
    return replace(done, retried=tuple(repair.retried), not_retried=tuple(repair.left))


class _Repair:
    def __init__(self, client: AnyClient, name: str, done: Deployment, bar: ProgressBar) -> None:
        self._client, self._name, self._done, self._bar = client, name, done, bar
        self.retried: list[ChangedJob] = []
        self.left: list[RefusedJob] = []
        self.warnings: tuple[str, ...] = ()
        self._app = app = patiently(client, GetApp(name))
        self._token = f"rollback-{app.revision}"
        # Installed code returns with a deploy instead of a rollback.
        has_returned = any(one.version == done.version for one in app.deploys[2:])
        history = [replace(app.deploys[0], is_rollback=app.deploys[0].is_rollback or has_returned), *app.deploys[1:]]
        self._since_ms = {one.version: one.at_ms for one in withdrawn_deploys(history, done.version)}
        self._until_ms = app.deploys[0].at_ms if app.version == done.version else 0  #: of the rollback

    def _jobs(self, wanted: JobFilter) -> Iterator[JobInfo]:
        request = ListJobs(filter=replace(wanted, project=(self._done.project,)), limit=1_000)
        while True:
            page = patiently(self._client, request)
            if page.warning:
                raise FailedPrecondition(f"the jobs cannot all be listed: {page.warning}")
            yield from page.jobs
            if not page.next:
                return
            request = replace(request, before_uid=page.next)

    def await_running_calls(self) -> None:
        until_s = time.monotonic() + RUNNING_S_MAX
        for version in self._since_ms:
            while count := sum(map(_is_running, self._jobs(JobFilter(state=("running",), version=version)))):
                if time.monotonic() > until_s:
                    self.warnings += (f"jobs still run on version {version}: {count:,}; repeat this when they end",)
                    break
                self._bar.show(0, None, f"waiting for the running calls of version {version}: {count:,}")
                time.sleep(POLL_S)

    def harmless_jobs(self, functions: Collection[str]) -> list[JobInfo]:
        """Return the jobs that may run again, oldest first, and note the others."""
        if not self._since_ms:
            return []
        failed = list(self._jobs(JobFilter(state=("failed",), ended_after_ms=min(self._since_ms.values()) - 1)))
        risks = RetryRisks(self._client, self._name, self._app, failed)
        own = [job for job in reversed(failed) if not job.continued_as and self._has_failed_on_withdrawn(job)]
        harmless, others = [], 0
        with ThreadPoolExecutor(THREADS) as threads:
            for at, (job, (risk, in_it)) in enumerate(zip(own, threads.map(risks.judge, own), strict=True)):
                self._bar.show(at, len(own), "examining the failed jobs")
                if not in_it or (functions and in_it.isdisjoint(functions)):
                    others += bool(in_it)
                elif risk:
                    self._leave(job, risk)
                else:
                    harmless.append(job)
        if others:
            again = f"`tiflow app rollback {self._name} {self._done.version} --retry-failed`"
            self.warnings += (f"jobs of other functions have failed too: {others:,}; {again} repeats them",)
        return harmless

    def _has_failed_on_withdrawn(self, job: JobInfo) -> bool:
        """A map or a moved run may end in the restored version, although the withdrawn code has failed it."""
        if job.version in self._since_ms:
            return True
        has_outlasted = (job.started_at_ms or self._until_ms) < self._until_ms <= (job.ended_at_ms or 0)
        if job.version != self._done.version or job.is_single_call or not has_outlasted:
            return False
        kinds = {event.kind for event in patiently(self._client, JobEvents(job.id, uid=job.uid)).events}
        return "retried" not in kinds and (job.is_map or "updated" in kinds)

    def _leave(self, job: JobInfo, reason: str, code: str = FailedPrecondition.code) -> None:
        self.left.append(RefusedJob(job.id, code, f"{self._title(job)}: {reason}"))

    def _title(self, job: JobInfo) -> str:
        name = job.function.rpartition("/")[2]
        return next((one.title for one in self._app.functions if one.name == name), "") or name

    def retry_in_two_rounds(self, jobs: list[JobInfo]) -> None:
        by_function = defaultdict[str, list[JobInfo]](list)
        for job in jobs:
            by_function[job.function].append(job)
        first = self._retry([job for some in by_function.values() for job in some[:TRIED_FIRST]], len(jobs))
        until_s, rest = time.monotonic() + TRIAL_S_MAX, []
        for function, some in by_function.items():
            tried = [job for job in first if job.function == function]
            if some[TRIED_FIRST:] and tried and self._fail_again(tried, until_s):
                for job in some[TRIED_FIRST:]:
                    self._leave(job, f"the first jobs have failed again, such as {tried[0].id}")
            else:
                rest += some[TRIED_FIRST:]
        self._retry(sorted(rest, key=lambda job: job.uid), len(jobs))

    def _fail_again(self, jobs: list[JobInfo], until_s: float) -> bool:
        """Whether most of these jobs fail. A Celery task's own retry also ends its job as failed."""
        self._bar.show(0, None, f"trying a few jobs of {self._title(jobs[0])} first")
        while True:
            states = [patiently(self._client, GetJob(job.id, uid=job.uid)).state for job in jobs]
            failures = states.count("failed") + states.count("retrying")
            if 2 * max(failures, states.count("succeeded")) > len(jobs) or time.monotonic() > until_s:
                return failures > states.count("succeeded")
            if failures + states.count("succeeded") + states.count("canceled") == len(jobs):
                return failures >= states.count("succeeded")
            time.sleep(POLL_S)

    def _retry(self, jobs: list[JobInfo], total: int) -> list[JobInfo]:
        retried = []
        with ThreadPoolExecutor(THREADS) as threads:
            for job, refusal in zip(jobs, threads.map(self._retry_one, jobs), strict=True):
                self._bar.show(len(self.retried), total, "running the failed jobs again")
                if refusal is None:
                    retried.append(job)
                    self.retried.append(ChangedJob(job.id, job.uid))
                else:
                    self._leave(job, str(refusal), refusal.code)
        return retried

    def _retry_one(self, job: JobInfo) -> Rejected | None:
        """The token makes a repeat harmless, and `versions` keeps the job from the code of a colleague's deploy."""
        request = RetryJob(job.id, self._token, uid=job.uid, returns_check=True, versions=(self._done.version,))
        try:
            while (info := patiently(self._client, request)).uid != job.uid:  # an executor checks the workflow first
                patiently(self._client, WaitJobs((info.uid,), wait_ms=1_000))
        except Rejected as error:
            return error
        return None


def _is_running(job: JobInfo) -> bool:
    return bool(job.running or (job.step_counts and job.step_counts.running))
