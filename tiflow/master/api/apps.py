"""Request handlers for apps."""

from collections.abc import Callable

from msgspec import msgpack
from msgspec.structs import asdict, replace

from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import in_slices
from tiflow.errors import FailedPrecondition, NotFound, escape
from tiflow.master.admission import apps
from tiflow.master.admission.apps import AdmittedVersion, find_app
from tiflow.master.admission.named_calls import find_function
from tiflow.master.api.installed_code import check_installed_code
from tiflow.master.api.jobs import JobService
from tiflow.master.auth.redaction import shown_changes
from tiflow.master.context import Context
from tiflow.master.monitoring.first_attempts import running_first_attempts
from tiflow.master.monitoring.function_stats import SCALES, FunctionStats, Period, call_stats, total
from tiflow.master.monitoring.trends import trend_of
from tiflow.master.translation import payloads
from tiflow.master.views.apps import functions as views
from tiflow.master.views.apps import versions as app_views
from tiflow.master.views.apps.deploy_warnings import check_waiting_calls, deploy_warnings, load_refusal, load_warnings
from tiflow.master.views.apps.versions import app_info, changes, function_info, running_calls
from tiflow.master.views.celery_queues import has_id, listed_message, stage_of
from tiflow.rpc.api.apps import (
    LISTED_MESSAGES_MAX,
    DeleteApp,
    DeployApp,
    FirstAttempts,
    GetApp,
    GetCatalog,
    GetFirstAttempts,
    GetFunction,
    ListApps,
    ListMessages,
    MessageList,
    PauseApp,
    ResumeApp,
    RollbackApp,
    SwitchSchedules,
    VersionHealth,
)
from tiflow.rpc.api.jobs import ListJobs
from tiflow.sched.actions import app_versions, authors
from tiflow.sched.state.cluster import App, Deploy
from tiflow.sched.state.state import State
from tiflow.security.principal import SUBMITTER, Caller
from tiflow.spec import names
from tiflow.spec.deployed.apps import ID_LABEL
from tiflow.spec.model import TOKEN_CHARS_MAX
from tiflow.spec.record import NEEDS_UPGRADE, check_format
from tiflow.spec.rules import Length
from tiflow.views.apps import AppInfo, Comparison, Deployment, FunctionDetails, FunctionError, FunctionInfo, Last
from tiflow.views.job_filter import STATES, JobFilter
from tiflow.views.records import ENDED, JobInfo

#: How many failed jobs one request groups by their errors, how many of them it reads from the archive, and how many
#: failed calls it takes from them. A bulk action accepts the same number of jobs.
FAILED_JOBS_MAX, ARCHIVED_MAX, FAILED_ROWS_MAX = 1_000, 100, 5_000
REASON_CHARS_MAX = 500
CACHED_MAX = 20_000  #: jobs and their failures
UNLISTED = (
    "some failed calls are not listed, because their jobs have not failed, were retried or were deleted, or because "
    "a task submitted them and received their errors"
)


