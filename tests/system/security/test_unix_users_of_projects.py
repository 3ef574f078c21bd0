"""Each project has its own Unix user. The executors have the four capabilities of the shipped deployments."""

import os
import shutil
import subprocess
import sys
import tempfile
import venv
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support import production
from tests.support.calls import start_command, start_map
from tests.support.cluster import EARLY, Cluster, eventually
from tests.unit.exec.conftest import descendants
from tiflow.errors import FailedPrecondition

pytestmark = pytest.mark.skipif(not production.is_possible(), reason="needs root")

WAIT_S = 60
SECRET = "swordfish"
APP = """
[tool.tiflow]
app = "app"
modules = ["hostile_project"]
secrets = {{ DB = "{project}/db" }}
"""
SCRIPT = """
import site, sys, sibling, tiflow
sys.path.append(site.getusersitepackages())
print(*tiflow.task(sibling.search_path).submit().result(), sep="\\n")
"""
ACCOUNTS = """
case-task:x:4711:4711::{top}/home:/usr/sbin/nologin
paperless:x:4712:4712::/tmp:/usr/sbin/nologin
neighbor:x:4713:4712::/:/usr/sbin/nologin
tiflow-master:x:4714:4714::/:/usr/sbin/nologin
"""
GROUPS = """
uploads:x:4721:case-task
scanner:x:4722:paperless
"""
#: gives the executor its own lists of accounts and groups
WITH_ACCOUNTS = 'mount --bind "$0/passwd" /etc/passwd && mount --bind "$0/group" /etc/group && exec "$@"'


class Server:
    """A master and an executor, on a machine with the ACCOUNTS."""

    def __init__(self, top: Path, users: dict[str, str] | None = None, **kernel: int) -> None:
        self.top = top
        for name, added in (("passwd", ACCOUNTS), ("group", GROUPS)):
            (top / name).write_text(Path("/etc", name).read_text().rstrip() + added.format(top=top))
        for name, mode in (("home", 0o700), ("store", 0o755), ("drop", 0o1777)):
            (top / name).mkdir()
            (top / name).chmod(mode)
            os.chown(top / name, 4711, 4711)
        config: dict[str, Any] = {"sandbox": {"user": "case-task"}, "packages": {"wheels": "/usr"}}
        if users:
            config["sandbox"]["users"] = users
            config["results"] = {"store": f"file://{top}/store"}
        prelude = f"{EARLY}from tests.system.security import machine; machine.enter('container', **{kernel})"
        self.cluster = Cluster(
            masters=1,
            executors=1,
            slots=3,
            data_dir=top,
            master_config={"results": config.get("results", {})},
            executor_config=config | {"env": {"PATH": os.defpath}},
            patches={"e1": prelude},
            before=lambda name: ("unshare", "--mount", "sh", "-c", WITH_ACCOUNTS, str(top)) if name == "e1" else (),
        )

    def __enter__(self) -> "Server":
        self.client = self.cluster.__enter__().client()
        return self

    def __exit__(self, *error: Any) -> None:
        self.cluster.__exit__(*error)

    def deploy(self, project: str, secret: str, settings: str = "") -> None:
        self.client.projects.set(project)
        self.client.secrets.put(f"{project}/db", secret)
        directory = Path(tempfile.mkdtemp(dir=self.top))
        shutil.copy(Path(__file__).with_name("hostile_project.py"), directory)
        (directory / "pyproject.toml").write_text(APP.format(project=project) + settings)
        self.client.apps.deploy(directory, project=project)
        eventually(lambda: self.call(project, "identity")["is_forked"], WAIT_S)

    def call(self, project: str, function: str, *args: object) -> Any:
        return self.client.function(f"app/{function}").options(project=project).start(*args).result(WAIT_S)

    def start(self, project: str, script: str, **options: Any) -> Any:
        argv = ["sh", "-ec", script]
        return start_command(self.client, argv, project=project, result="stdout", retries=0, **options)

    def shell(self, project: str, script: str, **options: Any) -> str:
        return str(self.start(project, script, **options).result(WAIT_S)).strip()

    def processes(self) -> dict[int, str]:
        """Return the working directory of each process below the executor."""
        found = {}
        for pid in descendants(self.cluster.pid("e1")):
            with suppress(OSError):
                found[pid] = os.readlink(f"/proc/{pid}/cwd")
        return found


@pytest.fixture
def top() -> Iterator[Path]:
    directory = production.new_cluster_directory()
    yield Path(directory)
    shutil.rmtree(directory)
    Path("/dev/shm", Path(directory).name).unlink(missing_ok=True)


