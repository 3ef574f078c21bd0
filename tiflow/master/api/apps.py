"""Request handlers for apps."""

from math import ceil

from msgspec.structs import asdict, replace

from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import in_slices
from tiflow.errors import InvalidArgument, NotFound
from tiflow.master.api.jobs import JobService
from tiflow.master.context import Context
from tiflow.master.monitoring.activity import PERIOD_MS, SHOWN, Activity
from tiflow.master.replica.retry_defaults import with_retry_policy
from tiflow.master.views import functions as views
from tiflow.master.views.apps import app_info, call_warnings, changes, function_info
from tiflow.master.views.schedules import orphaned_runs
from tiflow.rpc import api
from tiflow.sched.apply.apps import deploy_app, find_app
from tiflow.sched.state.commands import DeleteApp, DeployApp, ScheduleStart
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import App
from tiflow.security.principal import SUBMITTER, Caller
from tiflow.spec import names
from tiflow.spec.cron import next_fire_ms, normalize
from tiflow.spec.deployed.apps import AppFunction, AppVersion, schedule_name
from tiflow.spec.deployed.calls import find_function
from tiflow.spec.follow_ups import changed
from tiflow.spec.job_file import in_project
from tiflow.spec.rules import check_fields
from tiflow.views.apps import AppInfo, CallStats, Deployment, FunctionDetails, FunctionError
from tiflow.views.job_filter import JobFilter
from tiflow.views.records import JobInfo

#: How many failed jobs one request groups by their errors, how many of them it reads from the archive, and how many
#: failed calls it takes from them. A bulk action accepts the same number of jobs.
FAILED_JOBS_MAX, ARCHIVED_MAX, FAILED_ROWS_MAX = 1_000, 100, 5_000
CACHED_MAX = 20_000  #: jobs and their failures
UNLISTED = (
    "some failed calls are not listed, because their jobs have not failed, were retried or were deleted, or because "
    "a task submitted them and received their errors"
)


