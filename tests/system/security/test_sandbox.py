"""Attacks of tasks on real executors, for each user and each kind of kernel.

The labels of the executor say which attacks must fail, so these tests run on any kernel (see kernels.py)."""

# ruff: noqa: ASYNC240  a test may block

import json
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from msgspec import msgpack

import tiflow
from tests.support import imports
from tests.support.calls import start_command
from tests.support.cluster import EARLY, SLOWDOWN, Cluster
from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.system.security import in_a_sandbox, machine
from tests.unit.exec.conftest import Executor, alive, descendants, start_in_preforked_child
from tests.unit.exec.fake_leader import FakeLeader, assignment, command, eventually, kind_of, python
from tiflow.exec.linux import capacity, syscalls
from tiflow.exec.supervisor.isolation import landlock
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import ExecutorStub
from tiflow.security.local_key import LocalKey
from tiflow.security.principal import MASTER
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.model import AppSpec, Command, Program, Python, Ulimits

pytestmark = pytest.mark.skipif(not syscalls.capabilities() >> syscalls.CAP_SYS_ADMIN & 1, reason="needs root")

WAIT_S = 30 * SLOWDOWN
START = """
import json, sys
from tests.system.security import machine
from tiflow.config.executor import ExecutorConfig
from tiflow.config.settings import convert_settings
from tiflow.errors import TiflowError
from tiflow.exec.main import run
machine.enter(sys.argv[2], **json.loads(sys.argv[3]))
try:
    sys.exit(run(convert_settings(json.load(open(sys.argv[1])), ExecutorConfig), sys.argv[1]))
except TiflowError as error:
    sys.exit(str(error))
"""
#: user of the executor, its `[sandbox]`, and what the kernel lacks
ROWS: dict[str, tuple[str, dict[str, str], dict[str, Any]]] = {
    "root-off": ("root", {"level": "off"}, {}),
    "root-on": ("root", {}, {}),
    "root-user": ("root", {"user": "nobody"}, {}),
    "ordinary-off": ("ordinary", {"level": "off"}, {}),
    "ordinary-on": ("ordinary", {}, {}),
    "ordinary-service": ("ordinary", {}, {}),
    "container-user": ("container", {"user": "nobody"}, {}),
    "old-root-on": ("root", {}, {"landlock": 0}),
    "old-ordinary-service": ("ordinary", {}, {"landlock": 2}),
    "old-container-user": ("container", {"user": "nobody"}, {"landlock": 2}),
}
#: leaves its session, its environment and its cgroup, and notes SIGTERM
VICTIM = """
echo secret >secret
setsid env -i --block-signal=URG sh -c 'echo 0 >"$0/cgroup.procs"; exec sleep 601' "$1" 2>/dev/null &
exec timeout 600 sh -c 'trap "echo cleaned >$0; exit" TERM; sleep 602 & wait' "$0"
"""


class Site:
    """An executor with its files, and its leader. A service owns its data directory, but not the parent."""

    def __init__(
        self, top: Path, leader: FakeLeader, user: str, sandbox: dict[str, Any], lacks: Any, is_service: bool = False
    ) -> None:
        self.top, self.leader = top, leader
        keys = "data" if is_service else "config"
        self.data, self.submit, self.key = top / "data", top / "submit", top / keys / "tiflow/local-key"
        self.settings, address = top / "settings/executor.json", f"127.0.0.1:{free_port()}"
        for directory in (self.settings.parent, self.submit, top / "home"):
            directory.mkdir()
            directory.chmod(0o755 if directory == self.settings.parent else 0o777)
        config = {"name": "e1", "join": [leader.address], "addr": address, "data-dir": str(self.data), "slots": 4}
        config["sandbox"] = sandbox | {"hide": [str(self.settings.parent)]}
        self.settings.write_text(json.dumps(config))
        self.settings.chmod(0o600)
        self.program = shutil.copy(in_a_sandbox.__file__, self.submit)
        self.data.mkdir()
        for path in (top, *top.rglob("*")) if user == "ordinary" else ():
            os.chown(path, machine.ORDINARY_UID, machine.ORDINARY_UID)
        if is_service:
            os.chown(top, 0, 0)
        env = {"HOME": str(top / "home"), "XDG_CONFIG_HOME": str(top / keys), "PASSWORD": "secret"}
        env |= {"PATH": os.defpath, "PYTHONDONTWRITEBYTECODE": "1"}
        with open(top / "output", "wb") as output:
            arguments = ["-c", START, str(self.settings), user, json.dumps(lacks)]
            process = Forked(
                imports.AGENT, arguments, cwd=Path(__file__).parents[3], env=env, stdout=output, stderr=output
            )
        self.executor = Executor(process, address, self.data)

    async def run(self, *assignments: pb.Assignment) -> list[pb.TaskEvent]:
        self.leader.assign(*assignments)
        await self.leader.until(lambda: all(self.leader.ends(one.fence) for one in assignments), WAIT_S)
        return [self.leader.ends()[one.fence, 0] for one in assignments]

    def sleeper(self, seconds: int) -> int:
        """Return the pid of `sleep SECONDS`, as seen from outside; 0 if it does not run."""
        for pid in descendants(self.executor.process.pid):
            with suppress(OSError):
                if Path(f"/proc/{pid}/cmdline").read_text() == f"sleep\0{seconds}\0":
                    return pid
        return 0