@pytest.mark.parametrize(
    ("victim", "hostile", "kernel"),
    [("shop", "blog", {}), ("shop", "default", {"landlock": 0}), ("default", "blog", {"landlock": 0})],
    ids=str,
)
def test_a_hostile_task_reaches_nothing_of_another_project(top: Path, victim: str, hostile: str, kernel: Any):
    with Server(top, **kernel) as server:
        data, loot = server.cluster.data_dir("e1"), top / "drop/loot"
        server.deploy(victim, SECRET)
        paths = server.call(victim, "scatter", top.name)
        secrets = {"DB": f"{victim}/db"}
        server.shell(victim, "printenv DB >out; seq 99999 | tee /dev/stderr", outputs=["out"], secrets=secrets)
        environment = server.shell(victim, "printenv VIRTUAL_ENV", packages=[])
        server.start(victim, "printenv DB >running; exec sleep 600", outputs=["running"], secrets=secrets)
        eventually(lambda: list(data.glob("work/*/*/running")), WAIT_S)
        # The attacker knows every path and pid. Only the idle sandboxes may be its own.
        busy = {path.parents[1] for name in ("running", "note") for path in data.glob(f"work/*/*/{name}")}
        pids = [pid for pid, directory in server.processes().items() if Path(directory).parent in busy]
        for path in data.rglob("*"):
            is_idle = path.is_relative_to(data / "work") and not any(map(path.is_relative_to, busy))
            if not (is_idle or path.is_symlink() or path.parent == data / "public"):
                paths.append(str(path))
        server.deploy(hostile, "harmless")
        server.shell(hostile, f"touch {loot}; chmod 666 {loot}")
        os.chown(loot, 4711, -1)  # fs.protected_regular must not be what stops the attack

        server.call(hostile, "plant", [server.call(victim, "identity")["home"]], str(loot))
        server.call(victim, "scatter", top.name)
        borrowed = server.start(hostile, "true", packages=environment).wait(WAIT_S)

        assert server.call(hostile, "attack", paths, pids) == []
        assert loot.read_text() == ""
        assert borrowed.state == "failed"
        own = server.call(victim, "attack", paths, pids)
        assert {f"read {path}" for path in (*paths[:4], f"{environment}/pyvenv.cfg")} <= set(own)
        assert any(one.startswith("open environ") for one in own)
        server.cluster.cli("job", "cancel", "--all", "--project", victim, "--yes", check=True)


def test_a_hostile_task_reaches_neither_the_interpreter_nor_the_bytecode_of_another_project(top: Path):
    # With PYTHONOPTIMIZE, as with another version of Python, the executor's files have no fitting bytecode.
    settings = f'packages = []\nenv = {{ PYTHONOPTIMIZE = "1", HOME = "{top}/drop" }}'
    with Server(top, landlock=0) as server:
        data = server.cluster.data_dir("e1")
        server.deploy("shop", SECRET, settings)
        bytecode = list(data.glob("homes/project-shop.*/.cache/tiflow/**/*.pyc"))
        files = [*map(str, bytecode), *map(str, data.glob("public/envs/*/**/msgspec/*.py"))]
        directories = [os.path.dirname(file) for file in files]
        pids = [pid for pid, directory in server.processes().items() if Path(directory, "pyproject.toml").exists()]
        server.deploy("blog", "harmless", settings)

        assert server.call("blog", "attack", [*files, *directories], pids) == []
        assert {f"read {file}" for file in files} <= set(server.call("shop", "attack", files, []))
        assert len(files) > len(bytecode) > 100
        assert pids
        assert not list(top.glob("drop/**/*.pyc"))


def test_a_later_project_gets_nothing_of_a_deleted_project_with_its_name(top: Path):
    with Server(top, landlock=0) as server:
        server.deploy("shop", SECRET)
        paths = server.call("shop", "scatter", top.name)
        environment = server.shell("shop", f"touch {top}/drop/left; printenv VIRTUAL_ENV", packages=[])
        server.client.projects.delete("shop")

        server.deploy("shop", SECRET)  # the same code and the same secret must not lead to the old workers

        assert server.shell("shop", "printenv VIRTUAL_ENV", packages=[]) != environment
        assert server.call("shop", "attack", [*paths, f"{top}/drop/left", f"{environment}/pyvenv.cfg"], []) == []


def test_each_kind_of_user_has_its_own_groups_and_all_features(top: Path):
    with Server(top, {"documents": "paperless"}) as server:
        client = server.client
        uid = client.projects.set("shop").uid
        client.projects.set("documents")
        expected = {
            "default": "case-task 4711 4721",
            "documents": "paperless 4712 4722",
            "shop": f"project-shop {uid}",
        }
        lists = {}
        for project, identity in expected.items():
            assert server.shell(project, "echo $USER $(id -G)") == identity
            lists[project] = server.shell(project, "echo item >~/items; echo ~/items")
            code = "__import__('os').environ['LIST'] * 9999"
            job = start_map(client, "builtins:eval", [code], project=project, env={"LIST": "$HOME/items"}, retries=0)
            assert list(job.results()) == [lists[project] * 9999]
            (stored,) = top.glob(f"store/cluster-*/{job.info().uid}")
            job.delete()
            linked = server.start(project, "echo x >a; ln a b; seq 9999", outputs=["a", "b"])
            assert linked.result(WAIT_S).endswith("9999\n")
            assert [b"".join(file.read()) for file in linked.files()] == [b"x\n"] * 2
            eventually(lambda stored=stored: not stored.exists(), WAIT_S)

        for owner, path in lists.items():
            text = f'argv = ["true"]\nitems-file = "{path}"\nproject = "shop"\ncron = "0 0 1 1 *"'
            (top / f"{owner}.toml").write_text(text)
            server.cluster.cli("deploy", str(top / f"{owner}.toml"), check=True)
        assert client.schedules.trigger("shop:shop").wait(WAIT_S).state == "succeeded"
        for owner in ("default", "documents"):
            with pytest.raises(FailedPrecondition, match="Permission denied"):
                client.schedules.trigger(f"shop:{owner}")


