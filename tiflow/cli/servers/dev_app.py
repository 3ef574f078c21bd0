"""Deploys the app in the current directory to the cluster of `tiflow dev`, and again after each edit."""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread

from tiflow.cli.common.output import echo, print_error, print_notes
from tiflow.cli.schedules.app import print_deployment
from tiflow.client.apps.settings import find_root
from tiflow.client.client import Client
from tiflow.client.shipping import working_dir
from tiflow.errors import InvalidArgument, TiflowError, Unavailable

POLL_S = 0.5
#: The files that people edit. Other files, such as uploads and exports, may be written by the running app, so they do
#: not trigger a deploy. They are still included in the next deploy.
_is_source = re.compile(
    r"(\.(py|toml|lock|html|jinja2?|j2|sql|ya?ml|ini|cfg|sh)|requirements[^/]*\.txt|\.(git|tiflow)ignore)\Z"
).search


def watch_app(master_addrs: str) -> Callable[[], None]:
    """Start a thread that keeps the app deployed, if there is an app. Return a function that stops it."""
    stop = Event()
    try:
        root = find_root(".")
    except InvalidArgument as error:
        print_error(error)
        return stop.set
    if root is not None:
        echo(f"deploying the app in {root}, and again when its code changes", err=True)
        Thread(target=_keep_deployed, args=(master_addrs, root, stop), daemon=True).start()
    return stop.set


def _keep_deployed(master_addrs: str, root: Path, stop: Event) -> None:
    with Client(master_addrs) as client:
        deployed, previous = None, _sources(root)
        while not stop.wait(POLL_S):
            sources = _sources(root)
            # An editor or `git checkout` may still be writing, so wait until two scans find the same files.
            if sources == previous and sources != deployed and _deploy(client, root, stop):
                deployed = sources
            previous = sources


def _deploy(client: Client, root: Path, stop: Event) -> bool:
    """Deploy the app, and print the outcome. Return False if the same files should be tried again."""
    try:
        deployment = client.apps.deploy(root)
    except TiflowError as error:
        if not stop.is_set():
            print_notes(error)
            print_error(error)
        return not isinstance(error, Unavailable)
    print_deployment(deployment, err=True)
    if deployment.previous in ("", deployment.version):  # show this hint once, not after each edit
        echo(f"to call its functions, start your web server or script with TIFLOW_APP={deployment.name}", err=True)
    return True


def _sources(root: Path) -> dict[str, tuple[int, int]]:
    """Return the time of the last change and the size of each source file."""
    found = {}
    with suppress(OSError, InvalidArgument):  # a deploy reports the problem
        for source in working_dir.walk(str(root)):
            if _is_source(source.name):
                status = os.stat(root / source.name)
                found[source.name] = status.st_mtime_ns, status.st_size
    return found