class AppService:
    def __init__(self, context: Context, jobs: JobService, stats: FunctionStats) -> None:
        self._jobs = jobs
        self._stats = stats
        self._failures: dict[tuple[str, int, int], views.JobFailures] = {}  #: by function, uid and revision
        self._failures_size = 0
        self._context = context
        self._proposer = context.proposer

    # ---- deploying

    async def deploy_app(self, request: DeployApp, caller: Caller) -> Deployment:
        _ = self._context.leader
        wall_ms = self._proposer.wall_ms()
        check_format(request.version.code, self._context.state.cluster_row.format)
        admitted = await offload(lambda: apps.admit_version(request.name, request.version, wall_ms))
        state = await self._context.read()
        admitted = apps.stored_version(state, request.name, request.version.id) or admitted
        admitted = apps.with_origin(admitted, request.commit, request.files)
        if not request.force:
            previous = _replaced_version(state, request)
            old = previous.version if previous else None
            await check_waiting_calls(self._context.state, self._context.job_index, admitted, old)
        return await self._make_current(state, request, admitted, caller)

    async def rollback_app(self, request: RollbackApp, caller: Caller) -> Deployment:
        state = await self._context.read()
        app = find_app(state, request.name)
        admitted = _kept_version(state, app.name, request.version)
        withdrawn = app_versions.withdrawn_versions(app_versions.deploys_of(state, app), request.version)
        await self._context.job_index.catch_up()
        workflows = self._context.job_index.started_workflows(app.name)
        if app.versions[0] == request.version and admitted.release.token != request.token:  # a user repeats it
            older = workflows.total() - workflows[request.version]
            done = Deployment(app.name, request.version, request.version, older_workflows=older, project=app.project)
        else:
            if admitted.version.installed_modules and admitted.release.token != request.token:
                await check_installed_code(self._context, self._jobs, admitted, request.token, caller)
            done = await self._make_current(state, request, admitted, caller)
        return replace(done, withdrawn_workflows=sum(workflows[version] for version in withdrawn))

    async def _make_current(
        self, state: State, request: DeployApp | RollbackApp, admitted: AdmittedVersion, caller: Caller
    ) -> Deployment:
        Length(1, TOKEN_CHARS_MAX).check("token", request.token)
        name, version, previous = request.name, admitted.version, _replaced_version(state, request)
        changed_parts = await offload(lambda: changes(previous, admitted))
        summary = await offload(lambda: app_views.encode_summary(changed_parts))
        schedules = await offload(lambda: tuple(app_views.schedules_in_words(admitted)))
        is_rollback = isinstance(request, RollbackApp)
        reason = escape(request.reason)[:REASON_CHARS_MAX] if isinstance(request, RollbackApp) else ""
        old = previous.version if previous else None
        job_index = self._context.job_index
        warnings = await deploy_warnings(self._context.state, job_index, admitted, old)
        workflows = job_index.started_workflows(name)
        older = workflows.total() - workflows[version.id]

        def deploy(state: State) -> Deployment:
            token, by, author = request.token, caller.name, authors.author_for(state, caller.principal)
            apps.deploy(
                state,
                admitted,
                token,
                request.replaces,
                by,
                summary,
                is_rollback=is_rollback,
                author=author,
                reason=reason,
            )
            if isinstance(request, DeployApp) and state.releases[name, state.apps[name].versions[0]].token == token:
                app_versions.switch_schedules(state, name, request.schedules_off)
            return app_views.with_switch(state, done)

        commit, project = admitted.release.commit, admitted.release.project
        old_id = old.id if old else ""
        done = Deployment(name, version.id, old_id, changed_parts, warnings, older, commit=commit, project=project)
        done = replace(done, schedules=schedules)
        return await self._run(deploy, dry_run=request.dry_run)

    async def switch_schedules(self, request: SwitchSchedules, caller: Caller) -> Deployment:
        app = find_app(await self._context.read(), request.name)
        admitted = _kept_version(self._context.state, app.name, app.versions[0])
        schedules = await offload(lambda: tuple(app_views.schedules_in_words(admitted)))
        done = Deployment(app.name, app.versions[0], app.versions[0], project=app.project, schedules=schedules)

        def switch(state: State) -> Deployment:
            app_versions.switch_schedules(state, app.name, request.schedules_off, request.replaces)
            return app_views.with_switch(state, done)

        return await self._run(switch, dry_run=request.dry_run)

    async def _run(self, action: Callable[[State], Deployment], *, dry_run: bool) -> Deployment:
        return self._proposer.dry_run(action) if dry_run else await self._proposer.propose(action)

    async def set_paused(self, request: PauseApp | ResumeApp, caller: Caller) -> AppInfo:
        state = await self._context.read()
        name = find_app(state, request.name).name
        if request.function is not None:
            name += f"/{request.function}"
            if name not in state.index.pauses:  # a pause can be ended after its function was removed
                find_function(state, name)
        await self._proposer.propose(app_versions.set_paused, name, is_paused=isinstance(request, PauseApp))
        return await self.get_app(GetApp(request.name), caller)

    async def delete_app(self, request: DeleteApp, caller: Caller) -> None:
        find_app(await self._context.read(), request.name)
        await self._proposer.propose(app_versions.delete_app, request.name, request.revision, force=request.force)

    # ---- reading

    async def list_apps(self, request: ListApps, caller: Caller) -> list[AppInfo]:
        await self._context.job_index.catch_up()
        state = await self._context.read()
        infos, running = [], running_calls(state)
        async for name in in_slices(sorted(state.apps)):
            app = state.apps.get(name)  # it may have been deployed or deleted in the meantime
            if app is not None and caller.principal.sees(app.project):
                infos.append(app_info(state, app, self._context.job_index, running))
        return infos

    async def get_app(self, request: GetApp, caller: Caller) -> AppInfo:
        await self._context.job_index.catch_up()
        state = await self._context.read()
        app = find_app(state, request.name)
        info = app_info(state, app, self._context.job_index, running_calls(state))
        deploys = app_versions.deploys_of(state, app)
        deploy = app_views.find_deploy(app.name, deploys, request.version, request.deploy)
        comparison = shown_changes(await _compare(state, deploy, request.against), caller.principal)
        info = replace(info, deploys=tuple(map(app_views.deploy_info, deploys)), comparison=comparison)
        if leader := self._context.reading_leader:
            info = replace(info, warnings=load_warnings(leader.sessions.values(), app.name, info.version))
        now_ms = self._proposer.wall_ms()
        functions, queued = [], views.queued_calls(state)
        async for function in in_slices(info.functions):
            function = replace(function, queued=queued[f"{app.name}/{function.name}"])
            functions.append(self._with_stats(app, function, request.last, now_ms))
        return replace(info, functions=tuple(functions))

    async def get_first_attempts(self, request: GetFirstAttempts, caller: Caller) -> VersionHealth:
        leader, state = self._context.leader, await self._context.read()
        app = find_app(state, request.name)
        if not state.is_upgraded:
            raise FailedPrecondition(f"the guard: {NEEDS_UPGRADE}")
        release, running = (
            state.releases.get((app.name, request.version)),
            running_first_attempts(state, request.version),
        )
        if release is None:
            return VersionHealth(app.deploy)
        counts = {
            name.partition("/")[2]: FirstAttempts(
                *self._stats.first_attempts(state, name, request.version), running[name]
            )
            for name in release.functions
        }
        return VersionHealth(app.deploy, counts, load_refusal(state, leader.sessions, release))

    async def get_catalog(self, request: GetCatalog, caller: Caller) -> bytes:
        state = await self._context.read()
        app = find_app(state, request.name)
        release = state.releases[app.name, app.versions[0]]
        stored = payloads.code_of(release).catalog
        if not stored or not state.is_upgraded:  # an older master could lead again, and would refuse the stamp
            return stored
        return msgpack.encode(payloads.catalog_of(release))

    async def list_messages(self, request: ListMessages, caller: Caller) -> MessageList:
        context = self._context
        await context.job_index.catch_up()
        app = find_app(await context.read(), request.name)
        total, uids = self._find_messages(replace(request, name=app.name))
        messages = []
        async for uid in in_slices(uids):
            job = context.state.calls.get(uid)
            if job is not None and stage_of(job) == request.stage:  # it may have moved on since an earlier slice
                messages.append(listed_message(context.state, job))
        return MessageList(total, tuple(messages))

    def _find_messages(self, request: ListMessages) -> tuple[int, list[int]]:
        """Return the number of Celery messages that match a request, and the uids of the jobs to list."""
        state, index = self._context.state, self._context.job_index
        if not request.celery_id:
            return index.celery_queues().first(request.name, request.stage, request.queue, request.limit)
        wanted = JobFilter(label=(f"{ID_LABEL}={request.celery_id}",))
        candidates = index.newest(wanted, set(STATES) - set(ENDED), 0, LISTED_MESSAGES_MAX)
        uids = [uid for uid in candidates if has_id(state.calls[uid], request)]
        return len(uids), uids[: request.limit]

    async def get_function(self, request: GetFunction, caller: Caller) -> FunctionDetails:
        state = await self._context.read()
        app = find_app(state, request.name)
        key = f"{app.name}/{request.function}"
        template = find_function(state, key)
        function = payloads.function_of(template)
        errors: tuple[FunctionError, ...] = ()
        warning = "failed jobs were not requested"
        if request.errors:
            errors, warning = await self._errors(state, app, key, caller)
        sees_input = caller.principal.has_role(SUBMITTER)
        parameters = await offload(lambda: views.parameter_infos(function.parameters, sees_input=sees_input))

        now_ms = self._proposer.wall_ms()
        deploys = app_versions.deploys_of(state, app)
        titles = app_views.titles_of(state.releases[app.name, app.versions[0]])
        info = self._with_stats(app, function_info(request.function, function, titles), request.last, now_ms)
        starts = SCALES[request.last].starts(now_ms)
        periods = {from_ms: Period(from_ms) for from_ms in starts}
        periods |= {period.from_ms: period for period in self._periods(app, info, request.last, now_ms)}
        history = [call_stats(period, min(now_ms, period.from_ms + starts.step)) for period in periods.values()]
        if info.stats and info.stats.failed > sum(error.count for error in errors):
            warning = warning or UNLISTED
        return FunctionDetails(
            **asdict(replace(info, queued=views.queued_calls(state)[key])),
            paused=key in app.paused_functions,
            app_paused=app.is_paused,
            app=app.name,
            project=app.project,
            version=template.version,
            parameters=parameters,
            from_ms=starts.start,
            period_ms=starts.step,
            history=tuple(history),
            deploys=tuple(app_views.deploy_info(one) for one in reversed(deploys) if one.at_ms >= starts.start),
            errors=errors,
            warning=warning,
        )

    def _with_stats(self, app: App, function: FunctionInfo, last: Last, now_ms: int) -> FunctionInfo:
        periods = self._periods(app, function, last, now_ms)
        starts = SCALES[last].starts(now_ms)
        stats = call_stats(total(periods, starts.start), now_ms)
        return replace(function, stats=stats, trend=trend_of(periods, last))

    def _periods(self, app: App, function: FunctionInfo, last: Last, now_ms: int) -> list[Period]:
        return self._stats.periods(self._context.state, f"{app.name}/{function.name}", last, now_ms)

    async def _errors(
        self, state: State, app: App, key: str, caller: Caller
    ) -> tuple[tuple[FunctionError, ...], str]:
        """Return the grouped errors of a deployed function, and a warning if some failed jobs were not read."""
        failed = JobFilter(state=("failed",), project=(app.project,))
        filters = [replace(failed, function=names.bare(key))]
        release = state.releases[app.name, app.versions[0]]
        if any(state.templates[name, release.version].is_workflow for name in release.functions):
            # workflows may have called the function as a step or a child
            filters.append(replace(failed, type=("workflow",)))
        jobs: dict[int, JobInfo] = {}
        warning = ""
        older = "older failed jobs are not included"
        for wanted in filters:
            page = await self._jobs.list_jobs(ListJobs(filter=wanted, limit=FAILED_JOBS_MAX), caller)
            jobs |= {job.uid: job for job in page.jobs if job.function.startswith(f"{names.bare(app.name)}/")}
            warning = warning or page.warning
            if page.next:
                warning = warning or older
        by_uid: dict[int, views.JobFailures] = {}
        archived = rows = 0
        async for position, uid in in_slices(enumerate(sorted(jobs, reverse=True))):
            cache_key = key, uid, jobs[uid].revision
            if cache_key not in self._failures and uid not in self._context.state.calls:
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
        return await offload(lambda: views.function_errors(failures)), warning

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


