"""The requests of a rollback. See `Apps.rollback`."""

import time
from typing import TypeVar

from msgspec.structs import replace

from tiflow.base import ids
from tiflow.client.cluster.services import AnyClient
from tiflow.client.display.progress_bar import ProgressBar
from tiflow.errors import FailedPrecondition, OutcomeUnknown, TiflowError, Unavailable
from tiflow.rpc.api.apps import MOVE_TIMEOUT_MS, MoveRuns, RollbackApp
from tiflow.rpc.api.request import Request
from tiflow.spec.model import Millis
from tiflow.views.apps import INSTALLED_CODE, AppInfo, Deployment

Reply = TypeVar("Reply")

OUTAGE_S_MAX = 60.0


def previous_version(name: str, app: AppInfo) -> str:
    """Return the default version of a rollback. Raises FailedPrecondition."""
    if len(app.versions) < 2:
        raise FailedPrecondition(f"app {name} has no earlier version")
    previous = app.versions[1]
    # Someone who repeats a rollback does not want to return to the bad version, even if the good one was redeployed.
    last_change = next((one for one in app.deploys if one.version != one.previous), None)
    if last_change is not None and last_change.is_rollback:
        raise FailedPrecondition(
            f"app {name} was already rolled back, so name a version: "
            f"`tiflow app rollback {name} {app.version}` continues that rollback, and "
            f"`tiflow app rollback {name} {previous.id}` undoes it"
        )
    return previous.id


def patiently(client: AnyClient, request: Request[Reply]) -> Reply:
    """Send a request that is safe to repeat, for longer than a client usually waits. A repair may be unattended."""
    until_s = time.monotonic() + OUTAGE_S_MAX
    while True:
        try:
            return client.services.masters.call(request)
        except (Unavailable, OutcomeUnknown):
            if time.monotonic() > until_s:
                raise
            time.sleep(0.5)


def make_current(
    client: AnyClient, name: str, version: str, revision: int, reason: str, *, dry_run: bool = False
) -> Deployment:
    """Restore a version, unless the app has changed since `revision`."""
    done = patiently(client, RollbackApp(name, version, ids.new_uid(client.services.rng), revision, dry_run, reason))
    settings = {change.name: change.detail for change in done.changes if change.kind == "setting"}
    if settings.get(INSTALLED_CODE) == "packages" and "packages" not in settings:
        warning = "a rollback does not restore the packages that were upgraded in the app's environment"
        return replace(done, warnings=(*done.warnings, warning))
    return done


def move_runs(
    client: AnyClient, name: str, done: Deployment, bar: ProgressBar, timeout_ms: Millis = MOVE_TIMEOUT_MS
) -> Deployment:
    request = MoveRuns(name, done.version, timeout_ms=timeout_ms)
    try:
        while done.withdrawn_workflows:
            count = len(done.moved) + len(done.not_moved)
            bar.show(count, done.withdrawn_workflows, f"version {done.version} is current; moving the runs")
            answer = patiently(client, request)
            done, request = answer.added_to(done), replace(request, cursor=answer.cursor)
            if not answer.cursor:
                break
    except (TiflowError, KeyboardInterrupt) as error:
        again = f"`tiflow app rollback {name} {done.version}`"
        error.add_note(f"app {name} was rolled back, but not all of its runs were moved; {again} continues")
        raise
    return done