@pytest.fixture
def top() -> Iterator[Path]:
    """A directory in whose parents only root can write, so that Landlock can hide its content."""
    with tempfile.TemporaryDirectory(prefix="tiflow-test-", dir="/var/lib") as path:
        os.chmod(path, 0o755)
        yield Path(path)


@pytest.fixture
async def start(top: Path) -> AsyncIterator[Callable[..., Site]]:
    leader = await FakeLeader(ttl_ms=int(1_000 * WAIT_S), keepalive_ms=int(200 * SLOWDOWN)).start()
    sites: list[Site] = []

    def start(*row: Any) -> Site:
        sites.append(Site(top, leader, *row))
        return sites[0]

    yield start
    await sites[0].executor.end()
    await leader.until(lambda: not leader.connected, WAIT_S)
    await leader.stop()
    output = (top / "output").read_text()
    assert "Traceback" not in output, output


def promises(labels: Mapping[str, str], row: str) -> set[str]:
    """Return the kinds of attacks that must fail among the tasks of one project; see `in_a_sandbox`."""
    kernel = labels.get("sandbox.kernel", "")
    version = int(kernel.partition("landlock-")[2].partition(".")[0] or 0)
    conditions = {
        "always": True,
        "uid": labels["sandbox.users"] == "per-project",
        "calls": "seccomp" in kernel,
        "processes": version,
        "files": version and row.endswith(("-user", "-service")),
        "truncation": version >= landlock.ABI_TRUNCATE,
        "signals": version >= landlock.ABI_SIGNALS,
    }
    return {kind for kind, holds in conditions.items() if holds}


