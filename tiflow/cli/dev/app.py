"""Deploys the app in the current directory to the cluster of `tiflow dev`, and again after each edit."""

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread

from tiflow.base.env_file import ENV_FILE
from tiflow.cli.common.output import echo, print_error
from tiflow.cli.deploy.app import print_deployment
from tiflow.cli.dev.workspace import Workspace
from tiflow.client.apps import files
from tiflow.client.client import Client
from tiflow.client.shipping import working_dir
from tiflow.client.shipping.local_projects import workspace_of
from tiflow.errors import InvalidArgument, TiflowError, Unavailable
from tiflow.spec.packages import LOCK

POLL_S = 0.5
#: The files that people edit. Other files, such as uploads and exports, may be written by the running app, so they do
#: not trigger a deploy. They are still included in the next deploy.
_is_source = re.compile(
    r"(\.(py|toml|lock|html|jinja2?|j2|sql|ya?ml|ini|cfg|sh)|requirements[^/]*\.txt|\.(git|tiflow)ignore)\Z"
).search


class _OnlyOnce(logging.Filter):
    """Keeps the warnings about files from being repeated after every edit."""

    def __init__(self) -> None:
        super().__init__()
        self._seen: set[str] = set()

    def filter(self, record: logging.LogRecord) -> bool:
        if getattr(record, "patterns", None) == [ENV_FILE]:  # in this cluster, tasks get its variables anyway
            return False
        is_new = record.getMessage() not in self._seen
        self._seen.add(record.getMessage())
        return is_new


def watch_app(master_addrs: str, workspace: Workspace) -> Callable[[], None]:
    """Start a thread that keeps the app deployed, if there is an app. Return a function that stops it."""
    stop = Event()
    if workspace.has_app:
        echo(f"deploying the app in {workspace.root}, and again when its code changes", err=True)
        files.log.addFilter(_OnlyOnce())
        Thread(target=_keep_deployed, args=(master_addrs, workspace, stop), daemon=True).start()
    return stop.set


def _keep_deployed(master_addrs: str, workspace: Workspace, stop: Event) -> None:
    with Client(master_addrs) as client:
        deployed, previous = None, _sources(workspace)
        while not stop.wait(POLL_S):
            workspace.report_env_edit()
            sources = _sources(workspace)
            # An editor or `git checkout` may still be writing, so wait until two scans find the same files.
            if sources == previous and sources != deployed and _deploy(client, workspace, stop):
                deployed = sources
            previous = sources


def _deploy(client: Client, workspace: Workspace, stop: Event) -> bool:
    """Deploy the app, and print the outcome. Return False if the same files should be tried again."""
    try:
        deployment = client.apps.deploy(workspace.root, force=True)  # a leftover call must not block each edit
    except TiflowError as error:
        with workspace.screen:
            if not stop.is_set():
                for traceback in getattr(error, "__notes__", ()):
                    echo(workspace.with_own_paths(traceback), err=True)
                print_error(error)
        return not isinstance(error, Unavailable)
    with workspace.screen:
        print_deployment(deployment, err=True)
        if deployment.previous in ("", deployment.version):  # show this hint once, not after each edit
            hint = f"to call its functions, start your web server or script with TIFLOW_APP={deployment.name}"
            echo(hint, err=True)
    return True


def _sources(workspace: Workspace) -> dict[Path, tuple[int, int]]:
    """Return the time of the last change and the size of each source file."""
    root = str(workspace.root)
    paths = [Path(workspace_of(root), LOCK)]
    for directory in (root, *workspace.members()):
        with suppress(OSError, InvalidArgument):  # a deploy reports the problem
            paths.extend(Path(directory, one.name) for one in working_dir.walk(directory) if _is_source(one.name))
    found = {}
    for path in paths:
        with suppress(OSError):
            status = path.stat()
            found[path] = status.st_mtime_ns, status.st_size
    return found
