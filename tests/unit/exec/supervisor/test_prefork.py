"""Commands that start in preforked children. tests/system/security/test_sandbox.py attacks their sandbox."""

# ruff: noqa: ASYNC240  a test may block

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.support.cluster import SLOWDOWN, descendants
from tests.support.cluster import eventually as eventually_blocking
from tests.unit.exec.conftest import Executor, alive, start_in_preforked_child
from tests.unit.exec.fake_leader import assignment, command, eventually, kind_of, python
from tiflow.exec.linux import procs, recipes
from tiflow.exec.linux.recipes import Recipe, instruction
from tiflow.exec.supervisor import prefork
from tiflow.exec.supervisor.isolation.entry import SandboxSpec
from tiflow.exec.supervisor.prefork import PreforkPool
from tiflow.exec.supervisor.protocol import StartCommand
from tiflow.spec.causes import Cause
from tiflow.spec.model import Command, Ulimits

COMMAND = StartCommand("c1", SandboxSpec("/d/work/1"), ["true"], {}, "")

# ---- this process as the supervisor


class Site:
    """Preforked children whose parent is this process."""

    def __init__(self) -> None:
        self.output = os.open(os.devnull, os.O_WRONLY)
        self.pool = PreforkPool(None, self._fork)
        self._others = set(procs.children())

    def _fork(self, run: Callable[[], None]) -> int:
        pid = os.fork()
        if pid == 0:
            try:
                run()
            finally:
                os._exit(1)
        return pid

    def children(self) -> set[int]:
        return set(procs.children()) - self._others

    def try_launch(self, recipe: Recipe, order: StartCommand = COMMAND, until_ns: int = sys.maxsize) -> int | None:
        launched = self.pool.launch(order, [self.output], [instruction(os.dup2, 1, fd=self.output), *recipe])
        self.pool.adjust(until_ns)
        return launched and launched[0]

    def launch(self, *recipe: recipes.Instruction) -> int:
        return eventually_blocking(lambda: self.try_launch(list(recipe)))

    def fill(self) -> set[int]:
        """Return the pids of a full batch of preforked children, which have announced themselves."""
        for _ in range(prefork.COMMANDS_MIN):
            assert self.try_launch([]) is None
        eventually_blocking(lambda: len(self.children()) == prefork.WAITING_MAX + 1)
        pids = self.children() - {self.pool.server_pid}
        for child in self.pool._waiting:
            child.sock.recv(1, socket.MSG_PEEK)
        return pids

    def close(self) -> None:
        self.pool.close()
        os.close(self.output)
        while pids := self.children():
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


@pytest.fixture
def site() -> Iterator[Site]:
    made = Site()
    yield made
    made.close()


def test_the_fork_server_imports_almost_nothing():
    code = f"import sys; exec(open({recipes.__file__!r}).read(), {{'__name__': 'recipes'}}); print(*sys.modules)"

    modules = subprocess.check_output([sys.executable, "-S", "-c", code], text=True).split()

    assert not {"tiflow", "typing", "re", "enum", "socket"} & set(modules)


def test_only_a_command_whose_program_has_not_begun_is_taken_back(site: Site, tmp_path: Path):
    def is_taken_back(pid: int) -> bool:
        os.waitpid(pid, 0)
        unstarted = site.pool.take_back(pid)
        if unstarted is not None:
            os.close(unstarted[1][0])
        return unstarted is not None

    def execute(*argv: str) -> recipes.Instruction:
        return instruction(recipes.execute, list(argv), {})

    waiting, mark = site.fill(), tmp_path / "mark"
    assert not is_taken_back(site.launch(execute("sh", "-c", "kill -KILL $$")))
    assert is_taken_back(site.launch(execute("/no/such/program")))

    assert is_taken_back(site.launch(instruction(os.dup2, -1, fd=site.output), execute("touch", str(mark))))
    assert not mark.exists(), "a recipe must not go on after a call of the C library has failed"

    site.pool.forget(stopped := site.launch(execute("/no/such/program")))
    assert not is_taken_back(stopped)

    for pid in waiting & site.children():
        os.kill(pid, signal.SIGSTOP)
        os.waitpid(pid, os.WUNTRACED)
    os.kill(unread := site.launch(execute("true")), signal.SIGKILL)
    assert is_taken_back(unread)


