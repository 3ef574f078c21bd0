"""The private parts of the standard library behave as tiflow expects. See docs/contributing/private-names.md."""

import asyncio
import logging
import os
import pickle
import signal
import socket
import ssl
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import msgpack

import tiflow
from tests.support.cluster import eventually
from tests.support.principals import named
from tiflow.client.futures.future import CallFuture
from tiflow.client.shipping.refs import StoredValue
from tiflow.errors import FailedPrecondition
from tiflow.exec.linux import procs, recipes
from tiflow.exec.worker.surroundings import environment, sent_directory, unfinished
from tiflow.python.pickling import closures, constant_functions, pickler
from tiflow.replay import async_mistakes
from tiflow.security import certificates
from tiflow.security.tls import Tls, shown_authorities
from tiflow.testing import EagerClient

# ---- futures


def new_future() -> CallFuture:
    return CallFuture(Mock(), None, "function")


def test_a_result_notifies_the_condition_of_its_future():
    future = new_future()

    with ThreadPoolExecutor() as pool, future._condition:
        pool.submit(future.set_result, 1)
        assert future._condition.wait(60)


def test_a_future_knows_whether_it_has_callbacks():
    plain, watched = new_future(), new_future()
    watched.add_done_callback(Mock())

    assert plain.resolve_if_plain(msgpack.encode(1))
    assert not watched.resolve_if_plain(msgpack.encode(1))


def test_a_download_replaces_the_outcome_of_a_finished_future():
    fetched, lost = new_future(), new_future()
    error = OSError("lost")
    fetched.resolve(Mock(StoredValue, read_outcome=Mock(return_value=msgpack.encode(7))))
    lost.resolve(Mock(StoredValue, read_outcome=Mock(side_effect=error)))
    lost.add_done_callback(Mock())

    assert fetched.result() == 7
    assert lost.exception() is error


# ---- asyncio


async def test_the_futures_of_asyncio_are_pickled_as_inputs():
    task = asyncio.create_task(asyncio.sleep(0))
    futures = [task, asyncio.gather(task), asyncio.Future()]
    await task

    assert pickle.loads(pickler.dumps(futures, resolve=futures.index)) == [0, 1, 2]


async def test_the_callback_of_asyncio_wait_runs_in_its_loop():
    asyncio.get_running_loop().set_debug(True)  # refuses calls from other threads
    future = new_future()
    waiting = asyncio.create_task(asyncio.wait([future]))
    await asyncio.sleep(0)
    await asyncio.to_thread(future.set_result, 1)

    assert await asyncio.wait_for(waiting, 60) == ({future}, set())


def test_a_workflow_starts_the_coroutines_of_as_completed_in_order(tiflow_eager: EagerClient):
    async def same(number: int) -> int:
        return number

    @tiflow.workflow
    async def flow() -> list[int]:
        return [await one for one in asyncio.as_completed([same(number) for number in range(50)])]

    assert flow.start().result() == list(range(50))


async def test_the_running_loop_can_be_exchanged_and_restored():
    outer = asyncio._get_running_loop()
    assert outer is asyncio.get_running_loop()
    assert await asyncio.to_thread(asyncio._get_running_loop) is None

    inner = asyncio.AbstractEventLoop()
    asyncio._set_running_loop(inner)
    seen = asyncio.get_running_loop()
    asyncio._set_running_loop(outer)

    assert seen is inner


def test_a_fork_shares_no_descriptor_of_its_event_loop(run_script):
    run_script("""
        import asyncio, os, select
        from tiflow.python import event_loop

        first_fd = os.dup(0) + 1
        loop = asyncio.new_event_loop()
        fds = range(first_fd, os.dup(0))
        if os.fork() == 0:
            event_loop.adopt_after_fork(loop)
            loop.run_until_complete(asyncio.to_thread(int))
            loop.call_soon_threadsafe(int)
            loop.add_writer(1, int)
            os._exit(0)
        assert os.wait()[1] == 0
        assert fds and select.select(fds, [], [], 0)[0] == []
    """)


# ---- threads and processes