class AppService:
    def __init__(self, context: Context, jobs: JobService, activity: Activity) -> None:
        self._jobs = jobs
        self._activity = activity
        self._failures: dict[tuple[str, int, int], views.JobFailures] = {}  #: by function, uid and revision
        self._failures_size = 0
        self._context = context
        self._proposer = context.proposer

    async def deploy_app(self, request: api.DeployApp, caller: Caller) -> Deployment:
        check_fields(request.version, "version.")
        given = request.version.functions.items()
        project = names.project_in(request.name)
        functions = {name: self._with_defaults(function, project) async for name, function in in_slices(given)}
        return await self._make_current(request, replace(request.version, functions=functions), caller)

    async def rollback_app(self, request: api.RollbackApp, caller: Caller) -> Deployment:
        version = find_app(await self._context.read(), request.name).version(request.version)
        if version is None:
            name = names.shown(request.name)
            raise NotFound(f"app {name} has no version {request.version[:80]}; `tiflow app get {name}` lists them")
        return await self._make_current(request, version, caller)

    async def get_app(self, request: api.GetApp, caller: Caller) -> AppInfo:
        state = await self._context.read()
        info = app_info(state, find_app(state, request.name))
        queues = await views.queued_calls(state)
        now_ms = self._proposer.wall_ms()
        from_ms = (now_ms // PERIOD_MS + 1 - SHOWN) * PERIOD_MS
        functions = []
        async for function in in_slices(info.functions):
            key = f"{info.name}/{function.name}"
            functions.append(replace(function, queued=queues[key], stats=self._stats(key, from_ms, now_ms)))
        return replace(info, functions=tuple(functions))

    async def get_function(self, request: api.GetFunction, caller: Caller) -> FunctionDetails:
        state = await self._context.read()
        app = find_app(state, request.name)
        key = f"{app.name}/{request.function}"
        try:
            function = find_function(app.current.version, f"{names.bare(app.name)}/{request.function}")
        except InvalidArgument as error:
            raise NotFound(str(error)) from None
        errors: tuple[FunctionError, ...] = ()
        warning = "failed jobs were not requested"
        if request.errors:
            errors, warning = await self._errors(app, key, caller)
        queues = await views.queued_calls(state)
        now_ms = self._proposer.wall_ms()
        span_ms = request.minutes * 60_000
        period_ms = PERIOD_MS * ceil(span_ms / PERIOD_MS / SHOWN)
        from_ms = (now_ms // period_ms + 1 - span_ms // period_ms) * period_ms
        starts = in_slices(range(from_ms, now_ms + 1, period_ms))
        history = [self._stats(key, at_ms, min(now_ms, at_ms + period_ms - 1)) async for at_ms in starts]
        info = function_info(request.function, function)
        sees_input = caller.principal.has_role(SUBMITTER)
        parameters = await offload(lambda: views.parameter_infos(function, sees_input=sees_input))
        stats = self._stats(key, from_ms, now_ms)
        if stats and stats.failed > sum(error.count for error in errors):
            warning = warning or UNLISTED
        return FunctionDetails(
            **asdict(replace(info, queued=queues[key], stats=stats)),
            app=app.name,
            project=app.project,
            version=app.current.version.id,
            parameters=parameters,
            from_ms=from_ms,
            period_ms=period_ms,
            history=tuple(history),
            errors=errors,
            warning=warning,
        )

    def _stats(self, key: str, from_ms: int, to_ms: int) -> CallStats | None:
        if self._context.reading_leader is None:
            return None
        return self._activity.call_stats(key, from_ms, to_ms)

    async def _errors(self, app: App, key: str, caller: Caller) -> tuple[tuple[FunctionError, ...], str]:
        """Return `errors` and `warning` of `FunctionDetails`."""
        failed = JobFilter(state=("failed",), project=(app.project,))
        filters = [replace(failed, function=names.bare(key))]
        if any(one.is_workflow for one in app.current.version.functions.values()):
            # workflows may have called the function as a step or a child
            filters.append(replace(failed, type=("workflow",)))
        jobs: dict[int, JobInfo] = {}
        warning = ""
        older = "older failed jobs are not included"
        for wanted in filters:
            page = await self._jobs.list_jobs(api.ListJobs(filter=wanted, limit=FAILED_JOBS_MAX), caller)
            jobs |= {job.uid: job for job in page.jobs if job.function.startswith(f"{names.bare(app.name)}/")}
            warning = warning or page.warning
            if page.next:
                warning = warning or older
        by_uid: dict[int, views.JobFailures] = {}
        archived = rows = 0
        async for position, uid in in_slices(enumerate(sorted(jobs, reverse=True))):
            cache_key = key, uid, jobs[uid].revision
            if cache_key not in self._failures and uid not in self._context.state.job_ids:
                archived += 1
            if position == FAILED_JOBS_MAX or archived > ARCHIVED_MAX or rows >= FAILED_ROWS_MAX:
                warning = warning or older
                break
            found = self._failures.get(cache_key) or await self._read_failures(key, jobs[uid])
            if found is None:
                continue
            if len(found.calls) == FAILED_ROWS_MAX:
                warning = warning or f"only {FAILED_ROWS_MAX} failures of each job are included"
            by_uid[uid] = found._replace(job=jobs[uid])  # the cached view was made for the role of another caller
            rows += len(found.calls)
        state = self._context.state
        with_calls = in_slices(one for one in by_uid.values() if one.calls)
        failures = [(one, views.retried_for(state, one, by_uid)) async for one in with_calls]
        cut_chars = state.bounds.error_chars_later
        return await offload(lambda: views.function_errors(failures, cut_chars)), warning

    async def _read_failures(self, key: str, info: JobInfo) -> views.JobFailures | None:
        """Return the failed calls of a function in a job. They are cached, because an open dashboard page polls."""
        try:
            state, job = await self._context.find(self._context.state, info.id, info.uid)
        except NotFound:  # it has just been deleted
            return None
        found = views.job_failures(state, job, info, names.bare(key), FAILED_ROWS_MAX)
        if self._failures_size > CACHED_MAX:
            self._failures.clear()
            self._failures_size = 0
        self._failures[key, info.uid, info.revision] = found
        self._failures_size += 1 + len(found.calls) + len(found.continued)
        return found

    async def list_apps(self, request: api.ListApps, caller: Caller) -> list[AppInfo]:
        state = await self._context.read()
        own = (app for _, app in sorted(state.apps.items()) if caller.principal.sees(app.project))
        return [app_info(state, app) async for app in in_slices(own)]

    async def delete_app(self, request: api.DeleteApp, caller: Caller) -> None:
        leader = self._context.leader
        await self._proposer.propose(DeleteApp(request.name, request.revision, request.force))
        leader.wake()

    def _with_defaults(self, function: AppFunction, project: str) -> AppFunction:
        timing = function.timing
        if timing is not None:
            try:
                timing = replace(timing, cron=normalize(timing.cron))
                next_fire_ms(timing.cron, timing.timezone, self._proposer.wall_ms())
            except InvalidArgument as error:
                raise InvalidArgument(f"{function.target[:300]}: {error}") from None
        job = with_retry_policy(function.job)
        return replace(function, job=changed(job, lambda spec: in_project(spec, "", project)), timing=timing)

    async def _make_current(
        self, request: api.DeployApp | api.RollbackApp, version: AppVersion, caller: Caller
    ) -> Deployment:
        leader, name = self._context.leader, request.name
        schedules = {}
        async for function_name, function in in_slices(version.functions.items()):
            if timing := function.timing:
                runs = await orphaned_runs(
                    self._context.state, schedule_name(name, function_name), names.project_in(name)
                )
                next_at_ms = next_fire_ms(timing.cron, timing.timezone, self._proposer.wall_ms())
                schedules[function_name] = ScheduleStart(next_at_ms, runs)
        command = DeployApp(name, version, request.token, request.replaces, schedules, caller.name)
        command = await self._proposer.admit(command)  # first, because `changes` needs a valid version
        known = (await self._context.read()).apps.get(name)
        # The revision also identifies the previous version if this request is a retry.
        releases = known.releases if known else ()
        previous = next((one.version for one in releases if one.revision == request.replaces), None)
        changed_parts = await offload(lambda: changes(names.bare(name), previous, version))
        warnings = await call_warnings(self._context.state, name, version)
        deployment = Deployment(name, version.id, previous.id if previous else "", changed_parts, warnings)
        if request.dry_run:
            deploy_app(Draft(self._context.state), command)
        else:
            await self._proposer.propose(command)
            leader.wake()
        return deployment
