"""`tiflow top` and --watch in a real terminal."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.errors import Unavailable

pytestmark = pytest.mark.skipif(
    not shutil.which("tmux") and os.environ.get("CI") != "true", reason="tmux is not installed"
)
#: prints its arguments, and a line more when the file `go` exists
TASK = 'printf "$1\\n"; until [ -e "$2" ]; do sleep 0.1; done; echo later-line; exec sleep 600'


class Terminal:
    """A shell in a private tmux server."""

    def __init__(self, cluster: Cluster, directory: str) -> None:
        self._socket = f"{directory}/tmux"
        self._env = cluster._env | {"TIFLOW_MASTER_ADDRS": cluster.master_addrs, "LC_ALL": "C.UTF-8", "PS1": "$ "}
        self.tmux("new-session", "-d", "-x", "100", "-y", "24", "env HISTFILE= bash --norc --noprofile")

    def tmux(self, *args: str) -> str:
        command = ["tmux", "-u", "-f", os.devnull, "-S", self._socket, *args]
        return subprocess.check_output(command, env=self._env, encoding="utf-8", timeout=30 * SLOWDOWN)

    def press(self, *keys: str, expect: str) -> str:
        """Send keys, and return the screen as soon as it has the text."""
        if keys:
            self.tmux("send-keys", *keys)

        def shown() -> str:
            screen = self.tmux("capture-pane", "-p", "-J")
            assert expect in screen, screen
            return screen

        return eventually(shown)

    def start(self, words: str, expect: str, env: str = "") -> str:
        return self.press(f"clear; {env} {sys.executable} -m tiflow {words}", "Enter", expect=expect)

    def child(self) -> int:
        shell = self.tmux("display", "-p", "#{pane_pid}").strip()
        return int(Path(f"/proc/{shell}/task/{shell}/children").read_text())

    def check_restored(self, code: int) -> None:
        eventually(lambda: self.tmux("display", "-p", "#{alternate_on}#{cursor_flag}") == "01\n")
        screen = self.press('code=$?; clear; stty -a; echo "code $code."', "Enter", expect=f"code {code}.")
        assert {"echo", "icanon"} <= set(screen.split())


@pytest.fixture
def one_master(new_cluster: Callable[..., Cluster]) -> Cluster:
    return new_cluster(masters=1, executors=1)


@pytest.fixture
def terminal(one_master: Cluster) -> Iterator[Terminal]:
    with tempfile.TemporaryDirectory() as directory:  # the path of a socket must be short
        terminal = Terminal(one_master, directory)
        yield terminal
        with suppress(subprocess.CalledProcessError):  # it has ended
            terminal.tmux("kill-server")


def has_ended(pid: int) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    return True


def test_a_night_with_top(one_master: Cluster, terminal: Terminal, tmp_path: Path) -> None:
    cluster, client = one_master, one_master.client()
    client.run_command(["sh", "-c", TASK, "sh", r"日本\033[2Jfirst", str(tmp_path / "go")], id="talker")
    client.run_command(["true"], id="needs-gpu", resources={"gpu": 1})
    eventually(lambda: client.get("talker").state == "running")
    assert [job["id"] for job in json.loads(cluster.cli("top", "--json").stdout)["jobs"]] == ["needs-gpu", "talker"]
    assert "healthy" in cluster.cli("top", check=True).stdout

    terminal.start("top", ">talker")
    terminal.press("l", expect=r"日本\u001b[2Jfirst")
    (tmp_path / "go").touch()
    terminal.press(expect="later-line")
    terminal.press("Escape", expect=">talker")
    terminal.press("Down", "Enter", expect="job needs-gpu")
    terminal.press("c", expect="Cancel job needs-gpu? This stops 0 running tasks and drops 1 waiting.")
    terminal.press("y", expect="job needs-gpu is Cancel")
    terminal.press("2", "d", expect="Drain executor e1?")
    terminal.press("y", expect="executor e1 is draining")
    assert (client.get("talker").state, client.executors()[0].drain) == ("running", True)
    output = (reader := cluster.client()).logs("talker", follow=True)
    next(output)
    reader.close()  # this is how `top` leaves a silent log
    with pytest.raises(Unavailable):
        list(output)
    client.cancel("talker")

    terminal.tmux("resize-window", "-x", "3", "-y", "2")
    terminal.tmux("resize-window", "-x", "90", "-y", "30")
    eventually(lambda: "q quit" in terminal.press("1", expect="talker").splitlines()[29])
    terminal.press("C-z", expect="Stopped")
    terminal.check_restored(128 + signal.SIGTSTP)
    terminal.press("fg", "Enter", expect="q quit")

    cluster.kill("m1")
    assert "talker" in terminal.press(expect="s old: ")
    cluster.restart("m1")
    terminal.press(expect="● healthy")
    cluster.pause("m1")
    terminal.press("?", expect="Go back, or clear the filter")
    terminal.tmux("send-keys", "q")
    terminal.check_restored(0)
    cluster.resume("m1")

    assert terminal.start("top", "talker", "LC_ALL=C").isascii()
    os.kill(terminal.child(), signal.SIGTERM)
    terminal.check_restored(128 + signal.SIGTERM)

    terminal.start("job list --watch", "talker")
    client.run_command(["true"], id="newcomer")
    assert terminal.press(expect="newcomer").count("talker") == 1
    client.run_command(["true"], id="w" * 60, resources={"gpu": 1})
    assert "…\n" in terminal.press(expect="w" * 60)
    cluster.kill("m1")
    screen = terminal.press(expect="s old:")
    assert "talker" in screen
    assert "check these addresses" in " ".join(screen.split())
    cluster.restart("m1")
    terminal.tmux("send-keys", "C-c")
    assert "…\n" in terminal.start("job list; echo done$?", "done0")

    terminal.start("top", "q quit")
    pid = terminal.child()
    terminal.tmux("kill-server")
    eventually(lambda: has_ended(pid))