def test_a_preforked_child_that_was_reaped_gets_no_command_even_if_its_socket_is_still_open(site: Site, monkeypatch):
    """The fork server closes its copy of the socket only after the fork."""
    for pid in site.fill():
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    monkeypatch.setattr(prefork, "_send", Mock())

    assert site.try_launch([]) is None


def test_the_cgroup_of_a_preforked_child_gets_the_memory_limit_of_its_command(site: Site, tmp_path: Path):
    site.fill()
    site.pool._cgroups = Mock(path=str(tmp_path), memory=True)
    (tmp_path / "l2").mkdir()
    (tmp_path / "l2/memory.max").touch()
    limited = replace(COMMAND, ulimits=Ulimits(memory_bytes=64 << 20))

    assert site.try_launch([], limited) is None, "the first child has no cgroup, and must not run without a limit"
    assert site.try_launch([], limited) is not None
    assert (tmp_path / "l2/memory.max").read_text() == str(64 << 20)


def test_the_fork_server_and_its_preforked_children_exit_when_no_command_comes(site: Site, monkeypatch):
    site.fill()
    monkeypatch.setattr(prefork, "IDLE_S", 0)

    site.pool.adjust(sys.maxsize)

    eventually_blocking(lambda: not any(map(alive, site.children())))


def test_a_batch_of_preforked_children_does_not_delay_the_end_of_the_lease(site: Site, monkeypatch):
    monkeypatch.setattr(site.pool, "_order", order := Mock())
    monkeypatch.setattr(procs, "boot_ns", lambda: order.call_count)

    for _ in range(prefork.COMMANDS_MIN):
        site.try_launch([], until_ns=2)

    assert order.call_count == 2


# ---- a real executor


def prefork_pids(executor: Executor) -> list[int]:
    """Return the fork server and the preforked children that have no command. The fork server comes first."""
    pids = []
    for pid in descendants(executor.supervisor):
        with suppress(OSError):
            if recipes.__file__ in Path(f"/proc/{pid}/cmdline").read_text():
                pids.append(pid)
    return pids


@pytest.mark.tier(2)
async def test_a_command_in_a_preforked_child_gets_the_same_as_a_forked_one(start, leader, tmp_path):
    executor = await start(leader)
    script = (
        "ls /proc/self/fd; grep -E '^Sig(Blk|Ign)' /proc/self/status; cat /proc/self/limits -; nice; pwd; "
        "env | grep -v -e ^TIFLOW_ -e ^PWD= | sort; echo $PPID; test $(cut -d' ' -f6 /proc/$$/stat) = $$ || exit 4; "
        "exit 3"
    )
    work = Command(("sh", "-c", script), stdin="input\n")
    options = {"env": {"MINE": "m"}, "ulimits": Ulimits(1 << 30, 40, nice=3), "directory": str(tmp_path)}
    options["secrets"] = {"KEY": "default/key"}
    forked = assignment(1, work, 0, 1, **options)
    forked.secrets["KEY"] = "the value"
    leader.assign(forked)
    await leader.until(leader.ends)

    fence = await start_in_preforked_child(executor, leader, forked)
    await leader.until(lambda: leader.ends(fence))

    expected = executor.logs(1)["0.1.out"]
    assert "KEY=[secret default/key]" in expected
    assert executor.logs(fence)["0.1.out"] == expected
    assert leader.ends()[1, 0].exit_code == leader.ends()[fence, 0].exit_code == 3

    # these fail in a preforked child, or are too large for one
    (plain := tmp_path / "plain").write_text(f"cat >>{tmp_path}/ran")
    plain.chmod(0o755)
    leader.assign(assignment(2, Command((str(plain),), stdin="once\n"), 0, 1))
    leader.assign(command(3, "/no/such/program"), command(4, "true", "x" * 100_000))
    await leader.until(lambda: all(map(leader.ends, (2, 3, 4))))

    assert (tmp_path / "ran").read_text() == "once\n"
    assert [leader.ends()[fence, 0].cause for fence in (2, 3, 4)] == [
        Cause.SUCCEEDED,
        Cause.NOT_STARTED,
        Cause.SUCCEEDED,
    ]
    assert leader.ends()[3, 0].error == "program '/no/such/program' not found on this executor"


