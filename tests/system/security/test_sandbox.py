"""Attacks of tasks on real executors, for each level, user and kind of kernel.

The label of the executor says which attacks must fail, so these tests run on any kernel (see kernels.py)."""

# ruff: noqa: ASYNC240  a test may block

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from msgspec import msgpack

import tiflow
from tests.support import calls, imports
from tests.support.calls import start_command
from tests.support.cluster import EARLY, SLOWDOWN, Cluster
from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.system.security import in_a_sandbox, machine
from tests.unit.exec.conftest import Executor, alive, descendants, start_in_preforked_child
from tests.unit.exec.fake_leader import FakeLeader, assignment, command, eventually, python
from tiflow.client.connecting.contexts import config_path
from tiflow.exec.linux import capacity, syscalls
from tiflow.exec.supervisor.isolation import landlock, private_paths
from tiflow.exec.supervisor.isolation.policy import PROMISES
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import ExecutorStub
from tiflow.security.local_key import LocalKey
from tiflow.security.principal import MASTER
from tiflow.security.tokens import new_token
from tiflow.spec.deployed.apps import APP_VARIABLE, MODULES_VARIABLE, SHARING_VARIABLE
from tiflow.spec.model import Command, Program, Python, Ulimits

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
NO_NAMESPACES = {"mounts": False, "pids": False, "network": False}
#: user of the executor, its `[sandbox]`, and what the kernel lacks
ROWS: dict[str, tuple[str, dict[str, str], dict[str, Any]]] = {
    "root-off": ("root", {"level": "off"}, {}),
    "root-basic": ("root", {}, {}),
    "root-user": ("root", {"level": "user"}, {}),
    "root-strict": ("root", {"level": "strict", "network": "none"}, {}),
    "root-one_user": ("root", {"user": "nobody"}, {}),
    "ordinary-off": ("ordinary", {"level": "off"}, {}),
    "ordinary-basic": ("ordinary", {}, {}),
    "ordinary-key_at_home": ("ordinary", {}, {}),
    "ordinary-strict": ("ordinary", {"level": "strict", "network": "none"}, {}),
    "container-basic": ("container", {}, {}),
    "container-user": ("container", {"level": "user"}, {}),
    "old-root-basic": ("root", {}, {"landlock": 0}),
    "old-ordinary-basic": ("ordinary", {}, {"landlock": 2}),
    "old-ordinary-no_namespaces": ("ordinary", {}, {"landlock": 2} | NO_NAMESPACES),
    "old-container-strict": ("container", {"level": "strict"}, {"landlock": 0}),
}
#: places of the user's settings. Without namespaces, `files` is promised only if they are in the data directory
KEYS = {"ordinary-key_at_home": "home/.config", "container-basic": "data", "old-ordinary-no_namespaces": "data"}
#: leaves its session, its environment and its cgroup, and notes SIGTERM
VICTIM = """
echo secret >secret
setsid env -i --block-signal=URG sh -c 'echo 0 >"$0/cgroup.procs"; exec sleep 601' "$1" 2>/dev/null &
exec timeout 600 sh -c 'trap "echo cleaned >$0; exit" TERM; sleep 602 & wait' "$0"
"""


class Site:
    """An executor with its files, and its leader."""

    def __init__(
        self, top: Path, leader: FakeLeader, user: str, sandbox: dict[str, Any], lacks: Any, keys: str = "config"
    ) -> None:
        self.top, self.leader = top, leader
        self.data, self.submit, self.key = top / "data", top / "submit", top / keys / "tiflow/local-key"
        self.settings, address = top / "settings/executor.json", f"127.0.0.1:{free_port()}"
        for directory in (self.settings.parent, self.submit, top / "home"):
            directory.mkdir()
            directory.chmod(0o755 if directory == self.settings.parent else 0o777)
        config = {"name": "e1", "join": [leader.address], "addr": address, "data-dir": str(self.data), "slots": 4}
        config["sandbox"] = sandbox | {"hide": [str(self.settings.parent)]}
        config["env"] = {"HOME": str(top / "home")} if "user" in sandbox else {}  # nobody has none
        self.settings.write_text(json.dumps(config))
        self.settings.chmod(0o600)
        self.program = shutil.copy(in_a_sandbox.__file__, self.submit)
        for path in (top, *top.rglob("*")) if user == "ordinary" else ():
            os.chown(path, machine.ORDINARY_UID, machine.ORDINARY_UID)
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
    """A place of its own: not below /tmp, which some levels replace."""
    with tempfile.TemporaryDirectory(prefix="tiflow-test-", dir="/var/tmp") as path:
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


