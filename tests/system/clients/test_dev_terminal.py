"""`tiflow dev` as a developer sees it: in a real terminal, in the directory of an app."""

import os
import pty
import re
import select
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import tiflow
from tests.support import pythons
from tests.support.calls import start_command
from tests.support.cluster import eventually

WAIT_S = 120
APP = """\
import os
import time
import tiflow

@tiflow.task
def mail():
    print("hello from the task")
    raise ValueError("bad address")

@tiflow.task
def surroundings():
    import only_in_venv
    return dict(os.environ)

@tiflow.task
def stop(number):
    breakpoint()
    number += 1
    return number

@tiflow.task(timeout=2, heartbeat=2)
def timed(number):
    breakpoint()
    return number

@tiflow.task(timeout=2, calls_per_worker=2)
async def shared(number):
    breakpoint()
    return number

@tiflow.task(timeout=2)
def step(number):
    breakpoint()
    return number

@tiflow.workflow
def flow(number):
    return step(number)

@tiflow.workflow
def parent():
    breakpoint()
    number = stop.options(env={"ELSEWHERE": "1"}).submit(1).result()
    return number

@tiflow.task(timeout=2)
def hang():
    breakpoint()
    time.sleep(600)
"""


class Terminal:
    def __init__(self, fd: int, process: subprocess.Popen, root: Path) -> None:
        self.fd, self.process, self.root = fd, process, root
        self._unread = ""
        self.address = self.expect(r"m0 +(\S+)")[1]
        self.welcome = self.expect(r"(?s).*app shop: version")[0]
        self.client = tiflow.Client(self.address)

    def expect(self, pattern: str) -> re.Match[str]:
        while not (found := re.search(pattern, self._unread)):
            assert select.select([self.fd], [], [], WAIT_S)[0], f"{pattern} is missing from {self._unread}"
            text = os.read(self.fd, 1 << 16).decode(errors="replace").replace("\r", "")
            print(text, end="")
            self._unread = click.unstyle(self._unread + text)
        self._unread = self._unread[found.end() :]
        return found

    def answer(self, *commands: str) -> None:
        for command in commands:
            self.expect(r"\(Pdb\) ")
            os.write(self.fd, f"{command}\n".encode())

    def start(self, function: str, *args: object) -> tiflow.Job:
        return self.client.function(f"shop/{function}").start(*args)