@pytest.mark.tier(2)
async def test_commands_go_on_when_the_fork_server_or_its_preforked_children_hang_or_die(start, leader):
    executor = await start(leader)

    async def check_commands(fence: int, count: int) -> None:
        leader.assign(command(fence, "true", stop=count))
        await leader.until(lambda: len(leader.ends(fence)) == count)
        assert {end.error for end in leader.ends(fence).values()} == {""}

    async def kill(pids: list[int]) -> None:
        for pid in pids:
            procs.kill(pid, signal.SIGKILL)
        await eventually(lambda: not any(map(alive, pids)))

    await start_in_preforked_child(executor, leader, command(1, "sh", "-c", "true"))
    await leader.until(lambda: any(kind_of(end) == "succeeded" for end in leader.ends().values()))
    fork_server, *waiting = prefork_pids(executor)
    os.kill(fork_server, signal.SIGSTOP)
    await kill(waiting)
    await check_commands(1, 2)

    await kill([fork_server])
    await check_commands(2, 2)
    await start_in_preforked_child(executor, leader, command(1, "sh", "-c", "true"))
    assert len(leader.hellos) == 1


#: starts a daemon, and writes its pid and the pid of the command
SLEEP = '(setsid sleep 60 & echo $! >"$0.tmp"); echo $$ >>"$0.tmp"; mv "$0.tmp" "$0"; exec sleep 60'


async def start_sleeping_command(executor: Executor, leader, mark: Path) -> list[int]:
    await start_in_preforked_child(executor, leader, command(1, "sh", "-c", SLEEP, str(mark)))
    await eventually(mark.exists)
    return [int(pid) for pid in mark.read_text().split()]


@pytest.mark.tier(2)
async def test_a_command_in_a_preforked_child_keeps_its_daemon_and_its_files_to_itself_and_dies_with_the_supervisor(
    start, leader, tasks, tmp_path
):
    executor = await start(leader, slots=2)
    daemon, pid = await start_sleeping_command(executor, leader, tmp_path / "mark")
    assert daemon in descendants(pid)

    of_supervisor = {os.readlink(f"/proc/{pid}/fd/1"), *sockets_of(executor.supervisor)}
    for fence in (2, 3, 4):  # the last worker process is forked after the command has started
        leader.assign(python(fence, "tasks:leave", path=[tasks]))
        await leader.until(lambda fence=fence: leader.ends(fence))
    leader.assign(python(5, "tasks:pid", path=[tasks], items=msgpack.encode([0])))
    await leader.until(lambda: leader.ends(5))
    assert of_supervisor.isdisjoint(map(os.readlink, Path(f"/proc/{leader.results(5)[0]}/fd").iterdir()))

    executor.seen.update(descendants(executor.process.pid))
    own = (executor.supervisor, executor.reaper, executor.process.pid)  # the kernel would continue a stopped orphan
    for signum in (signal.SIGSTOP, signal.SIGKILL):
        for one in own:
            os.kill(one, signum)
    await eventually(lambda: not alive(pid))
    procs.kill(daemon, signal.SIGKILL)


def sockets_of(pid: int) -> list[str]:
    targets = []
    for fd in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            targets.append(os.readlink(fd))
    return [target for target in targets if target.startswith("socket:")]


@pytest.mark.tier(2)
async def test_a_command_in_a_preforked_child_is_killed_with_the_lease_when_the_agent_is_stopped(
    start, lead, tmp_path
):
    leader = await lead(ttl_ms=int(1_500 * SLOWDOWN))
    executor = await start(leader)
    pids = await start_sleeping_command(executor, leader, tmp_path / "mark")
    pids += prefork_pids(executor)

    executor.signal(signal.SIGSTOP)

    await eventually(lambda: not any(map(alive, pids)))