def test_the_fast_views_of_threads_follow_their_starts_and_ends(run_script):
    run_script("""
        import _thread, threading

        threads = threading._active
        assert _thread._count() == 0
        done = threading.Event()
        thread = threading.Thread(target=done.wait, daemon=True)
        thread.start()
        assert _thread._count() == 1
        assert list(threads.values()) == [threading.main_thread(), thread]
        done.set()
        thread.join()
        assert list(threads.values()) == [threading.main_thread()]
    """)


def test_a_thread_of_a_pool_is_busy_only_while_it_has_work():
    barrier = threading.Barrier(2, timeout=60)

    def work() -> None:
        barrier.wait()
        barrier.wait()

    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.current_thread).result()
        pool.submit(work)
        barrier.wait()
        was_busy = unfinished.is_busy(thread)
        # `is_busy` reads this variable only in the moment before the work begins, which a test cannot hit.
        frames = [frame for frame, _ in traceback.walk_stack(sys._current_frames()[thread.ident])]
        has_item = [bool(frame.f_locals.get("work_item")) for frame in frames if frame.f_code.co_name == "_worker"]
        barrier.wait()

        assert was_busy
        assert has_item == [True]
        eventually(lambda: not unfinished.is_busy(thread))


def test_the_helpers_of_process_pools_are_not_unfinished_work(run_script):
    run_script("""
        from concurrent.futures import ProcessPoolExecutor
        from multiprocessing import get_context, resource_tracker
        from joblib.externals import loky
        from tiflow.exec.worker.surroundings import unfinished

        resource_tracker.ensure_running()
        assert unfinished.children() and not unfinished.running_children()
        fork = get_context("fork")
        for pool in ProcessPoolExecutor(1, fork), loky.ProcessPoolExecutor(1, context=fork):
            with pool:
                pool.submit(int).result()
                assert unfinished.join_threads((), 0) == []
    """)


def test_a_spawned_child_cannot_submit_during_its_import_and_receives_functions_by_value(run_script):
    output = run_script("""
        import multiprocessing
        from tiflow.client.starting.batches import check_imported
        from tiflow.python.pickling import pickler

        try:
            check_imported()
        except RuntimeError:
            print("refused")
        if __name__ == "__main__":
            pickler.send_to_children()
            child = multiprocessing.get_context("spawn").Process(target=lambda: print(check_imported() or "allowed"))
            child.start()
            child.join()
    """)

    assert output.split() == ["refused", "allowed"]


def test_a_child_of_multiprocessing_runs_its_finalizers(run_script):
    output = run_script("""
        import multiprocessing.util

        def register():
            multiprocessing.util.Finalize(None, lambda: print("closed"), exitpriority=10)

        multiprocessing.get_context("fork").Process(target=register).start()
    """)

    assert output == "closed"


def test_an_exit_joins_threads_then_runs_exit_functions_and_then_closes_files(run_script, tmp_path: Path):
    run_script("""
        import atexit, threading
        from concurrent.futures import ThreadPoolExecutor
        from tiflow.python.exiting import exit_process

        def outlive_main_thread():
            threading.main_thread().join()
            file.write("thread ")

        file = open("log", "w")
        idle_pool = ThreadPoolExecutor()
        idle_pool.submit(int)
        atexit.register(file.write, "atexit")
        threading.Thread(target=outlive_main_thread).start()
        exit_process()
    """)

    assert (tmp_path / "log").read_text() == "thread atexit"


def test_a_worker_cleans_up_only_after_itself(run_script, tmp_path: Path):
    output = run_script("""
        import atexit, multiprocessing, os, time, weakref
        from tiflow.exec.worker.forking import exit_functions

        os.environ["TMPDIR"] = "files"
        os.makedirs("files/shared")
        shared_paths = exit_functions.TemporaryPaths()
        for name in "finalized", "own", "lock":
            os.makedirs(f"files/{name}")
        weakref.finalize(os, os.rmdir, "files/finalized")
        atexit.register(lambda: os.rmdir("files/lock"))
        atexit.register(lambda: os.rmdir("files/shared"))
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[60], daemon=True)
        child.start()
        exit_functions.leave_cleanup_to_server(shared_paths)
        weakref.finalize(os, os.rmdir, "files/own")
        print(multiprocessing.active_children())
        child.kill()
    """)

    assert output == "[]"
    assert {path.name for path in tmp_path.glob("files/*")} == {"finalized", "shared"}