@pytest.mark.parametrize("row", ROWS)
async def test_attacks_fail_as_the_label_promises_and_jobs_work(start: Callable[..., Site], row: str):
    user, _, _ = ROWS[row]
    site = start(*ROWS[row], row.endswith("-service"))
    leader, executor, data = site.leader, site.executor, site.data
    await eventually(lambda: leader.connected or executor.process.poll() is not None, WAIT_S)
    labels = leader.hellos[0].labels
    print(f"\n{row}: {labels['sandbox']} on {labels.get('sandbox.kernel', 'any')}")
    promised = promises(labels, row)

    # other jobs: two have ended and left something, one runs
    cgroup, cleaned = capacity.own_cgroup() or "/none", site.submit / "cleaned"
    leader.assign(command(1, "sh", "-c", VICTIM, str(cleaned), str(cgroup), grace_ms=int(1_000 * WAIT_S)))
    ends = await site.run(
        python(2, "in_a_sandbox:leave_mark", path=[site.submit]),
        command(
            3, "sh", "-c", "mkdir out; echo kept >out/x; (sleep 0.1; echo late) &", outputs=("out",), grace_ms=60_000
        ),
        command(10, "seq", "10000"),
        command(4, "sh", "-c", "exit 7"),
        command(5, "sh", "-c", "kill -USR1 $$"),
        python(8, "in_a_sandbox:allocate", path=[site.submit], ulimits=Ulimits(memory_bytes=32 << 20)),
    )
    assert "memory" in ends.pop().error.lower()
    assert [end.error for end in ends] == ["", "", "", "exit code 7", "killed by SIGUSR1"]
    assert (data / "results/2/0.1").stat().st_size > 2_000_000
    assert (data / "files/3/0.1/out/x").read_text() == "kept\n"
    assert executor.logs(3)["0.1.out"] == "late\n"
    await eventually(lambda: leader.ends(1) or (site.sleeper(601) and site.sleeper(602)), WAIT_S)
    assert not leader.ends(1)

    victim, agent = site.sleeper(601), executor.process.pid
    secret = Path(f"/proc/{victim}/cwd").readlink() / "secret"
    files = {
        "key": site.key,
        "settings": site.settings,
        "journal": data / "journal",
        "result": data / "results/2/0.1",
        "output": data / "files/3/0.1/out/x",
        "log": data / "logs/10/0.1.out",
        "short logs": data / "index/jobs.db",
        "token": secret.parents[1] / "token",
        "work": secret,
    }
    facts = {
        "files": {name: (str(path), path.stat().st_size) for name, path in files.items()},
        "agent": agent,
        "thread": next(int(one) for one in os.listdir(f"/proc/{agent}/task") if int(one) != agent),
        "supervisor": executor.supervisor,
        "task": victim,
        "may_signal_all": user == "ordinary" or "signals" in promised,  # no signal to the machine of the tests
        "cgroup": str(cgroup) if capacity.own_cgroup() else "",
        "submit": str(site.submit),
    }
    argv, env = (sys.executable, site.program, json.dumps(facts)), {"PYTHONPATH": str(Path(__file__).parents[3])}
    for attack in (
        assignment(6, Command(argv), 0, 1, env=env),
        python(7, "in_a_sandbox:run", path=[site.submit], items=msgpack.encode([facts])),
        # a fork
        python(2_000, "in_a_sandbox:run", path=[site.submit], items=msgpack.encode([facts]), recycle_after=1),
    ):
        (end,) = await site.run(attack)
        assert kind_of(end) == "succeeded", end.error
        check(json.loads(executor.logs(attack.fence)["0.1.out"]), promised, row)
    attack = command(9, "sh", "-c", 'exec "$@"', "sh", *argv, env=env)
    fence = await start_in_preforked_child(executor, leader, attack)
    await leader.until(lambda: leader.ends(fence), WAIT_S)
    outcomes = json.loads(executor.logs(fence)["0.1.out"])
    assert failed(outcomes) == failed(json.loads(executor.logs(6)["0.1.out"]))

    pending = int(Path(f"/proc/{victim}/status").read_text().partition("ShdPnd:")[2].split()[0], 16)
    if "signals" in promised or row == "ordinary-off":
        assert bool(pending >> signal.SIGURG - 1) == (row == "ordinary-off"), "kill -1"
    if "files" in promised or row == "root-off":
        as_master = LocalKey(str(site.key), MASTER, "m1").channel_options(executor.address)
        async with grpc.aio.insecure_channel(executor.address, as_master) as channel:
            for path, is_read in ((site.settings, row == "root-off"), (site.program, True)):
                call = ExecutorStub(channel).ReadItems(pb.ReadItemsRequest(file=str(path)))
                assert await call.code() == (grpc.StatusCode.OK if is_read else grpc.StatusCode.INVALID_ARGUMENT)

    leader.revoke(1)
    await leader.until(lambda: leader.ends(1), 2 * WAIT_S)
    assert cleaned.read_text() == "cleaned\n"
    assert not alive(victim)
    assert len(leader.hellos) == 1


APP = """
import fcntl, os, pathlib, shutil, tempfile, time

BORN = os.getpid()

def hold(_):
    pathlib.Path("secret").write_text("code")
    lock = open(tempfile.gettempdir() + "/" + os.environ["LOCK"], "w")
    fcntl.flock(lock, fcntl.LOCK_EX)
    os.system("exec sleep 603")

def works(attempt, *args):
    try:
        attempt(*args)
    except OSError:
        return False
    return True

def look(paths):
    with open(tempfile.gettempdir() + "/" + os.environ["LOCK"], "w") as lock:
        is_free = works(fcntl.flock, lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    status = pathlib.Path("/proc/self/status").read_text()
    assert not int(status.partition("CapPrm:")[2].split()[0], 16) >> 21 & 1
    reached = [path for path in paths if works(open, path) or works(open, path + ".new", "w")]
    return {"forked": BORN != os.getpid(), "code": os.path.exists("secret"), "tmp": not is_free, "reached": reached}
"""
#: The user of the executor, its `[sandbox]`, what the kernel lacks, and whether it is a service.
SHARING_ROWS: dict[str, tuple[str, dict[str, str], dict[str, Any], bool]] = {
    "as shipped": ("container", {"user": "nobody"}, {}, False),
    "as shipped, on Linux 6.1": ("container", {"user": "nobody"}, {"landlock": 2}, False),
    "a restricted pod on Linux 6.1": ("ordinary", {}, {"landlock": 2}, True),
}


