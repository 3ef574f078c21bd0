"""Handlers for apps. One command changes the current version together with its schedules and limits."""

from msgspec.structs import replace

from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound, ResourceExhausted
from tiflow.sched.apply.limits import define_limits
from tiflow.sched.apply.projects import check_project_exists
from tiflow.sched.apply.schedules import remove_schedule, write_schedule
from tiflow.sched.state.commands import DeleteApp, DeployApp, PutSchedule
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import App, Release
from tiflow.sched.state.quota import JOB_BYTES, Level, app_bytes, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec import names
from tiflow.spec.deployed.apps import job_of, schedule_name
from tiflow.spec.steps import Need


def deploy_app(draft: Draft, command: DeployApp) -> App:
    """Make a version current, and return the app."""
    state, project = draft.state, names.project_in(command.name)
    check_project_exists(state, project)
    known = state.apps.get(command.name)
    if known is None:
        _check_room_for_app(state, project)
    elif any(release.token == command.token for release in known.releases):
        return known
    current_revision = known.current.revision if known else 0
    if command.replaces != current_revision:
        raise FailedPrecondition(
            f"app {names.bare(command.name)} was changed by another deploy in the meantime, so nothing was changed; "
            "run the command again"
        )
    release = Release(command.version, state.revision, state.wall_ms, command.token, command.by, command.spec_bytes)
    app = App(command.name, (release, *_kept_releases(state, known, command.version.id)), state.revision)
    more_bytes = app_bytes(app) - app_bytes(known) + _write_schedules(draft, known, command)
    check_quota(state, project, Need(more_bytes), Level.SUBMITTED)
    define_limits(draft, project, names.bare(app.name), command.version.limits())
    draft.apps[app.name] = app
    return app


def delete_app(draft: Draft, command: DeleteApp) -> None:
    app = find_app(draft.state, command.name)
    if command.revision != app.current.revision:
        raise FailedPrecondition(
            f"app {names.bare(app.name)} was deployed again in the meantime, so it was not deleted"
        )
    jobs = sum(draft.state.app_jobs.get(app.name, {}).values())
    if jobs and not command.force:
        raise FailedPrecondition(
            f"app {names.bare(app.name)} has unfinished jobs ({jobs}); wait for them, cancel them, or "
            "delete it with --force (force=True)"
        )
    draft.apps[app.name] = None
    define_limits(draft, app.project, names.bare(app.name), ())
    for name in schedules_of(draft.state, app):
        remove_schedule(draft, name)


def find_app(state: Tables, name: str) -> App:
    """Return an app by its key. Raises NotFound."""
    app = state.apps.get(name)
    if app is None:
        raise NotFound(
            f"app {names.bare(name)[:140]} not found in project {names.project_in(name)[:140]}; `tiflow deploy` "
            "deploys it, and `tiflow app list` lists the apps"
        )
    return app


def schedules_of(state: Tables, app: App) -> list[str]:
    """Return the keys of the schedules that belong to an app."""
    keys = (schedule_name(app.name, function) for function in app.current.version.functions)
    return [key for key in keys if key in state.schedules and state.schedules[key].app == app.name]


def _check_room_for_app(state: Tables, project: str) -> None:
    most = state.bounds.apps_max
    if len(state.apps) >= most and sum(app.project == project for app in state.apps.values()) >= most:
        raise ResourceExhausted(f"project {project} can have at most {most} apps; delete some")


def _kept_releases(state: Tables, app: App | None, new_id: str) -> list[Release]:
    """Return the older releases to keep: the newest few, for rollbacks, and any that jobs still use."""
    if app is None:
        return []
    older = [release for release in app.releases if release.version.id != new_id]
    in_use = state.app_jobs.get(app.name, {})
    most = state.bounds.app_versions_kept
    return older[:most] + [release for release in older[most:] if release.version.id in in_use]


def _write_schedules(draft: Draft, known: App | None, command: DeployApp) -> int:
    """Make the schedules of an app match its new version. Return by how many bytes they grow."""
    state, version = draft.state, command.version
    old = schedules_of(state, known) if known else []
    more_bytes = -sum(JOB_BYTES + state.schedules[name].spec_bytes for name in old)
    for function_name, function in version.functions.items():
        timing = function.timing
        if timing is None:
            continue
        name = schedule_name(command.name, function_name)
        if name in state.schedules and name not in old:
            raise AlreadyExists(
                f"schedule {names.bare(name)} exists and does not belong to the app; delete it with "
                f"`tiflow schedule delete {names.bare(name)}`, or rename the function"
            )
        start = command.schedules[function_name]
        put = PutSchedule(
            name,
            replace(job_of(version, function), id=name),
            timing.cron,
            timing.timezone,
            command.token,
            timing.overlap,
            timing.missed,
            start.next_at_ms,
            spec_bytes=start.spec_bytes,
            runs=start.runs,
        )
        write_schedule(draft, put, command.name)
        more_bytes += JOB_BYTES + start.spec_bytes
    for name in old:
        if name not in draft.schedules:
            remove_schedule(draft, name)
    _check_schedule_count(draft, names.project_in(command.name))
    return more_bytes


def _check_schedule_count(draft: Draft, project: str) -> None:
    most = draft.state.bounds.schedules_max
    if len(draft.state.schedules) + len(draft.schedules) <= most:
        return
    schedules = (draft.state.schedules | draft.schedules).values()
    if sum(schedule is not None and schedule.spec.project == project for schedule in schedules) > most:
        raise ResourceExhausted(f"project {project} can have at most {most} schedules; delete some")
