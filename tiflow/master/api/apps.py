"""The handlers of the requests about apps."""

from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.errors import InvalidArgument, NotFound
from tiflow.master.context import Context
from tiflow.master.replica.retry_defaults import with_retry_policy
from tiflow.master.views.apps import app_info, changes
from tiflow.master.views.schedules import orphaned_runs
from tiflow.rpc import api
from tiflow.sched.apply.apps import deploy_app, find_app
from tiflow.sched.state.commands import DeleteApp, DeployApp, ScheduleStart
from tiflow.sched.state.draft import Draft
from tiflow.security.principal import Caller
from tiflow.spec import names
from tiflow.spec.cron import next_fire_ms, normalize
from tiflow.spec.deployed.apps import AppFunction, AppVersion, schedule_name
from tiflow.spec.follow_ups import changed
from tiflow.spec.job_file import in_project
from tiflow.spec.rules import check_fields
from tiflow.views.apps import AppInfo, Deployment


class AppService:
    def __init__(self, context: Context) -> None:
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
        return app_info(state, find_app(state, request.name))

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
        job = with_retry_policy(function.job, self._context.retry)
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
        known = (await self._context.read()).apps.get(name)
        # The revision also finds the previous version if this request is a repetition.
        releases = known.releases if known else ()
        previous = next((one.version for one in releases if one.revision == request.replaces), None)
        deployment = Deployment(
            name, version.id, previous.id if previous else "", changes(names.bare(name), previous, version)
        )
        if request.dry_run:
            deploy_app(Draft(self._context.state), await self._proposer.admit(command))
        else:
            await self._proposer.propose(command)
            leader.wake()
        return deployment