async def _compare(state: State, deploy: Deploy, against: str) -> Comparison:
    """Compare the version of a deploy with `against`, or else with the version that it replaced. Raises NotFound."""
    found, omitted = app_views.decode_summary(deploy.summary)
    has_code = all((deploy.app, version) in state.releases for version in (deploy.version, deploy.previous))
    other = against or deploy.previous
    if other != deploy.previous or (omitted and has_code):
        old = _kept_version(state, deploy.app, other)
        new = _kept_version(state, deploy.app, deploy.version)
        found, omitted = await offload(lambda: changes(old, new)), 0
    return Comparison(app_views.deploy_info(deploy), other, found, omitted)


def _kept_version(state: State, app: str, version: str) -> AdmittedVersion:
    admitted = apps.stored_version(state, app, version)
    if admitted is None:
        raise NotFound(f"app {app} has no version {version[:80]}; `tiflow app get {app}` lists the kept versions")
    return admitted


def _replaced_version(state: State, request: DeployApp | RollbackApp) -> AdmittedVersion | None:
    """Return the version that a request replaces, or has replaced if the request is a repeat."""
    app = state.apps.get(request.name)
    if app is None or not request.replaces:
        return None
    versions = app.versions
    if state.releases[app.name, versions[0]].token == request.token and len(versions) > 1:
        versions = versions[1:]
    return apps.stored_version(state, app.name, versions[0])
