"""Fixtures that start a real executor process and a fake leader."""

# ruff: noqa: ASYNC230, ASYNC240  a test may block

import asyncio
import contextlib
import itertools
import os
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from tests.support import imports
from tests.support.cluster import SLOWDOWN, descendants
from tests.support.forked import Forked
from tests.support.hanging import HangingShare, hanging_share
from tests.support.leftovers import remove_cgroup
from tests.support.ports import free_port
from tests.support.task_logs import logs_in
from tests.unit.exec.fake_leader import FakeLeader, eventually
from tiflow.config.executor import ExecutorConfig, RetentionConfig
from tiflow.daemon.tasks import Scope
from tiflow.exec.agent.core import Agent
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data.disk_space import DiskSpace
from tiflow.exec.data.index.job_index import JobIndex
from tiflow.exec.data.task_logs import TaskLogs
from tiflow.exec.reports.spool import ReportSpool
from tiflow.exec.sandboxes.pool import SandboxPool
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.rpc import tiflow_pb2 as pb

#: for tests in which one task times out, while others must have enough time
TASK_TIMEOUT_MS = int(1_000 * SLOWDOWN)
TIMED_OUT = f"timed out after {TASK_TIMEOUT_MS / 1_000:g} s"

_START = """
import json, sys
from tiflow.config.executor import ExecutorConfig
from tiflow.config.settings import convert_settings
from tiflow.errors import TiflowError
from tiflow.exec.main import run
try:
    sys.exit(run(convert_settings(json.loads(sys.argv[1]), ExecutorConfig)))
except TiflowError as error:
    print(error.code, error, file=sys.stderr)
    sys.exit(error.exit_code)
"""