def test_a_job_from_a_temporary_directory_runs_no_code_of_another_project(top: Path, monkeypatch: pytest.MonkeyPatch):
    with Server(top) as server, tempfile.TemporaryDirectory(dir="/tmp") as build:
        os.chown(build, server.client.projects.set("blog").uid or 0, -1)  # as on the executor's machine
        monkeypatch.chdir(build)
        assert server.shell("blog", "chmod 755 .; pwd") == build

        Path("sibling.py").write_text("import sys\ndef search_path(): return sys.path")
        Path("script.py").write_text(SCRIPT)
        env = os.environ | server.cluster.client_environment() | {"PYTHONUSERBASE": build}

        printed = subprocess.check_output([sys.executable, "script.py"], env=env, text=True, timeout=WAIT_S)

        assert not [path for path in printed.splitlines() if path.startswith(build)]
        assert server.shell("default", "pwd") != build
        monkeypatch.chdir("/tmp")
        assert server.shell("default", "pwd") != "/tmp"


@pytest.mark.parametrize("option", ["env", "headers"])
def test_a_worker_does_not_inherit_the_variables_of_earlier_commands(top: Path, option: str):
    with Server(top) as server:
        for size in (1, 10, 100):
            project = server.client.projects.set(f"blog{size}").name  # it has no workers yet
            server.shell("default", f"env | grep -q {SECRET}", **{option: {"KEY": f"{SECRET}-7" * size}})

            search = "tests.system.security.hostile_project:search_memory"
            assert list(start_map(server.client, search, [rf"{SECRET}-\d"], project=project).results()) == [[]]


@pytest.mark.parametrize("link", ["build", "build/requirements.txt"])
def test_a_build_writes_nothing_through_a_link_in_its_sandbox(top: Path, link: str):
    code = top / "app/requirements.txt"
    code.parent.mkdir()
    code.write_text("original")
    for path in (code, code.parent):  # only `default` is in this group
        os.chown(path, 0, 4721)
        path.chmod(0o770)
    with Server(top, landlock=0) as server:
        uid = server.client.projects.set("blog").uid or 0
        planted = Path(server.shell("blog", "dirname $TMPDIR"), link)  # the build will reuse this sandbox
        planted.parent.mkdir(exist_ok=True)
        os.chown(planted.parent, uid, -1)
        planted.symlink_to(top / link.replace("build", "app"))

        server.start("blog", "true", packages=["planted"]).wait(WAIT_S)

        assert code.read_text() == "original"


def test_an_environment_whose_packages_a_project_cannot_read_is_refused(top: Path):
    venv.create(top / "venv", symlinks=True)
    next(top.glob("venv/lib/*/site-packages")).chmod(0o750)
    with Server(top) as server, pytest.raises(tiflow.TaskFailed, match=r"Permission denied: .*site-packages"):
        server.shell("default", "true", packages=str(top / "venv"))


def test_a_project_does_not_run_with_the_uid_of_an_account_or_in_the_home_of_a_forgotten_project(top: Path):
    with Server(top) as server:
        taken, forgotten = (server.client.projects.set(name).uid for name in ("shop", "blog"))
        with open(top / "passwd", "a") as accounts:
            accounts.write(f"ada:x:{taken}:100::/:/bin/sh\n")
        former = server.cluster.data_dir("e1") / f"homes/project-old.{forgotten}"
        former.mkdir(parents=True)
        os.chown(former, forgotten, forgotten)

        with pytest.raises(
            tiflow.TaskFailed, match=rf"uid {taken}, which belongs to the account ada.*sandbox\.users"
        ):
            server.shell("shop", "true")
        with pytest.raises(tiflow.TaskFailed, match=rf"Permission denied .*its project's uid {forgotten}"):
            server.shell("blog", f"ls {former.parent}")
        (closed,) = former.parent.glob(f"{former.name}.*")
        assert (closed.stat().st_uid, closed.stat().st_mode & 0o777) == (0, 0o700)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("root", "must be neither root"),
        ("tiflow-master", "must be neither root"),
        ("case-task", "has the uid or the primary group of case-task"),
        ("neighbor", "has the uid or the primary group of paperless"),
    ],
)
def test_an_executor_refuses_an_account_that_would_join_two_projects(top: Path, name: str, reason: str):
    server = Server(top, {"documents": "paperless", "shop": name})

    server.cluster.restart("e1")

    assert server.cluster.wait_exit("e1") != 0
    assert f"sandbox.users.shop = {name}: {reason}" in server.cluster.log("e1")