@pytest.fixture
def strangers() -> Iterator[dict[str, str]]:
    with ExitStack() as stack:
        places = {"in_tmp": "/tmp", "in_shm": "/dev/shm"}
        yield {name: stack.enter_context(tempfile.NamedTemporaryFile(dir=one)).name for name, one in places.items()}


def promises(label: str, network: str) -> set[str]:
    level, _, missing = label.partition("-without-")
    levels = list(PROMISES)[: list(PROMISES).index(level) + 1]
    promised = {"always", *(one for name in levels for one in PROMISES[name]), *["network"] * (network == "none")}
    return promised - {*missing.split(".")}


@pytest.mark.parametrize("row", ROWS)
async def test_attacks_fail_as_the_label_promises_and_jobs_work(
    start: Callable[..., Site], strangers: dict[str, str], row: str
):
    user, sandbox, _ = ROWS[row]
    site = start(*ROWS[row], KEYS.get(row, "config"))
    leader, executor, data = site.leader, site.executor, site.data
    await eventually(lambda: leader.connected or executor.process.poll() is not None, WAIT_S)
    labels = leader.hellos[0].labels
    print(f"\n{row}: {labels['sandbox']} on {labels.get('sandbox.kernel', 'any')}")
    promised = promises(labels["sandbox"], sandbox.get("network", "host"))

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
    facts = strangers | {
        "files": {name: (str(path), path.stat().st_size) for name, path in files.items()},
        "agent": agent,
        "thread": next(int(one) for one in os.listdir(f"/proc/{agent}/task") if int(one) != agent),
        "supervisor": executor.supervisor,
        "task": victim,
        "may_signal_all": user == "ordinary" or "signals" in promised,  # no signal to the machine of the tests
        "cgroup": str(cgroup) if capacity.own_cgroup() else "",
        "port": int(leader.address.rpartition(":")[2]),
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
        assert end.kind == "succeeded", end.error
        check(json.loads(executor.logs(attack.fence)["0.1.out"]), promised, row)
    if can_prefork(victim) and "uid" not in promised:  # tasks with their own uids never reuse a sandbox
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
#: The user of the executor, its `[sandbox]`, what the kernel lacks, and whether the workers of an app are forked.
SHARING_ROWS: dict[str, tuple[str, dict[str, str], dict[str, Any], bool]] = {
    "as shipped": ("container", {"user": "nobody"}, {}, True),
    "as shipped, on Linux 6.1": ("container", {"user": "nobody"}, {"landlock": 2}, True),
    "a task user with mounts": ("root", {"user": "nobody"}, {}, True),
    "a laptop": ("ordinary", {}, {}, True),
    "a laptop with Linux 6.1": ("ordinary", {}, {"landlock": 2}, False),
}


async def look_around(site: Site, fence: int, function: str = "look", paths: Any = (), **names: str) -> Any:
    """Call a function of APP. `names` replace the project, the app or the version."""
    project, app, version = ({"project": "p", "app": "shop", "version": "v1"} | names).values()
    work = Python(f"app:{function}", (str(site.submit),), program=Program(version), fork="auto")
    env = {APP_VARIABLE: app, SHARING_VARIABLE: app, MODULES_VARIABLE: "app", "LOCK": site.top.name}
    call = assignment(fence, work, 0, 1, env=env, project=project, items=msgpack.encode([list(map(str, paths))]))
    if function == "hold":
        site.leader.assign(call)
        return await eventually(lambda: site.sleeper(603), WAIT_S)
    (end,) = await site.run(call)
    assert not end.error
    return site.leader.results(fence)[0]


@pytest.mark.skipif(landlock.abi() < landlock.ABI_SIGNALS, reason="needs Linux 6.12")
@pytest.mark.parametrize("row", SHARING_ROWS)
async def test_the_workers_of_an_app_share_directories_that_no_other_app_can_reach(start: Callable[..., Site], row):
    *machine_of_row, is_forked = SHARING_ROWS[row]
    site = start(*machine_of_row)
    shares_machine_tmp = "user" not in machine_of_row[1]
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

    assert sibling == {"forked": is_forked, "code": True, "tmp": True, "reached": []}
    assert next_version == sibling | {"code": False}
    assert strangers == [sibling | {"code": False, "tmp": shares_machine_tmp}] * 2
    assert not script.error


@pytest.mark.parametrize("row", ["root-user", "ordinary-strict"])
async def test_the_settings_that_isolate_tasks_also_isolate_the_workers_of_an_app(start: Callable[..., Site], row):
    site = start(*ROWS[row])
    (site.submit / "app.py").write_text(APP)
    await eventually(lambda: site.leader.connected, WAIT_S)
    await look_around(site, 1, "hold")
    (secret,) = site.data.glob("work/*/w*/secret")

    sibling = await look_around(site, 2, paths=[secret])

    assert sibling == {"forked": False, "code": False, "tmp": False, "reached": []}


def can_prefork(task: int) -> bool:
    """Whether the executor of a task can use preforked children, which cannot create a pid namespace."""
    return os.readlink(f"/proc/{task}/ns/pid") == os.readlink("/proc/self/ns/pid")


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


#: announces the paths in its arguments, as a master does when it starts
ANNOUNCE = """
import sys
from tests.system.security import machine
from tiflow.exec.supervisor.isolation import private_paths
machine.enter(sys.argv[1])
sys.exit(len(private_paths.add(sys.argv[2:])))
"""


@pytest.mark.parametrize("row", ["ordinary-basic", "ordinary-strict", "old-root-basic"])
async def test_a_running_task_loses_the_paths_of_a_later_process(start: Callable[..., Site], row: str):
    site = start(*ROWS[row])
    await eventually(lambda: site.leader.connected, WAIT_S)
    token, go = site.top / "later/admin-token", site.submit / "go"
    token.parent.mkdir()
    token.write_text("secret")
    script = f"cat {token} || exit 1; touch {go}.ready; until test -e {go}; do sleep 0.05; done; ! cat {token}"
    site.leader.assign(command(1, "sh", "-c", script))
    await eventually(lambda: Path(f"{go}.ready").exists() or site.leader.ends(1), WAIT_S)

    await asyncio.to_thread(announce, site, ROWS[row][0], token.parent)
    go.touch()

    await site.leader.until(lambda: site.leader.ends(1), WAIT_S)
    (later,) = await site.run(command(2, "sh", "-c", f"! cat {token}"))
    assert (site.leader.ends()[1, 0].error, later.error) == ("", "")
    assert token.read_text() == "secret"


@pytest.mark.parametrize("row", ["root-basic", "ordinary-basic"])
async def test_a_preforked_child_does_not_see_a_path_that_was_listed_or_replaced_while_no_task_ran(
    start: Callable[..., Site], row: str
):
    site = start(*ROWS[row])
    await eventually(lambda: site.leader.connected, WAIT_S)
    token = site.top / "admin-token"
    token.write_text("secret")
    await site.run(command(1, "sh", "-c", f"test $PPID = 0 || touch {site.submit}/can_prefork"))
    if (site.submit / "can_prefork").exists():
        fence = await start_in_preforked_child(site.executor, site.leader, command(1, "sh", "-c", f"cat {token}"))
        await site.leader.until(lambda: site.leader.ends(fence), WAIT_S)

    await asyncio.to_thread(announce, site, ROWS[row][0], token)
    (listed,) = await site.run(command(2, "sh", "-c", f"! cat {token}"))
    token.unlink()  # this removes its covers
    token.write_text("secret")
    (replaced,) = await site.run(command(3, "sh", "-c", f"! cat {token}"))

    assert (listed.error, replaced.error) == ("", "")


def announce(site: Site, user: str, path: Path) -> None:
    env = os.environ | {"HOME": str(site.top / "home"), "XDG_CONFIG_HOME": str(site.top / "config")}
    argv = [sys.executable, "-c", ANNOUNCE, user, str(path)]
    subprocess.run(argv, cwd=Path(__file__).parents[3], env=env, check=True)


def test_tasks_cannot_read_the_files_of_other_processes_of_their_user(top: Path):
    def readable(paths: list[Path]) -> list[Path]:
        return [
            path for path in paths if not subprocess.run(["cat", path], capture_output=True, check=False).returncode
        ]

    (context_token := top / "ada.token").write_text(new_token())
    (control := top / "control").touch()
    with Cluster(1, 1, 1, top, master_config={"log": {"level": "info"}}, tls=True) as cluster:
        client = cluster.client()
        with client.executor(selectors=["late!=yes"]) as pool:
            pid = pool.submit(os.getpid).result()
            cluster.add_executor("e2", labels={"late": "yes"})
            cluster.wait_executors(2)
            options = "--master-addrs=127.0.0.1:1", f"--token-file={context_token}"
            cluster.cli("config", "set-context", "hidden", *options, check=True)
            names = "m1/admin-token", "m1.toml", "certificates/m1-key.pem", "certificates/e2-key.pem", "e2/lock"
            paths = [*(cluster.directory / name for name in names), context_token, config_path(), control]
            assert readable(paths) == paths

            assert pool.submit(readable, paths).result() == [control]
            assert pool.submit(os.getpid).result() == pid
        assert calls.start(client, readable, paths, selectors=["late=yes"]).result() == [control]
        assert "data_dir_is_temporary" not in cluster.log("m1")
        config_path().unlink()


@pytest.mark.tier(2)
def test_tasks_cannot_read_a_master_with_other_settings_or_the_keys_of_a_rotation(top: Path):
    with Cluster(1, 0, 1, top, tls=True) as cluster:
        for link in Path(private_paths.directory()).iterdir():
            link.unlink()  # as if the master had its own list
        cluster.add_executor("e1")
        shutil.copytree(cluster.certificates, top / "old")
        cluster.cli("cert", "ca", str(top / "spare"), check=True)
        cluster.cli("cert", "rotate", str(top / "new"), "--from", str(top / "old"), "--timeout", "0")
        cluster.cli("cert", "issue", str(top / "new"), "ops", "--role", "admin", check=True)
        keys = [top / "new/ops-key.pem", *(top / name / "ca-key.pem" for name in ("old", "new", "spare"))]
        paths = [str(path) for path in (cluster.data_dir("m1") / "admin-token", *keys, top / "new/ca.pem")]
        assert all(map(os.path.isfile, paths))

        script = 'for path; do if cat "$path" >/dev/null; then echo "$path"; fi; done'
        job = start_command(cluster.client(), ["sh", "-c", script, "sh", *paths], result="stdout")

        assert next(job.results()).split() == paths[-1:]


async def test_an_executor_that_requires_more_than_it_gets_does_not_start(start: Callable[..., Site]):
    site = start("ordinary", {"level": "user", "require": True}, {})

    assert await site.executor.wait(WAIT_S) == 1
    assert "offers less than level user: all tasks have the same uid" in (site.top / "output").read_text()
    assert not site.leader.hellos


def test_a_task_at_level_strict_can_use_its_cluster(top: Path):
    code = "import tiflow; print(tiflow.task('builtins:abs').start(-3).result())"
    patches = {"e1": f"{EARLY}from tests.system.security import machine; machine.enter('root')"}
    config = {"sandbox": {"level": "strict"}, "env": {"PYTHONPATH": str(Path(__file__).parents[3])}}
    with Cluster(1, 1, 2, top, executor_config=config, tls=True, patches=patches) as cluster:
        job = start_command(cluster.client(), [sys.executable, "-c", code], result="stdout", retries=0)

        assert list(job.results()) == ["3\n"]

        def litter():
            found = [name for name in os.listdir(tempfile.gettempdir()) if name.startswith("litter")]
            tempfile.mkstemp(prefix="litter")
            return os.getpid(), os.getuid(), found

        with cluster.client():
            forked = tiflow.task(litter, recycle_after=1)
            first, second = (forked.submit().result(WAIT_S) for _ in range(2))

        assert first[0] != second[0]
        assert 0 not in (first[1], second[1])
        assert first[2] == second[2] == []