TASKS = """
import io, os, resource, shutil, signal, subprocess, sys, time

def same(x): return x
def scribble(garbage):  # into the memory that its worker shares with the agent
    import gc
    from tiflow.exec.worker.process import Worker
    (own,) = (one for one in gc.get_objects() if type(one) is Worker)
    for word, value in garbage: own.memory._words[word] = value
    print("written"); sys.stdout.flush()
    own.connection.notify()
    time.sleep(0.1)
    os._exit(3)
def truncate_all(i):  # also the memory that its worker shares with the agent
    for fd in map(int, os.listdir("/proc/self/fd")):
        try: os.ftruncate(fd, 0)
        except OSError: pass
    return i
def fail(x): raise ValueError(f"no {x}")
def print_index(i):
    print("out", i); print("err", i, file=sys.stderr); os.write(1, b"C"); return os.environ["TIFLOW_INDEX"]
def print_in_many_ways(i):  # each way would break the streams of the next task if the worker did not restore them
    kind = i % 7
    if kind == 0: subprocess.run(["sh", "-c", f"echo program {i}"], check=True)
    elif kind == 1: sys.stdout.write(f"closed {i}\\n"); sys.stdout.close(); os.close(1)
    elif kind == 2: sys.stdout = io.TextIOWrapper(sys.stdout.buffer, "latin-1"); print("wrapped", i)
    elif kind == 3:
        print("replaced", i)
        sys.stdout = sys.stderr = open(os.devnull, "w")
        os.dup2(sys.stdout.fileno(), 1)
    elif kind == 4: print("unflushed", i, end=""); os.close(1)
    elif kind == 5:
        assert os.get_blocking(1)
        os.set_blocking(1, False)
        print("nonblocking", i)
    else: print("plain", i, end="")
def raise_unprintable(error):
    def interrupt(self): raise KeyboardInterrupt
    raise type(error, (Exception,), {"__str__": interrupt, "__repr__": interrupt})
def start_noise(i):
    if i == 0: subprocess.Popen(["yes"]); time.sleep(0.1)
    print("own", i, file=sys.stderr)
def big(n): return "x" * n
def odd(i): return type("Odd", (), {"__reduce__": lambda self: 1 / 0})()
def pair(i): return i, i
async def later(i):
    import asyncio  # here, because it is slow on a busy machine, and some tests have a short timeout
    await asyncio.sleep(0)
    return i + 1
def many(i): yield i
def leave(i): os._exit(3)
def kill_parent(i): os.kill(os.getppid(), signal.SIGKILL); time.sleep(60)
def die_at_5(i):
    if i == 5: os.kill(os.getpid(), signal.SIGKILL)
    return i
def hang_at_5(i):
    if i == 5: time.sleep(60)
    return i
def clean_up_at_5(path):
    if int(os.environ["TIFLOW_INDEX"]) != 5: return os.getpid()
    child = subprocess.Popen(["sleep", "60"], start_new_session=True)
    try:
        with open(path, "w") as file: file.write(f"{os.getpid()} {child.pid}")
        time.sleep(60)
    finally:
        with open(path + ".clean", "w") as file: file.write("clean")
def ignore_termination(path):
    until = time.monotonic() + 60
    while time.monotonic() < until:
        try:
            with open(path, "w") as file: file.write("up")
            time.sleep(60)
        except BaseException: pass
def fork_and_terminate(i):
    pid = os.fork()
    if pid == 0:
        time.sleep(60)
        os._exit(0)
    time.sleep(0.05)
    os.kill(pid, signal.SIGTERM)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
def fork_twice(path):
    child = os.fork()
    if child == 0:  # its files reuse the descriptors that the fork has closed
        files = [os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND) for _ in range(30)]
        if os.fork() == 0:
            for fd in files: os.write(fd, b"x")
            os._exit(0)
        os.wait()
        os._exit(0)
    os.waitpid(child, 0)
    with open(path) as file: return file.read()
def pid(i): return os.getpid()
KEPT = []
def leak(mib):
    KEPT.append(bytearray(mib << 20)); KEPT[0][::4096] = KEPT[0][::4096]
    return os.getpid()
def leave_daemon(path):  # in its own session and without an environment; its parent process exits
    subprocess.run(["sh", "-c", 'env -i "$(command -v setsid)" sleep 60 & echo $! >"$0"', path], check=True)
    return os.getpid()
def litter(i):
    names, place = os.listdir(), os.getcwd()
    open("a", "w").close(); os.makedirs("b/c"); os.symlink("/", "root")
    if i % 3 == 0: os.chdir("/")
    if i % 7 == 0: shutil.rmtree(place)
    return names, place
def write_files(i):
    for name in "a.csv", "b":
        with open(name, "w") as file: file.write("1234")
    place = os.getcwd(); os.chdir("/")
    return place
def fill_disk(i):
    with open("big", "wb", buffering=0) as file:
        try:
            while True: file.write(bytes(1 << 20))
        except OSError: time.sleep(60)
def write_files_and_die(i):
    write_files(i)
    os._exit(3)
def keep_both(path):  # an output file and a large result
    end_after(path)
    with open("out", "w") as file: file.write(os.environ["TIFLOW_INDEX"])
    return "x" * 100_000
def write_files_and_close_all(i):  # its worker exits after the End of this task
    write_files(i)
    os.closerange(3, 1_024)
def write_files_and_sleep(i):
    write_files(i)
    time.sleep(60)
def set_variable(i): os.environ["LEFT"] = "over"
def environment(i):
    assert os.environ["PATH"] and os.environ["TIFLOW_INDEX"]
    return {name: value for name, value in os.environ.items() if name != "PATH" and not name.startswith("TIFLOW_")}
def allocate(mib): return len(bytearray(mib << 20))
def open_many(n):
    for file in [open("/dev/null") for _ in range(n)]: file.close()
def print_files_and_wait(path):
    for stream in sys.stdout, sys.stderr: print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], file=stream)
    while not os.path.exists(path): time.sleep(0.2)
def segfault_at_1(i):
    import ctypes
    if i == 1: ctypes.string_at(0)
    return i
def burn(mib):
    data = bytearray(mib << 20); data[::4096] = data[::4096]
    return sum(range(10**6)) > 0
def signal_itself(i):
    os.kill(os.getpid(), signal.SIGTERM)
    return i
def sleep_with_child(path):
    child = subprocess.Popen(["sleep", "60"], start_new_session=True)
    with open(path + ".tmp", "w") as file: file.write(f"{os.getpid()} {child.pid}")
    os.rename(path + ".tmp", path)
    time.sleep(60)
def end_after(path):
    while not os.path.exists(path): time.sleep(0.01)
    return "ended"
def wait_for(path):
    with open(path + ".pid", "a") as file: file.write(f"{os.getpid()}\\n")
    while not os.path.exists(path): time.sleep(0.01)
    return os.getpid()
"""


def sandboxes_in(data_dir: Path) -> SandboxPool:
    return SandboxPool(str(data_dir), bytes(32), None)


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def first_child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


@dataclass
class Executor:
    process: Forked
    address: str
    data_dir: Path
    seen: set[int] = field(default_factory=set)

    @property
    def reaper(self) -> int:
        return first_child(self.process.pid)

    @property
    def supervisor(self) -> int:
        return first_child(self.reaper)

    def logs(self, job_uid: int | None = None) -> dict[str, str]:
        """See `logs_in`."""
        return logs_in(self.data_dir, job_uid)

    def signal(self, signum: int) -> None:
        self.seen.update(descendants(self.process.pid))
        self.process.send_signal(signum)

    def hang_supervisor(self) -> None:
        """Stop the supervisor, and the reaper, which would resume it."""
        self.seen.update(descendants(self.process.pid))
        reaper, supervisor = self.reaper, self.supervisor
        for pid in (reaper, supervisor):
            os.kill(pid, signal.SIGSTOP)

    async def wait(self, timeout_s: float = 30.0) -> int:
        await eventually(lambda: self.process.poll() is not None, timeout_s)
        code: int = self.process.returncode
        return code

    async def end(self) -> None:
        if self.process.poll() is None:
            self.seen.update(descendants(self.process.pid))
            self.process.kill()
            for pid in filter(alive, self.seen):  # the supervisor, too: it would try to report the death
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        self.process.wait()
        await eventually(lambda: not any(map(alive, self.seen)))
        remove_cgroup(self.data_dir)


