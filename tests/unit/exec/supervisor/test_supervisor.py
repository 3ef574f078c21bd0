"""The supervisor without an agent, and the start of commands."""

import asyncio
import errno
import json
import os
import resource
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.unit.exec.fake_leader import eventually, kind_of
from tiflow.daemon import eventloop
from tiflow.exec.linux import procs
from tiflow.exec.reports import salvage
from tiflow.exec.sandboxes import supervisor_client
from tiflow.exec.sandboxes.supervisor_client import SupervisorClient
from tiflow.exec.supervisor import program, protocol, server
from tiflow.exec.supervisor.isolation.entry import Isolator, SandboxSpec
from tiflow.exec.supervisor.isolation.policy import Policy


def test_the_agent_detects_the_death_of_its_supervisor_while_both_have_unread_messages():
    """uvloop calls a reader only once in this case."""
    agent_end, supervisor_end = socket.socketpair()
    client = SupervisorClient(None, agent_end)  # type: ignore[arg-type]
    received: list[protocol.Event] = []

    async def main() -> None:
        died = asyncio.Event()
        client.attach(received.append, died.set)
        client.release_child("w1")
        await asyncio.sleep(0)  # the message is sent in the next iteration of the loop
        supervisor_end.sendall(protocol.frame(protocol.Exited("w1", 0)))
        supervisor_end.close()
        async with asyncio.timeout(30.0):
            await died.wait()

    with agent_end:
        eventloop.run(main())
    assert received == [protocol.Exited("w1", 0)]


async def test_a_helper_is_not_started_before_the_first_lease(tmp_path):
    """The first requests of a session may arrive before its lease, and the supervisor would refuse the helper."""
    agent_end, supervisor_end = socket.socketpair()
    client = SupervisorClient(None, agent_end)  # type: ignore[arg-type]
    requests = protocol.FrameReader[protocol.Request](supervisor_end)
    received: list[type] = []

    def has_received_helper() -> bool:
        for request, fds in requests.read():
            received.append(type(request))
            for fd in fds:
                os.close(fd)
        return protocol.StartHelper in received

    with agent_end, supervisor_end:
        call = client.run_helper(SimpleNamespace(spec=SandboxSpec(str(tmp_path))), protocol.ReadItems("*", ""))
        helper = asyncio.create_task(call)
        await asyncio.sleep(0)
        client.renew(procs.now() + 60)
        await eventually(has_received_helper)
        helper.cancel()
        await asyncio.wait([helper])

    assert received == [protocol.RenewLease, protocol.StartHelper]


@pytest.fixture(autouse=True)
def safe_fork(monkeypatch):
    """pytest has threads. If one waits for the GIL during `fork_for_exec`, the child hangs."""
    monkeypatch.setattr(procs, "fork_for_exec", os.fork)


@pytest.fixture
def isolator() -> Iterator[Isolator]:
    with closing(Isolator(Policy())) as off:
        yield off


def command(**fields: object) -> protocol.StartCommand:
    return replace(protocol.StartCommand("c1", SandboxSpec("/d/work/1"), ["true"], {}, ""), **fields)


STARTS = {"command": command(), "worker": protocol.StartWorker("c1", command().sandbox)}


def test_paths_and_variables_in_a_message_need_not_be_utf8():
    sent = command(argv=[os.fsdecode(b"\xff")], env={"NAME": os.fsdecode(b"caf\xe9")}, task=(7, 5))
    agent_end, supervisor_end = socket.socketpair()
    with agent_end, supervisor_end:
        agent_end.sendall(protocol.frame(sent))

        assert list(protocol.FrameReader(supervisor_end).read()) == [(sent, [])]


def open_files() -> set[tuple[str, str]]:
    """Counting them would not do, because the threads and the garbage of earlier tests close files at any time."""
    files = set()
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            files.add((fd, os.readlink(f"/proc/self/fd/{fd}")))
    return files


def test_the_descriptors_of_the_next_message_are_not_open_while_a_worker_is_forked(tmp_path):
    """A project chooses the size of its commands, and thus where a read ends. Linux joins the rest of a message with
    the next message, whose descriptors may hold the secrets of another project."""
    for size in range(101_000, 103_000, 20):
        agent_end, supervisor_end = socket.socketpair()
        with agent_end, supervisor_end, open(tmp_path / "secrets", "wb") as file:
            for message in (command(argv=["x" * size]), STARTS["worker"], command(has_secrets=True)):
                socket.send_fds(agent_end, [protocol.frame(message, 1)], [file.fileno()])
            files = open_files()

            for _, (fd,) in protocol.FrameReader(supervisor_end).read():
                os.close(fd)
                assert file.name not in dict(open_files() - files).values()  # other threads open files too


def test_the_reaper_is_forked_before_any_library_is_loaded():
    code = (
        "import sys, tiflow.exec.supervisor.main; assert not {'msgspec', 'asyncio', 'structlog'} & set(sys.modules)"
    )

    subprocess.run([sys.executable, "-c", code], check=True)


