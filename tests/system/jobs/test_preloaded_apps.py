"""A deployed app is imported before its calls arrive, and its workers share their directories."""

import itertools
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually
from tests.unit.exec.conftest import alive

APP = """
import os, pathlib, tiflow

BORN, HERE = os.getpid(), pathlib.Path(__file__).parent
with open(IMPORTS, "a") as file:
    print(BORN, file=file)

@tiflow.task(keep_warm="0.01s")
def pids():
    return BORN, os.getpid()

@tiflow.task
def append():
    with open("notes.txt", "a") as file:
        file.write("+")
    return (HERE / "notes.txt").read_text(), os.getpid()

@tiflow.task(env={"TIFLOW_APP_SHARING": "other"})
def edit_module():
    (HERE / "main.py").write_text((HERE / "main.py").read_text() + "# edited")
    return str(HERE), os.getpid()

@tiflow.task(outputs=["*.txt"])
def with_outputs():
    return (HERE / "notes.txt").read_text()
"""
#: The executor is short of memory while a file exists.
SHORTAGE = """
import os
from tiflow.exec.linux import capacity
capacity.is_memory_short = lambda: os.path.exists("short")
"""

_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, 1, 2, patches={"e1": SHORTAGE}) as cluster:
        yield cluster


class App:
    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.client = cluster.client()
        self.name = f"app{next(_numbers)}"
        self._root, self.imports_file = directory / "app", directory / "imports"
        self._root.mkdir()
        (self._root / "notes.txt").write_text("sent")

    def deploy(self, code: str = "", settings: str = "") -> tuple[str, ...]:
        (self._root / "main.py").write_text(f"IMPORTS = {str(self.imports_file)!r}{APP}{code}")
        table = f'[tool.tiflow]\napp = "{self.name}"\nmodules = ["main"]\n{settings}'
        (self._root / "pyproject.toml").write_text(table)
        return self.client.apps.deploy(self._root).warnings

    def call(self, function: str):
        return self.client.function(f"{self.name}/{function}").start().result(timeout=60)

    def imports(self) -> list[int]:
        return list(map(int, self.imports_file.read_text().split()))

    def wait_for_server(self, imports: int) -> int:
        """Wait until there have been this many imports, and only the process of the last one is left."""
        eventually(lambda: list(map(alive, self.imports())) == [False] * (imports - 1) + [True], within_s=60)
        return self.imports()[-1]


@pytest.fixture
def app(cluster: Cluster, tmp_path: Path) -> App:
    return App(cluster, tmp_path)


def test_no_call_waits_for_the_import_of_an_app(cluster: Cluster, app: App):
    def check_ready(imports: int) -> None:
        server = app.wait_for_server(imports)
        for _ in range(2):
            born, worker = app.call("pids")
            assert born == server != worker
            eventually(lambda: not alive(worker))  # noqa: B023  a quiet period

    app.deploy()
    check_ready(2)  # the first import was the check of the deploy

    cluster.restart("m1")
    app.deploy("# the next version")
    check_ready(4)

    app.client.admin.drain("e1")
    cluster.kill("e1", signal.SIGTERM)
    sessions = cluster.log("e1").count("session_opened")
    cluster.restart("e1")
    eventually(lambda: cluster.log("e1").count("session_opened") > sessions)
    app.client.admin.undrain("e1")
    check_ready(5)

    os.kill(app.imports()[-1], signal.SIGKILL)
    check_ready(6)

    (cluster.directory / "short").touch()
    eventually(lambda: not any(map(alive, app.imports())))
    (cluster.directory / "short").unlink()
    app.call("pids")
    check_ready(7)
    assert len(list(cluster.data_dir("e1").glob("work/*/w*/main.py"))) == 1


UNFORKABLE = "import select\nEVENTS = select.epoll()\n"
SLOW_SERVER = """
import time
from celery import Celery
app = Celery("shop")
while open(IMPORTS).read().count("\\n") > 1 and not os.path.exists(IMPORTS + ".go"):
    time.sleep(0.01)
"""


