"""Uploads an app, has an executor import it, and makes the new version current. See `Apps.deploy`."""

import math
from collections.abc import Iterator
from functools import partial

from msgspec.structs import replace

from tiflow.base import ids
from tiflow.client.apps import code, files, functions, import_check, origin, workspace_members
from tiflow.client.apps.settings import AppSettings, with_own_secrets
from tiflow.client.cluster.services import AnyClient
from tiflow.compat import wire
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound
from tiflow.python.check_jobs import installed_code_job
from tiflow.rpc.api.access import GetCaller
from tiflow.rpc.api.apps import DeployApp, GetApp, SwitchSchedules
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.overview import GetOverview
from tiflow.spec import names
from tiflow.spec.deployed.apps import AppVersion
from tiflow.spec.model import Millis
from tiflow.spec.selectors import can_match, matches
from tiflow.views.apps import AppInfo, Deployment

TIMEOUT_MS = 600_000
_SEPARATE_BEAT = "the schedules are off, but a `celery beat` of your own still sends its tasks; stop it"


def project_for(client: AnyClient, app: AppSettings, chosen: str) -> str:
    """Return the project that a deploy changes. Raises InvalidArgument if the token leaves the choice open."""
    project = chosen or app.options.get("project") or client.project
    if not project:
        project = client.services.masters.call(GetCaller()).default_project
    if not project:
        raise InvalidArgument(
            f"app {app.name}: names no project, and your token has several; pass --project, or set `project` in "
            "[tool.tiflow] or in one of its environments"
        )
    return project


def deploy(
    client: AnyClient, app: AppSettings, project: str, timeout_ms: Millis, *, dry_run: bool, force: bool
) -> Deployment:
    project, call = project_for(client, app, project), client.services.masters.call
    app = with_own_secrets(app, project)
    name = names.qualified(app.name, project)
    known = _known_app(client, name)
    sources = files.list_files(app, project)
    with client.services.new_upload(project) as upload:
        modules = code.find_modules(app, sources)
        version = code.ship_code(app, sources, upload)
        upload.flush()  # even if the version is current, because its files may have been lost with their machines
        format = call(GetOverview()).format or 0
        installed = code.installed_modules(app, sources, version.code)
        is_prebuilt = version.code.packages is not None and version.code.packages.prebuilt and not version.code.image
        if format >= 5 and (installed or is_prebuilt):
            version = replace(version, installed_modules=installed)
            job = installed_code_job(app.name, project, version, timeout_ms)
            version = code.with_installed(
                version, import_check.run(client, app.name, job, timeout_ms).installed_digest
            )
        if known is not None and known.version == version.id:
            done = _unchanged(client, app, known, dry_run=dry_run)
        else:
            commit = origin.read_commit(app.root, sources, workspace_members.copied_members(app))
            checksums = origin.checksums(sources)
            old_names = {one.target: one.name for one in known.functions} if known else {}
            to_send = partial(wire.version_to_send, format=format)
            found = import_check.describe(
                client, app.name, project, to_send(version), [modules, old_names], timeout_ms
            )
            _check_pin(app, found.python)
            built = functions.build_functions(app, sources, found.functions, upload)
            version = replace(code.with_findings(version, found), functions=built, classes=found.classes)
            upload.flush()
            replaces, token = known.revision if known else 0, ids.new_uid(client.services.rng)
            request = DeployApp(name, to_send(version), token, replaces, dry_run, commit, checksums, force)
            try:
                done = call(replace(request, schedules_off=app.schedules_off))
            except FailedPrecondition:
                if (known := _known_app(client, name)) is None or known.version != version.id:
                    raise
                done = _unchanged(client, app, known, dry_run=dry_run)  # `tiflow dev` may have been faster
            done = replace(done, warnings=done.warnings + found.warnings, variables=found.variables)
    done = replace(done, warnings=(*done.warnings, *_slot_warnings(client, app, version)))
    if not dry_run:
        import_check.forget_refused(client, done.name)
    if app.schedules_off == "settings" and app.celery is not None and not app.celery.beat:
        others = (one for one in done.warnings if not one.startswith("beat_schedule is not deployed"))
        return replace(done, warnings=(*others, _SEPARATE_BEAT))
    if known is not None and known.schedules_off and not app.schedules_off and done.schedules:
        switched = f"this deploy switches the schedules on, which were off because {known.schedules_off}"
        return replace(done, warnings=(*done.warnings, switched))
    return done


def _known_app(client: AnyClient, name: str) -> AppInfo | None:
    try:
        return client.services.masters.call(GetApp(name))
    except NotFound:
        return None


def _check_pin(app: AppSettings, python: str) -> None:
    file, pinned = app.pinned_python
    if pinned and python not in ("", pinned):
        raise FailedPrecondition(
            f"app {app.name} was not deployed: {file} pins Python {pinned}, but its tasks would run on {python}; "
            f"set `packages` in [tool.tiflow] to its requirements or to an environment of {pinned}, or change the pin"
        )


def _slot_warnings(client: AnyClient, app: AppSettings, version: AppVersion) -> Iterator[str]:
    """Separate Celery workers never waited for each other, but all queues share the slots."""
    queues = app.celery.queues if app.celery else {}
    needs = {
        name: math.ceil(options["concurrency"] / options.get("calls_per_worker", 1))
        for name, options in queues.items()
        if options.get("concurrency")
    }
    if not needs:
        return
    selectors = tuple(filter(can_match, version.code.selectors))
    executors = client.services.masters.call(ListExecutors())
    slots = sum(one.slots for one in executors if one.state == "alive" and matches(selectors, one.labels))
    has_other_queue = len(needs) < len(queues) or needs.keys().isdisjoint(("celery", "default"))
    wanted = sum(needs.values()) + has_other_queue
    if 0 < slots < wanted:
        listed = ", ".join(f"{name}: {count}" for name, count in needs.items()) + ", others: 1" * has_other_queue
        yield (
            f"the queues need {wanted} slots ({listed}), but the executors have {slots}, so one queue can hold up "
            "another; raise `slots` in the executors' settings"
        )


def _unchanged(client: AnyClient, app: AppSettings, known: AppInfo, *, dry_run: bool) -> Deployment:
    done = Deployment(known.name, known.version, known.version, project=known.project)
    if app.schedules_off or known.schedules_off:
        name = names.qualified(app.name, known.project)
        done = client.services.masters.call(SwitchSchedules(name, known.revision, app.schedules_off, dry_run))
    return replace(done, warnings=known.warnings + done.warnings)