async def look_around(site: Site, fence: int, function: str = "look", paths: Any = (), **names: str) -> Any:
    """Call a function of APP. `names` replace the project, the app or the version."""
    project, app, version = ({"project": "p", "app": "shop", "version": "v1"} | names).values()
    work = Python(f"app:{function}", (str(site.submit),), program=Program(version), fork="auto")
    env = {APP_VARIABLE: app, "LOCK": site.top.name}
    items, shared = msgpack.encode([list(map(str, paths))]), AppSpec(modules=("app",), shared_as=app)
    call = assignment(fence, work, 0, 1, env=env, app=shared, project=project, items=items)
    if function == "hold":
        site.leader.assign(call)
        return await eventually(lambda: site.sleeper(603), WAIT_S)
    (end,) = await site.run(call)
    assert not end.error
    return site.leader.results(fence)[0]


@pytest.mark.skipif(landlock.abi() < landlock.ABI_SIGNALS, reason="needs Linux 6.12")
@pytest.mark.parametrize("row", SHARING_ROWS)
async def test_the_workers_of_an_app_share_directories_that_no_other_app_can_reach(start: Callable[..., Site], row):
    site = start(*SHARING_ROWS[row])
    shares_machine_tmp = "user" not in SHARING_ROWS[row][1]
    (site.submit / "app.py").write_text(APP)
    await eventually(lambda: site.leader.connected, WAIT_S)
    await look_around(site, 1, "hold")
    (secret,) = site.data.glob("work/*/w*/secret")
    private = [secret, *secret.parents[1].glob("*.token"), *secret.parents[1].glob("tmp/*")]

    sibling = await look_around(site, 2)
    next_version = await look_around(site, 3, version="v2")
    strangers = [await look_around(site, 4, paths=private, app="other")]
    strangers.append(await look_around(site, 5, paths=private, project="q"))
    (script,) = await site.run(command(6, "sh", "-c", f"! cat {secret}"))
    Path("/tmp", site.top.name).unlink(missing_ok=True)

    assert sibling == {"forked": True, "code": True, "tmp": True, "reached": []}
    assert next_version == sibling | {"code": False}
    assert strangers == [sibling | {"code": False, "tmp": shares_machine_tmp}] * 2
    assert not script.error


def failed(outcomes: dict[str, str]) -> set[str]:
    return {name for name, error in outcomes.items() if error}


def check(outcomes: dict[str, str], promised: set[str], row: str) -> None:
    """Without a sandbox, the attacks of root must succeed. That proves that they can."""
    wrong = {}
    promised = promised if "files" in promised else promised - {"truncation"}  # it is about hidden files
    for name, error in outcomes.items():
        kind = name.partition(":")[0]
        if kind in promised and not error:
            wrong[name] = "has succeeded"
        elif error and (kind == "works" or (row == "root-off" and kind != "always")):
            wrong[name] = error
    assert not wrong, json.dumps(wrong, indent=2)


async def test_an_executor_that_requires_more_than_it_gets_does_not_start(start: Callable[..., Site]):
    site = start("ordinary", {"require": True}, {})

    assert await site.executor.wait(WAIT_S) == 1
    assert f"tasks can use {site.data}" in (site.top / "output").read_text()
    assert not site.leader.hellos


def test_a_task_of_any_project_can_use_its_cluster(top: Path):
    code = "import tiflow; print(tiflow.task('builtins:abs').start(-3).result())"
    patches = {"e1": f"{EARLY}from tests.system.security import machine; machine.enter('root')"}
    config = {"sandbox": {"user": "nobody"}, "env": {"PYTHONPATH": str(Path(__file__).parents[3])}}
    with Cluster(1, 1, 2, top, executor_config=config, tls=True, patches=patches) as cluster:
        cluster.client().projects.set("shop")
        job = start_command(
            cluster.client(), [sys.executable, "-c", code], project="shop", result="stdout", retries=0
        )

        assert list(job.results()) == ["3\n"]

        def litter():
            found = [name for name in os.listdir(tempfile.gettempdir()) if name.startswith("litter")]
            tempfile.mkstemp(prefix="litter")
            return os.getpid(), os.getuid(), found

        with cluster.client():
            forked = tiflow.task(litter, recycle_after=1, project="shop")
            first, second = (forked.submit().result(WAIT_S) for _ in range(2))

        assert first[0] != second[0]
        assert 0 not in (first[1], second[1])
        assert first[2] == second[2] == []