def test_the_first_call_after_a_deploy_waits_for_a_fork(app: App):
    app.deploy(SLOW_SERVER, 'celery = "main:app"')

    job = app.client.function(f"{app.name}/pids").start()
    eventually(lambda: not alive(app.imports()[0]))
    Path(f"{app.imports_file}.go").touch()

    born, worker = job.result(timeout=60)
    assert app.imports()[1:] == [born] != [worker]


def test_the_process_that_has_checked_a_deploy_takes_calls_if_the_app_cannot_be_forked(app: App):
    app.deploy(SLOW_SERVER + UNFORKABLE, 'celery = "main:app"')

    _, worker = app.call("append")

    assert worker == app.imports()[0]
    Path(f"{app.imports_file}.go").touch()


def test_the_process_that_has_checked_a_deploy_does_not_receive_worker_ready(app: App):
    receiver = "from celery import signals\nsignals.worker_ready.connect(lambda **_: None, weak=False)"
    app.deploy(SLOW_SERVER + UNFORKABLE + receiver, 'celery = "main:app"')

    eventually(lambda: not alive(app.imports()[0]))  # although the fork server is still importing

    Path(f"{app.imports_file}.go").touch()


def test_only_the_first_deploy_that_shares_directories_says_so(app: App):
    assert not app.deploy(settings="fork = false")
    assert [app.call("append")[0] for _ in range(2)] == ["sent+", "sent+"]

    (warning,) = app.deploy()
    assert "Two calls that write the same file name now collide" in warning
    assert [app.call("append")[0] for _ in range(2)] == ["sent+", "sent++"]
    assert app.call("with_outputs") == "sent"

    assert not app.deploy("# the next version")
    assert app.call("append")[0] == "sent+"


DEATHS = """
import time

@tiflow.task
def crash():
    os._exit(1)

@tiflow.task(timeout="0.1s", grace="0.1s")
def hang():
    while True:
        try:
            time.sleep(60)
        except BaseException:
            pass
"""


@pytest.mark.parametrize("function", ["crash", "hang"])
def test_the_shared_directory_outlasts_a_worker_that_dies_in_a_call(app: App, function: str):
    app.deploy(DEATHS)
    app.wait_for_server(2)
    app.call("append")

    with pytest.raises(tiflow.TaskFailed):
        app.call(function)

    assert app.call("append")[0] == "sent++"


def test_no_process_is_replaced_for_changing_a_shared_file(app: App):
    app.deploy()
    app.wait_for_server(2)
    _, worker = app.call("append")

    directory, _ = app.call("edit_module")

    assert app.call("append") == ("sent++", worker)
    # no variable leads into the directories of another app
    assert Path(directory, "notes.txt").read_text() == "sent++"
    forged = app.client.function(f"{app.name}/append").options(env={"TIFLOW_APP_SHARING": "other"})
    assert forged.start().result(timeout=60)[0] == "sent+++"


COUPONS = """
import random
rng = random.Random()

@tiflow.task(recycle_after=1)
def coupon():
    return rng.random(), BORN != os.getpid()
"""


def test_workers_do_not_silently_draw_the_same_numbers(app: App):
    (warning,) = app.deploy(COUPONS)
    assert "cannot be forked" in warning
    assert "the random generator in main.rng" in warning
    numbers, are_forked = zip(*(app.call("coupon") for _ in range(3)), strict=True)
    assert (len(set(numbers)), any(are_forked)) == (3, False)

    (warning,) = app.deploy(COUPONS, 'fork = "always"')
    assert "will draw the same numbers from the random generator in main.rng" in warning
    assert app.call("coupon")[1]

    warnings = app.deploy(f"{COUPONS}\nimport celery\nshop = celery.Celery()", 'celery = "main:shop"')
    assert any("cannot be forked" in warning and "main.rng" in warning for warning in warnings)

    with pytest.raises(tiflow.errors.InvalidArgument, match='must be true, false or "always"'):
        app.deploy(settings='fork = "yes"')
