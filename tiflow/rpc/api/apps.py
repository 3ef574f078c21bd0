"""Requests that deploy, inspect and manage apps."""

from tiflow.rpc.api.request import SAFE, SAFE_DELETE, Count, Request, Text
from tiflow.security.principal import SUBMITTER, VIEWER
from tiflow.security.rights import Right
from tiflow.spec.deployed.apps import AppVersion, Commit
from tiflow.views.apps import AppInfo, Deployment, FunctionDetails, Last


class DeployApp(Request[Deployment], frozen=True):
    """Deploy a new version of an app and make it current. Its blobs must already be in the cluster."""

    right = Right(SUBMITTER, app="name")
    if_unanswered = SAFE
    name: Text
    version: AppVersion
    token: Text
    replaces: Count = 0  #: the `AppInfo.revision` that the caller last saw; 0: the app is new
    dry_run: bool = False  #: only return what would change
    commit: Commit | None = None
    files: dict[str, str] = {}  #: a checksum of each file, by its name; empty if there are too many files


class RollbackApp(Request[Deployment], frozen=True):
    """Make a stored version of an app current again. See `DeployApp` for the other fields."""

    right = Right(SUBMITTER, app="name")
    if_unanswered = (
        "a repeat is safe only if it names the version {version}; `tiflow app get {name}` shows the current version"
    )
    name: Text
    version: Text
    token: Text
    replaces: Count
    dry_run: bool = False


class PauseApp(Request[AppInfo], frozen=True):
    """Start no more calls of an app. The calls that are running continue, and `AppInfo.running` counts them."""

    right = Right(SUBMITTER, app="name")
    if_unanswered = SAFE
    name: Text


class ResumeApp(Request[AppInfo], frozen=True):
    right = Right(SUBMITTER, app="name")
    if_unanswered = SAFE
    name: Text


class GetApp(Request[AppInfo], frozen=True):
    right = Right(VIEWER, app="name")
    reads = True
    name: Text
    last: Last = "hour"  #: how far the statistics go back
    version: Text = ""  #: show the changes of the newest deploy of this version, instead of the current version
    deploy: Count = 0  #: show the changes of the deploy with this number
    against: Text = ""  #: compare with this version, instead of the version that the deploy replaced


class GetFunction(Request[FunctionDetails], frozen=True):
    right = Right(VIEWER, app="name")
    reads = True
    name: Text  #: name of the app
    function: Text
    last: Last = "hour"  #: how far the statistics go back
    errors: bool = True  #: whether to group the failed jobs, which is the slow part


class GetCatalog(Request[bytes], frozen=True):
    """Return `AppVersion.catalog` of the current version."""

    right = Right(VIEWER, app="name")
    reads = True
    name: Text  #: name of the app


class ListApps(Request[tuple[AppInfo, ...]], frozen=True):
    right = Right(VIEWER, is_filtered=True)
    reads = True


class DeleteApp(Request[None], frozen=True):
    right = Right(SUBMITTER, app="name")
    if_unanswered = SAFE_DELETE
    name: Text
    revision: Count  #: the `AppInfo.revision` that the caller last saw
    force: bool = False  #: whether to delete the app even if it has jobs that have not ended