def test_the_fast_functions_for_signals_agree_with_the_public_ones():
    handler = Mock()
    before = procs.set_handler(signal.SIGWINCH, handler)
    try:
        procs.set_mask(signal.SIG_BLOCK, [signal.SIGWINCH])
        signal.raise_signal(signal.SIGWINCH)
        handler.assert_not_called()
        procs.set_mask(signal.SIG_UNBLOCK, [signal.SIGWINCH])
        handler.assert_called_once()
        assert procs.get_handler(signal.SIGWINCH) is handler
        procs.set_handler(signal.SIGWINCH, procs.DEFAULT_HANDLER)
        assert signal.getsignal(signal.SIGWINCH) is signal.SIG_DFL
    finally:
        procs.set_handler(signal.SIGWINCH, before)


def test_a_bare_socket_receives_descriptors():
    sender, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with sender, closing(recipes._socket.socket(fileno=other_end.detach())) as receiver:
        socket.send_fds(sender, [b"recipe"], [sender.fileno()])
        data, (fd,) = recipes._receive(receiver)

        assert data == b"recipe"
        assert os.path.sameopenfile(fd, sender.fileno())
        os.close(fd)


# ---- the surroundings of a task


def test_the_fast_view_of_the_environment_is_shared_with_os_environ(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("COLOR", "red")
    assert environment.current[b"COLOR"] == b"red"

    environment.set_lasting({"COLOR": "blue"})
    assert os.environ["COLOR"] == "blue"


def test_the_file_of_a_handler_without_a_logger_is_found(tmp_path: Path):
    with closing(logging.FileHandler(tmp_path / "task.log")):
        assert sent_directory._log_files(f"{tmp_path}/") == {"task.log"}


def test_the_data_module_of_sysconfig_has_a_known_prefix(run_script):
    output = run_script("""
        import sys, sysconfig

        sysconfig.get_config_vars()
        print(*(name for name, module in sys.modules.items() if hasattr(module, "build_time_vars")))
    """)

    assert output.startswith("_sysconfigdata")


def test_a_finder_sees_through_the_import_system_who_imports(run_script, tmp_path: Path):
    (tmp_path / "executor").mkdir()
    (tmp_path / "executor/lent.py").touch()
    run_script("""
        import importlib.util, sys, tiflow
        from tiflow.exec.worker import env_imports

        sys.meta_path.append(env_imports._Lender(["executor"]))
        assert importlib.util.find_spec("lent") is None
        exec(compile("import lent", tiflow.__file__, "exec"))
    """)


def test_the_chain_of_an_unverified_server_is_read(tmp_path: Path):
    certificates.create_authority(tmp_path, days=1)
    tls = Tls(*certificates.issue(tmp_path, named("m0"), ["127.0.0.1"], days=1))
    context = tls.context(server_side=True)
    context.verify_mode = ssl.CERT_NONE
    with (
        context.wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True) as server,
        ThreadPoolExecutor() as pool,
    ):
        shown = pool.submit(shown_authorities, f"127.0.0.1:{server.getsockname()[1]}")
        with suppress(OSError):  # the client may hang up before the server has ended its handshake
            server.accept()[0].close()

    assert shown.result() == [Path(tls.ca_path).read_text()]


# ---- functions


def test_a_replay_compares_the_paths_in_a_closure():
    path = Path("input")

    assert closures.bound_values(lambda: path) == [path]


def test_bytecode_shows_the_globals_and_the_assigned_variables_of_a_function():
    assigned = read = 0

    def function() -> None:
        nonlocal assigned
        assigned = os.dup(read)

    assert constant_functions.global_names(function.__code__) == {"os"}
    assert closures.variables(function) == [("assigned", 0, True), ("read", 0, False)]


@pytest.mark.parametrize(("source", "problem"), [("lock", "global Lock"), ("tiflow.Canceled", "expects tiflow")])
def test_bytecode_shows_the_mistakes_of_an_async_workflow(source: str, problem: str):
    variables = {"lock": asyncio.Lock(), "tiflow": tiflow}
    function = eval(f"lambda: {source}", variables)

    with pytest.raises(FailedPrecondition, match=problem):
        async_mistakes.check_function(function.__code__, variables)
