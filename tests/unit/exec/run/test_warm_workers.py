"""Worker processes serve one program, in all of its jobs."""

import os
import sys
from itertools import count

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.exec.fake_leader import eventually, python
from tiflow.python import code
from tiflow.python.pickling import versions
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.causes import Cause
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import Packages, Program, TaskSpec

# Each test starts an executor. In the first tier, tests/api covers the main paths on a shared cluster.
pytestmark = pytest.mark.tier(2)

APP = """
import asyncio, contextvars, os, sys, threading, time
BORN, TENANT, LOOPS = os.urandom(8).hex(), contextvars.ContextVar("tenant"), []
TENANT.set("nobody")
def born(_): return BORN
def hoard(_):
    LOOPS.append(b"x" * (50 << 20))
    return os.getpid()
def pid(_): return os.getpid()
def exit_first(index): return os.getpid() if index else sys.exit(3)
async def exit_first_async(index): return exit_first(index)
async def exit_first_in_child_task(index): return await asyncio.create_task(exit_first_async(index))
def crash_first(index): return os.getpid() if index else os._exit(3)
DOOMED = threading.Event()
def leave_thread(_):
    threading.Thread(target=lambda: DOOMED.wait() and os._exit(4), daemon=True).start()
    return os.getpid()
def leave_thread_and_raise(index): raise ValueError(leave_thread(index))
def leave_own_thread(_):
    from tiflow.base.threads import OwnThread
    OwnThread(target=time.sleep, args=(60,), daemon=True).start()
def meet_thread(_):
    DOOMED.set()
    time.sleep(60)
def leave_and_meet_thread(index): return meet_thread(index) if index else leave_thread(index)
def secret(_): return os.getpid(), os.environ["DB"][::-1]
def zone_and_module(_): return time.strftime("%Z"), __import__("elsewhere").__name__
def library(_): return __import__("library").VERSION
def version(_): return 1
def variables(_): return [os.environ.get(name) for name in ("PREPARED", "OMP_NUM_THREADS", "MKL_NUM_THREADS")]
async def tenant(_):
    seen = TENANT.get(), len(asyncio.all_tasks())
    TENANT.set("somebody")
    LOOPS.append(asyncio.create_task(asyncio.sleep(60)).get_loop())
    return [*seen, len(set(LOOPS))]
"""


@pytest.fixture
def run(leader, tmp_path):
    """Run two tasks as a new job of a program, and return their results."""
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "boot.py").write_text("import os, sys\ndef up(): os.environ['PREPARED'] = str('app' in sys.modules)")
    fences = count(1)

    async def run(function: str, program: str = "a", sent: bytes = b"", *, message=None, **fields):
        fence = next(fences)
        assignment = python(fence, f"app:{function}", 2, path=[tmp_path])
        assignment.MergeFrom(pb.Assignment(**message or {}))
        task = msgpack.decode(assignment.spec, type=TaskSpec)
        work = replace(task.work, program=Program(program), code=sent)
        assignment.spec = msgpack.encode(replace(task, work=work, **fields))
        leader.assign(assignment)
        await leader.until(lambda: len(leader.ends(fence)) == 2)
        return list(leader.results(fence).values())

    return run


async def test_only_jobs_of_one_program_share_a_process(start, leader, run):
    await start(leader)

    first = await run("born")

    assert await run("born", "b") != first
    assert len({*await run("pid"), *await run("pid", recycle_after=1)}) == 3
    await run("born", keep_warm_ms=0)
    assert await run("born") != first
    assert await run("born") == await run("born")


async def test_other_calls_do_not_take_the_process_of_a_function_with_concurrency_1(start, leader, run):
    await start(leader)
    serial = (LimitUse(LimitSpec("app:born", 1)),)

    own = await run("born", limits=serial)

    assert await run("born") != own
    assert await run("born", limits=serial) == own


async def test_a_warm_process_never_runs_another_version_of_a_module(start, leader, run, tmp_path):
    await start(leader)
    sent = code.encode("", b"", b"", code.pack({"app": ("app.py", APP.encode())}))

    assert await run("version") == [1, 1]
    (tmp_path / "app.py").write_text(APP.replace("return 1", "return 20"))
    assert await run("version") == [20, 20]
    assert await run("version", sent=sent) == [1, 1]
    assert await run("version") == [20, 20]


async def test_a_warm_process_finds_a_module_that_is_newer_than_its_listing(start, leader, run, tmp_path):
    await start(leader)
    warm = await run("pid")
    listed = tmp_path.stat()
    (tmp_path / "library.py").write_text("VERSION = 1")
    os.utime(tmp_path, ns=(listed.st_atime_ns, listed.st_mtime_ns))  # as on a file system with coarse times

    assert await run("library") == [1, 1]
    assert await run("pid") == warm


async def test_setup_variables_context_and_event_loop(start, leader, run):
    await start(leader)

    found = await run("variables", setup="boot:up", resources={"cpu": 2_000}, env={"MKL_NUM_THREADS": "5"})

    assert found == [["False", "2", "5"]] * 2
    assert await run("tenant") == [["nobody", 1, 1]] * 2