ENTER_SANDBOX = """
import os, subprocess
from tiflow.exec.linux.credentials import TaskUser
from tiflow.exec.supervisor.isolation.entry import Isolator, SandboxSpec
from tiflow.exec.supervisor.isolation.policy import Policy

def print_access_of_other_task():
    print(subprocess.run(["/bin/readlink", f"/proc/{os.getpid()}/fd/1"], capture_output=True).returncode == 0)

isolator = Isolator(Policy(changes_user=True))
isolator.enter(SandboxSpec("/d/work/1", TaskUser("project-blog", 4711, 4711, (), "/")))
print_access_of_other_task()
isolator.close()
print_access_of_other_task()
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_tasks_cannot_reach_the_descriptors_of_the_supervisor_through_a_new_child_of_their_user():
    """Without Landlock, a task could take the socket on which the supervisor receives the secrets of all projects."""
    child = subprocess.run([sys.executable, "-c", ENTER_SANDBOX], capture_output=True, text=True, check=True)

    assert child.stdout.split() == ["False", "True"]


def failing(error: int) -> Callable[..., int]:
    def fail(*args: object) -> int:
        raise OSError(error, os.strerror(error))

    return fail


@pytest.mark.parametrize(("op", "call"), [("worker", "fork"), ("worker", "dup"), ("command", "fork_for_exec")])
def test_a_process_that_cannot_be_started_is_reported_and_no_file_is_left_open(isolator, monkeypatch, op, call):
    agent_end, supervisor_end = socket.socketpair()
    with agent_end, supervisor_end:
        supervisor = server.Supervisor(supervisor_end, isolator=isolator)
        supervisor._handle(protocol.RenewLease(procs.boot_ns() + 60 * 10**9), [])
        files = open_files()
        monkeypatch.setattr(os if op == "worker" else procs, call, failing(errno.EAGAIN))

        supervisor._handle(STARTS[op], [os.open(os.devnull, os.O_RDWR) for _ in range(4)])

        supervisor._flush()
        answers = [answer for answer, _ in protocol.FrameReader(agent_end).read()]
        why = "no process could be started: Resource temporarily unavailable"
        assert answers == [protocol.Alive(), protocol.StartFailed("c1", why, final=False)]
        assert not open_files() - files


@pytest.mark.parametrize(("forks", "is_killed"), [(10, False), (1, True)], ids=["busy", "hanging"])
def test_the_agent_tells_a_busy_supervisor_from_one_that_hangs(isolator, monkeypatch, forks, is_killed):
    """The forks take 5 seconds in all, and the renewals of the lease wait behind them."""
    clock = SimpleNamespace(now_s=0.0)
    clock.monotonic = lambda: clock.now_s
    monkeypatch.setattr(server, "time", clock)
    monkeypatch.setattr(supervisor_client, "time", clock)
    agent_end, supervisor_end = socket.socketpair()
    client = SupervisorClient(None, agent_end)  # type: ignore[arg-type]
    client._kill = Mock()
    supervisor = server.Supervisor(supervisor_end, isolator=isolator)

    def fork_while_the_agent_renews(request: protocol.Start, fds: list[int]) -> None:
        for _ in range(10 // forks):
            clock.now_s += 0.5
            client._read()
            client.renew(clock.now_s)

    supervisor._start = fork_while_the_agent_renews
    with agent_end, supervisor_end:
        agent_end.sendall(protocol.frame(command()) * forks)
        supervisor._handle_requests()

    assert client._kill.called == is_killed


@pytest.mark.parametrize("op", ["worker", "command"])
def test_the_output_of_a_child_does_not_break_when_the_agent_dies(isolator, monkeypatch, op):
    monkeypatch.setattr(os, "fork", lambda: 1 << 30)
    monkeypatch.setattr(procs, "fork_for_exec", lambda: 1 << 30)
    (agent_end, supervisor_end), (read_end, write_end) = socket.socketpair(), os.pipe()
    with agent_end, supervisor_end, open(write_end, "wb", buffering=0) as output:
        supervisor = server.Supervisor(supervisor_end, isolator=isolator)
        supervisor._handle(protocol.RenewLease(procs.boot_ns() + 60 * 10**9), [])
        supervisor._start(STARTS[op], [agent_end.fileno()] * 2 * (op == "worker") + [write_end] * 2)
        os.close(read_end)

        assert output.write(b"x") == 1
        supervisor._note_exit(1 << 30, 0, resource.getrusage(resource.RUSAGE_SELF))
        with pytest.raises(BrokenPipeError):
            output.write(b"x")


def run(**order: object) -> tuple[str, bool]:
    """Run a command. Return why it could not be started ("" if it was started), and whether that error is final."""
    read_end, write_end = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            fds = [os.open(os.devnull, os.O_RDWR) for _ in range(2)]
            program.become(command(**order), fds, os.sysconf("SC_OPEN_MAX"), lambda: None, bounded=False)
        except program.CannotExecute as error:
            os.write(write_end, json.dumps([str(error), error.final]).encode())
        finally:
            os._exit(0)
    os.close(write_end)
    os.waitpid(pid, 0)
    with os.fdopen(read_end) as answer:
        why, final = json.loads(answer.read() or '["", false]')
        return why, final


@pytest.mark.parametrize("error", [errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE])
def test_a_command_that_lacks_system_resources_may_be_retried(monkeypatch, error):
    monkeypatch.setattr(program.os, "execve", failing(error))

    assert run() == (f"program 'true' could not be started: {os.strerror(error)}", False)


def test_a_missing_program_or_directory_is_a_final_error():
    missing = "program '/no/such/program' not found on this executor"
    assert run(argv=["/no/such/program"]) == (missing, True)
    assert run(cwd="/no") == ("the working directory '/no' cannot be entered: No such file or directory", True)
    assert run(argv=["/etc/passwd"]) == ("program '/etc/passwd' may not be executed: Permission denied", True)
    reason, final = run(argv=["a\0b"])
    assert reason.startswith("program 'a\\x00b' could not be started: ")
    assert "embedded null" in reason
    assert final


def test_a_command_starts_in_the_directory_of_its_job_if_it_exists_and_a_script_needs_no_shebang(tmp_path):
    own, there = tmp_path / "own", tmp_path / "there"
    for directory in (own, there):
        directory.mkdir()
    script = there / "script"
    script.write_text('echo "$@" > ran\n')
    script.chmod(0o755)
    (tmp_path / "binary").write_bytes(b"\x7fELF\0")
    (tmp_path / "binary").chmod(0o755)

    assert run(argv=["./script", "a b"], cwd=str(own), directory=str(there)) == ("", False)
    assert (there / "ran").read_text() == "a b\n"
    assert run(argv=[str(script), "c"], cwd=str(own), directory=str(tmp_path / "gone")) == ("", False)
    assert (own / "ran").read_text() == "c\n"
    assert "Exec format error" in run(argv=["./binary"], cwd=str(tmp_path))[0]


@pytest.mark.parametrize("order", ["none", "read", "signal", "kill_all"])
def test_the_end_of_a_command_is_kept_until_the_agent_has_read_it(isolator, order, monkeypatch):
    # the children of this process do not belong to the supervisor: one may be a server for other tests
    monkeypatch.setattr(procs, "children", list)
    agent_end, supervisor_end = socket.socketpair()
    with agent_end, supervisor_end:
        supervisor = server.Supervisor(supervisor_end, isolator=isolator)
        supervisor._handle(protocol.RenewLease(procs.boot_ns() + 60 * 10**9), [])
        fds = [os.open(os.devnull, os.O_RDWR) for _ in range(2)]
        supervisor._handle(command(argv=["sh", "-c", "trap '' TERM; exit 3"], task=(7, 5)), fds)
        (pid,) = supervisor._pids.values()
        if order == "signal":
            supervisor._handle(protocol.SignalChild("c1", 15), [])
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        supervisor._reap()
        if order == "read":
            supervisor._handle(protocol.ReleaseChild("c1"), [])
        if order == "kill_all":
            supervisor._handle(protocol.KillChildren(), [])

        fd = server.salvage_file(supervisor.ended())

        (report,) = salvage.commands(fd) or [None]
        os.close(fd)
        if order == "none":
            assert (report.fence, report.start, report.stop, kind_of(report)) == (7, 5, 6, "failed")
            assert (report.error, report.exit_code) == ("exit code 3", 3)
            assert report.cpu_us > 0
        else:
            assert report is None


@pytest.mark.parametrize("has_lease_ended", [False, True])
def test_the_supervisors_own_kill_is_not_the_outcome_of_a_command(isolator, has_lease_ended, monkeypatch):
    monkeypatch.setattr(procs, "children", list)
    agent_end, supervisor_end = socket.socketpair()
    with agent_end, supervisor_end:
        supervisor = server.Supervisor(supervisor_end, isolator=isolator)
        supervisor._handle(protocol.RenewLease(procs.boot_ns() + 60 * 10**9), [])
        fds = [os.open(os.devnull, os.O_RDWR) for _ in range(2)]
        supervisor._handle(command(argv=["sleep", "600"], task=(7, 5)), fds)
        (pid,) = supervisor._pids.values()

        if has_lease_ended:
            supervisor._expire()
        else:
            supervisor._handle(protocol.KillChildren(), [])
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        supervisor._reap()

        assert supervisor.ended() == []


def test_background_processes_are_spared_before_their_command_is_reaped(isolator, monkeypatch):
    agent_end, supervisor_end = socket.socketpair()
    read_end, write_end = os.pipe()
    with agent_end, supervisor_end, open(read_end) as output:
        supervisor = server.Supervisor(supervisor_end, isolator=isolator)
        supervisor._handle(protocol.RenewLease(procs.boot_ns() + 60 * 10**9), [])
        order = command(argv=["sh", "-c", "sleep 60 & echo $!"], grace_ms=60_000)
        supervisor._handle(order, [write_end, os.dup(write_end)])
        (pid,) = supervisor._pids.values()
        background = int(output.readline())
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        monkeypatch.setattr(procs, "children", lambda: [pid, background])

        supervisor._check_killed()

        procs.kill(background, 9)
        os.waitpid(pid, 0)
        assert not supervisor._killed