_NOT_PREFORKED = 99
_FENCES = itertools.count(1_000)


async def start_in_preforked_child(executor: Executor, leader: FakeLeader, model: pb.Assignment) -> int:
    """Start a copy of an assignment for `sh -c` in a preforked child, and return its fence, which is also its job
    uid.

    A preforked child exists before its command is assigned. In any other process, the script exits at once."""
    spec = msgspec.msgpack.decode(model.spec)
    script, until_s = spec["work"]["argv"][2], time.monotonic() + 30 * SLOWDOWN
    while time.monotonic() < until_s:
        pids = "|".join(map(str, [0, *descendants(executor.supervisor)]))
        spec["work"]["argv"][2] = f"case $$ in {pids}) echo >&2;; *) exit {_NOT_PREFORKED};; esac; {script}"
        copy = pb.Assignment()
        copy.CopyFrom(model)
        copy.spec = msgspec.msgpack.encode(spec)
        copy.fence = copy.job_uid = fence = next(_FENCES)
        leader.assign(copy)
        await eventually(lambda: leader.ends(fence) or "0.1.err" in executor.logs(fence), 30 * SLOWDOWN)  # noqa: B023
        if "0.1.err" in executor.logs(fence):
            return fence
    raise AssertionError("no command has run in a preforked child")


@pytest.fixture
def tasks(tmp_path: Path) -> Path:
    """A directory with a module `tasks`."""
    path = tmp_path / "lib"
    path.mkdir()
    (path / "tasks.py").write_text(TASKS)
    return path


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 8 MiB, unmounted before the executor that uses it is killed."""
    path = tmp_path / "disk"
    path.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", path], check=False)
    if mounted.returncode:
        assert not os.environ.get("CI"), "CI must not skip"
        pytest.skip("mounting needs root")
    yield path
    subprocess.run(["umount", "-l", path], check=True)


@pytest.fixture
def share(tmp_path: Path) -> Iterator[HangingShare]:
    with hanging_share(tmp_path / "share") as share:
        yield share


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Callable[..., Any]]:
    """Start an executor that joins the leaders, and wait until it is connected to one of them."""
    executors: list[Executor] = []

    async def start(
        *leaders: FakeLeader, wait: bool = True, data_dir: Path | None = None, preamble: str = "", **settings: Any
    ) -> Executor:
        """`preamble` is code that the agent runs first."""
        address = f"127.0.0.1:{free_port()}"
        data_dir = data_dir or tmp_path / f"executor-{len(executors)}"
        config = {
            "name": "e1",
            "join": [leader.address for leader in leaders],
            "addr": address,
            "data-dir": str(data_dir),
            "slots": 1,
        } | settings
        with open(tmp_path / f"output-{len(executors)}", "wb") as output:
            process = Forked(
                imports.AGENT,
                ["-c", preamble + _START, msgspec.json.encode(config).decode()],
                cwd=Path(__file__).parents[3],
                env=os.environ,
                stdout=output,
                stderr=output,
            )
        executor = Executor(process, config["addr"], data_dir)
        executors.append(executor)
        if wait:
            connected = [asyncio.create_task(leader.until(lambda x=leader: x.connected)) for leader in leaders]
            await asyncio.wait(connected, return_when=asyncio.FIRST_COMPLETED)
            for task in connected:
                task.cancel()
            assert any(leader.connected for leader in leaders)
        return executor

    yield start
    for executor in executors:
        await executor.end()
    output = "\n".join(path.read_text() for path in sorted(tmp_path.glob("output-*")))
    print(output)
    assert "Traceback" not in output


@pytest.fixture
async def lead() -> AsyncIterator[Callable[..., Any]]:
    """Start a fake leader."""
    leaders: list[FakeLeader] = []

    async def lead(**settings: Any) -> FakeLeader:
        leaders.append(await FakeLeader(**settings).start())
        return leaders[-1]

    yield lead
    for leader in leaders:
        await leader.stop()


@pytest.fixture
async def leader(lead: Callable[..., Any]) -> FakeLeader:
    leader: FakeLeader = await lead()
    return leader


def context_in(data_dir: Path, **parts: Any) -> ExecutorContext:
    """Return the context of an executor without a supervisor or a network. `parts` replace its components."""
    index = JobIndex(str(data_dir))
    defaults = {
        "config": ExecutorConfig(),
        "uid": "u1",
        "settings": Settings(str(data_dir), 1 << 20, 1 << 20),
        "credentials": None,
        "agent": Agent(1),
        "supervisor": Mock(),
        "sandboxes": sandboxes_in(data_dir),
        "spool": ReportSpool(str(data_dir / "journal")),
        "ended_attempts": Mock(),
        "index": index,
        "disk_space": DiskSpace(str(data_dir), RetentionConfig(), index, dict),
        "task_logs": TaskLogs(str(data_dir), index, 1 << 20),
        "channels": Mock(),
        "masters": Mock(),
        "tasks": Scope("test"),
    }
    return ExecutorContext(**defaults | parts)