async def test_variables_that_python_reads_at_its_start_take_effect(start, leader, run, tmp_path):
    (tmp_path / "more").mkdir()
    (tmp_path / "more/elsewhere.py").touch()
    await start(leader)

    found = await run("zone_and_module", env={"TZ": "JST-9", "PYTHONPATH": str(tmp_path / "more")})

    assert list(map(tuple, found)) == [("JST", "elsewhere")] * 2


async def test_packages_win_over_libraries_that_are_installed_beside_the_code(start, leader, run, tmp_path):
    site_packages = tmp_path / f"env/lib/python{versions.PYTHON}/site-packages"
    for directory in (site_packages, tmp_path / "env/bin", tmp_path / "library-2.dist-info"):
        directory.mkdir(parents=True)
    (tmp_path / "env/bin/python").symlink_to(sys.executable)
    (site_packages / "library.py").write_text("VERSION = 1")
    (tmp_path / "library.py").write_text("VERSION = 2")
    sent = code.encode("", b"", b"", code.pack({"library": ("library.py", b"VERSION = 2")}))
    packages = Packages(prebuilt=str(tmp_path / "env"))
    await start(leader)

    assert await run("library", "a", packages=packages) == [1, 1]
    assert await run("library", "b", sent, packages=packages) == [1, 1]
    assert await run("library", "c", sent) == [2, 2]


def is_alive(pid: int) -> bool:
    return os.path.exists(f"/proc/{pid}")


async def test_an_idle_process_exits_after_keep_warm(start, leader, run):
    await start(leader)

    kept, _ = await run("pid", "a")
    _, expiring = await run("pid", "b", keep_warm_ms=300)

    await eventually(lambda: not is_alive(expiring))
    assert await run("pid", "a") == [kept, kept]


async def test_the_least_recently_used_process_exits_when_a_task_needs_its_memory(start, leader, run):
    await start(leader, resources={"memory": "1000MiB"})
    older, _ = await run("hoard", "a")
    newer, _ = await run("hoard", "b")
    assert is_alive(older)

    await run("pid", "c", resources={"memory": 810 << 20})

    await eventually(lambda: not is_alive(older))
    assert await run("pid", "b") == [newer, newer]


@pytest.mark.parametrize(
    ("failure", "error"), [("raise KeyError('no database')", "KeyError: 'no database'"), ("os._exit(3)", "code 3")]
)
async def test_a_failed_setup_fails_one_call_and_is_repeated_in_a_new_process(
    start, leader, run, tmp_path, failure, error
):
    (tmp_path / "flaky.py").write_text(f"""
import os
def up():
    assert "PREPARED" not in os.environ
    os.environ["PREPARED"] = "half"
    if os.environ["TIFLOW_INDEX"] == "0": {failure}
    os.environ["PREPARED"] = "all"
""")
    await start(leader)

    (variables,) = await run("variables", setup="flaky:up")

    assert variables[0] == "all"
    assert error in leader.ends(1)[1, 0].error
    assert not leader.ends(1)[1, 0].final


@pytest.mark.parametrize("function", ["exit_first", "exit_first_async", "exit_first_in_child_task", "crash_first"])
async def test_only_the_call_that_exits_fails(start, leader, run, function):
    await start(leader)
    warm, _ = await run("pid")

    (pid,) = await run(function)

    if function == "crash_first":
        assert pid != warm
        assert "code 3" in leader.ends(2)[2, 0].error
    else:
        assert pid == warm
        assert leader.ends(2)[2, 0].error == "SystemExit: 3"


@pytest.mark.parametrize("culprit", ["leave_thread", "leave_thread_and_raise"])
async def test_a_crash_beside_the_thread_of_an_earlier_call_is_not_charged(start, leader, run, culprit):
    await start(leader)
    await run(culprit)

    await run("crash_first")
    await run("leave_and_meet_thread")
    await run("leave_own_thread")
    await run("crash_first")

    assert leader.ends(2)[2, 0].cause == Cause.EXECUTOR_FAULT
    assert leader.ends(3)[3, 1].cause == Cause.EXECUTOR_FAULT
    assert "exit code 4 (threads of earlier calls" in leader.ends(3)[3, 1].error
    assert leader.ends(5)[5, 0].cause == Cause.CRASHED


async def test_a_call_that_runs_again_after_such_a_crash_avoids_the_threads_of_earlier_calls(start, leader, run):
    await start(leader)
    shared, _ = await run("leave_thread")
    assert await run("pid") == [shared, shared]

    assert shared not in await run("pid", message={"losses": 1})


async def test_a_call_never_gets_the_old_value_of_a_secret(start, leader, run):
    await start(leader)

    for value in ("first", "second"):
        (_, seen), _ = await run("secret", secrets={"DB": "default/db"}, message={"secrets": {"DB": value}})
        assert seen == value[::-1]


async def test_the_idle_processes_are_limited(start, leader, run):
    await start(leader, preamble="import tiflow.exec.run.worker_pool as pool; pool.IDLE_EXTRA = 1\n")

    pids = [(await run("pid", program))[0] for program in "abc"]
    assert all(map(is_alive, pids))
    pids += [(await run("pid", program))[0] for program in "defg"]

    await eventually(lambda: list(filter(is_alive, pids)) == pids[-3:])
