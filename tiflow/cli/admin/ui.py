"""`tiflow ui`: opens the dashboard."""

import html
import os
import sys
import threading
from contextlib import suppress
from pathlib import Path

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.output import echo, note, print_data
from tiflow.errors import Unavailable
from tiflow.security.files import config_dir, write_file

CHECK_S = 2.0
BROWSER_S = 1.0  #: some browsers return only when they are closed


@command()
@click.argument("job_id", metavar="[JOB]", default="", type=JOB)
@click.option("--no-browser", is_flag=True, help="Only print the address.")
@click.option("--show-token", is_flag=True, help="Only print a login address, which contains your token.")
def ui(job_id: str, no_browser: bool, show_token: bool) -> None:
    """Open the dashboard in a browser, and log in with your token.

    The command also prints the address, without the token. Set $BROWSER to choose the browser.

    \b
    Examples:
      tiflow ui
      tiflow ui nightly
    """
    from msgspec.structs import replace

    if job_id:
        with suppress(Unavailable):  # the dashboard also works without a leader
            connect(CHECK_S).job(job_id)
    found = connect().admin.dashboard(job_id, with_token=True)
    shown = found if show_token else replace(found, login_url="")
    if print_data(shown, [shown.login_url or shown.url]):
        return
    echo(shown.login_url or shown.url)
    if show_token or no_browser:
        return
    url, hint = found.url, "no browser was found: open this address yourself"
    if found.login_url:
        hint += "; `tiflow ui --show-token` prints one that logs in"
    if _has_display():
        if found.login_url:
            url = _private_url(found.login_url)
        if open_browser(url):
            return
    note(hint)


def write_login_page(path: Path, login_url: str) -> None:
    """Write a page that redirects to `login_url`. As a browser argument, the URL would be visible to all users."""
    refresh = f'<meta http-equiv="refresh" content="0; url={html.escape(login_url)}">'
    write_file(path, f"<!doctype html>{refresh}<title>tiflow</title>\n".encode())


def open_browser(url: str) -> bool:
    """Open the URL in a browser. Return False if there is no browser."""
    import webbrowser

    opened = [True]
    thread = threading.Thread(target=lambda: opened.append(webbrowser.open(url)), daemon=True)
    thread.start()
    thread.join(BROWSER_S)
    return opened[-1]


def _private_url(login_url: str) -> str:
    runtime = Path(os.environ.get("XDG_RUNTIME_DIR") or os.devnull)  # it is in memory, and emptied at logout
    directory = runtime / "tiflow" if runtime.is_dir() else config_dir()
    path = directory.absolute() / "dashboard.html"
    write_login_page(path, login_url)
    return path.as_uri()


def _has_display() -> bool:
    """Whether there is a graphical display. Otherwise `webbrowser` starts a text browser, which is of no use."""
    return sys.platform in ("darwin", "win32") or any(map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")))