@pytest.fixture(scope="module", params=["bare", pytest.param("newest", marks=pytest.mark.tier(3))])
def dev(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    """The developer's environment has either this Python and no packages, or the newest Python and the client."""
    root, packages = tmp_path_factory.mktemp("app"), tmp_path_factory.mktemp("venv")
    if request.param == "bare":
        venv.create(packages, symlinks=True)
    else:
        shutil.copytree(pythons.with_client(pythons.NEWEST).parents[1], packages, symlinks=True, dirs_exist_ok=True)
    (next(packages.glob("lib/*/site-packages")) / "only_in_venv.py").touch()
    (root / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\nmodules = ["shop"]\n')
    (root / "shop.py").write_text(APP)
    (root / ".env").write_text("FILE='correct horse'\nBOTH=file\nTIFLOW_TOKEN=live\nTIFLOW_MASTER_ADDRS=live:1\n")
    shell = {"BOTH": "battery staple", "TIFLOW_TOKEN": "live", "TIFLOW_MASTER_ADDRS": "live:1"}
    env = os.environ | shell | {"VIRTUAL_ENV": str(packages)}
    ours, its = pty.openpty()
    argv = ["setsid", "--ctty", sys.executable, "-P", "-m", "tiflow", "dev", "--temporary", "--port-base=0"]
    with subprocess.Popen(argv, cwd=root, env=env, stdin=its, stdout=its, stderr=its) as process:
        os.close(its)
        try:
            terminal = Terminal(ours, process, root)
            with terminal.client:
                yield terminal
        finally:
            process.terminate()
    os.close(ours)


def test_the_default_is_one_master_and_one_executor(dev: Terminal):
    assert len(dev.client.admin.raft_status()) == len(dev.client.admin.executors()) == 1


def test_tasks_get_the_developers_variables_and_packages_without_an_upload(dev: Terminal):
    masters_files = Path(re.search(r"Data and logs: +(\S+)", dev.welcome)[1]).glob("m0/**/*")
    assert not any(re.search(b"correct horse|staple", path.read_bytes()) for path in masters_files if path.is_file())

    variables = dev.start("surroundings").result(WAIT_S)

    assert (variables["FILE"], variables["BOTH"]) == ("correct horse", "battery staple")
    assert variables["TIFLOW_MASTER_ADDRS"] == dev.address
    assert "TIFLOW_TOKEN" not in variables
    assert "not deployed" not in dev.welcome
    assert "only these environment variables" not in dev.welcome
    start_command(dev.client, ["printenv", "COPY"], env={"COPY": "$BOTH"})
    dev.expect(r"printenv \| battery staple")


def test_a_failure_shows_its_output_and_a_traceback_in_the_developers_file(dev: Terminal):
    job = dev.start("mail")

    dev.expect(r"mail \| hello from the task")
    dev.expect(rf"mail failed after \S+ \(job {job.id}\): ValueError: bad address")
    dev.expect(f'File "{dev.root}/shop.py", line 8, in mail')


def test_a_debugger_steps_through_a_task_and_ends_with_it(dev: Terminal):
    job = dev.start("stop", 1)

    dev.expect(rf"> {dev.root}/shop.py\(1[78]\)stop")
    dev.answer("!number = 41", "return", "next")

    assert job.result(WAIT_S) == 42


def test_debuggers_take_turns_and_outlast_the_time_limits_of_their_tasks(dev: Terminal):
    jobs = [dev.start(function, 0) for function in ("timed", "shared", "flow")]
    eventually(lambda: all(job.info().state == "running" for job in jobs), within_s=WAIT_S)
    # This command begins later and has a longer timeout, so its end shows that their limits have passed.
    endless = start_command(dev.client, ["sleep", "600"], timeout=3)
    assert "timed out" in endless.wait(WAIT_S).error

    numbers = {}
    for number in (1, 2, 3):
        numbers[dev.expect(r"breakpoint in job (\S+);")[1]] = number
        dev.answer(f"!number = {number}", "c")

    assert {job.id: job.result(WAIT_S) for job in jobs} == numbers


def test_a_step_in_the_process_of_its_workflow_has_its_own_line(dev: Terminal):
    job = dev.start("flow", 0)
    dev.answer("c")

    dev.expect(rf"step succeeded .*{job.id}.*\n.* flow succeeded")


@pytest.mark.tier(3)
def test_the_timeout_applies_again_after_the_debugger(dev: Terminal):
    dev.start("hang")
    dev.answer("c")

    dev.expect("hang failed .*timed out after 2 s")


@pytest.mark.tier(3)
def test_stepping_over_a_wait_frees_the_terminal(dev: Terminal):
    job = dev.start("parent")
    dev.answer("return")
    assert "--Return--" not in dev.expect(r"(?s).*\)stop\(\)")[0]
    dev.answer("c")
    dev.expect(r"(?s)(?=.*stop succeeded).*\)parent\(\)")
    dev.answer("c")

    assert job.result(WAIT_S) == 2


def test_quitting_fails_the_attempt_and_canceling_ends_the_debugger(dev: Terminal):
    dev.start("stop", 1)
    dev.answer("q")
    dev.expect("stop failed .*you have quit the debugger")

    job = dev.start("stop", 1)
    dev.expect(r"\(Pdb\) ")
    job.cancel()
    dev.expect("the debugger has ended")
    dev.expect("stop was canceled")


@pytest.mark.tier(3)
def test_a_stopped_call_keeps_its_code_during_a_reload(dev: Terminal):
    version, job = dev.client.apps.get("shop").version, dev.start("stop", 1)
    dev.expect("breakpoint in job")

    (dev.root / "shop.py").write_text(APP.replace("+= 1", "+= 100"))
    eventually(lambda: dev.client.apps.get("shop").version != version, within_s=WAIT_S)
    dev.answer("c")

    assert job.result(WAIT_S) == 2
    dev.expect("replaces")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_user_cannot_reach_the_terminal(dev: Terminal):
    address = dev.start("surroundings").result(WAIT_S)["TIFLOW_DEV_DEBUGGER"]
    code = (
        "import os, socket; os.setuid(65534); link = socket.socket(socket.AF_UNIX); "
        f"link.connect('\\0{address}'); assert link.recv(1) == b''"
    )

    subprocess.run([sys.executable, "-c", code], check=True, timeout=WAIT_S)


def test_ctrl_c_at_the_prompt_stops_the_cluster_and_not_just_the_debugger(dev: Terminal):
    """This test must be the last one, because it ends the cluster."""
    job = dev.start("stop", 1)
    dev.expect(r"\(Pdb\) ")

    os.write(dev.fd, b"\x03")

    dev.expect(f"stop was stopped .*{job.id}")
    assert dev.process.wait(WAIT_S) == 0
