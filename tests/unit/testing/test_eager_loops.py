"""The event loops in which eager mode runs async calls."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import pytest
import sqlalchemy as sa
from asgiref.sync import async_to_sync, sync_to_async
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import tiflow
from tiflow.sqlalchemy import Outbox
from tiflow.testing import eager, eager_loops

loops = []  #: the loop of each call of `note`


@pytest.fixture(autouse=True)
def _forget_loops():
    loops.clear()


@tiflow.task
async def note():
    await asyncio.to_thread(int)
    loops.append(asyncio.get_running_loop())


@tiflow.task
async def nested():
    await (await note.astart())
    await (await note.options(delay=1).astart())
    await asyncio.to_thread(note.start)


@tiflow.task
def plain():
    note.start()


@tiflow.workflow
def steps():
    note()
    with threading.Lock():  # the function is paused instead of replayed
        tiflow.sleep("1d")
        note()
    note.submit().result()
    nested()


@tiflow.workflow
async def async_steps():
    await note()
    await asyncio.gather(note(), nested())


@tiflow.workflow
def listener():
    request = tiflow.request("go").result()
    note()
    request.reply(1)
    try:
        tiflow.signal("more").result()
        note()
        tiflow.sleep("1d")
    except tiflow.Canceled:
        note()


WAYS = [note, nested, plain, steps, async_steps]


def test_a_plain_test_has_one_loop_and_leaves_nothing():
    threads = set(threading.enumerate())
    with eager():
        for function in WAYS:
            function.start().result()
        assert async_to_sync(asyncio.sleep)(0, "done") == "done"
        with ThreadPoolExecutor(4) as pool:
            assert len(list(pool.map(lambda _: plain.start().result(), range(8)))) == 8

    (loop,) = set(loops)
    assert loop.is_closed()
    for thread in set(threading.enumerate()) - threads:
        thread.join(30)
        assert not thread.is_alive()


@pytest.mark.parametrize("function", WAYS, ids=lambda function: function.__name__)
async def test_calls_run_in_the_loop_that_awaits_them(function):
    with eager() as client:
        await (await function.astart())
        await (await function.options(delay="1h").astart())
        await function.options(delay="1h").astart()
        await asyncio.to_thread(client.skip_time, "2d")

    assert set(loops) == {asyncio.get_running_loop()}


async def test_messages_to_a_workflow_run_its_steps_in_the_loop(tiflow_eager):
    job = listener.start()
    assert await job.aask("go") == 1
    await job.asignal("more")
    await job.acancel()

    assert loops == [asyncio.get_running_loop()] * 3


async def test_many_coroutines_can_wait_at_once(tiflow_eager):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    await asyncio.gather(*(note.astart() for _ in range(20)))
    await asyncio.gather(*[await note.options(delay=1 + number % 3).astart() for number in range(120)])

    assert loops == [asyncio.get_running_loop()] * 140


def new_app():
    app = FastAPI()

    @app.get("/plain")
    def in_thread():
        note.start()

    @app.get("/async")
    async def in_loop():
        loops.append(asyncio.get_running_loop())
        await note.astart()
        await note.options(delay="1h").astart()

    return app


def test_calls_run_in_the_loop_of_a_test_client(tiflow_eager):
    with TestClient(new_app()) as web:
        web.get("/plain")
        web.get("/async")
        tiflow_eager.skip_time()

    assert loops == loops[:1] * 4


async def test_calls_run_in_the_loop_of_an_asgi_transport(tiflow_eager):
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(new_app()), base_url="http://app") as web:
        await web.get("/plain")
        await web.get("/async")

    assert loops == [asyncio.get_running_loop()] * 3


async def test_the_commit_of_an_async_session_runs_its_calls_in_its_loop(tiflow_eager, tmp_path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    outbox = Outbox(engine, sa.MetaData(), key="key")
    async with engine.begin() as connection:
        await connection.run_sync(outbox.table.create)
    async with AsyncSession(engine) as session, session.begin():
        await outbox.astart(session, nested)
        await outbox.astart(session, async_steps)
    await engine.dispose()

    assert loops == [asyncio.get_running_loop()] * 8


class KeepAlive(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


async def test_a_shared_client_works_unless_the_test_blocks_its_loop(tiflow_eager):
    @tiflow.task
    async def fetch():
        return (await http.get(f"http://127.0.0.1:{server.server_port}/")).status_code

    with ThreadingHTTPServer(("127.0.0.1", 0), KeepAlive) as server:
        server.handle_error = lambda *_: None
        threading.Thread(target=server.handle_request, daemon=True).start()  # accepts only one connection
        async with httpx2.AsyncClient(trust_env=False, timeout=30) as http:
            assert await fetch() == await (await fetch.astart()) == 200
            with pytest.raises(RuntimeError, match=r"write `await f\.astart"):
                fetch.start().result()


async def test_a_blocked_loop_never_makes_a_call_hang(tiflow_eager, monkeypatch):
    @tiflow.task
    async def blocking():
        await note.submit()

    await note.astart()
    await blocking.submit()
    monkeypatch.setattr(eager_loops, "POLLS_MAX", 1)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(note.start).result()

    assert [loop is asyncio.get_running_loop() for loop in loops] == [True, False, False]


async def test_an_exit_fails_only_its_call(tiflow_eager):
    @tiflow.task
    async def leave():
        sys.exit(3)

    assert (await (await leave.astart()).ainfo()).state == "failed"


def test_the_asyncio_tasks_that_a_call_leaves_are_canceled(tiflow_eager):
    left = []

    @tiflow.task
    async def careless():
        left.append(asyncio.create_task(asyncio.Event().wait()))

    careless.start()
    assert left[0].cancelled()


def test_async_queries_run_in_the_thread_of_the_test(tiflow_eager):
    @tiflow.task
    async def query(depth):
        assert "django.db" not in sys.modules or await sync_to_async(threading.get_ident)() == thread
        if depth:
            await (await query.astart(depth - 1))

    thread = threading.get_ident()
    query.start(2).result()
    tiflow.workflow(lambda: query(1)).start().result()


def test_the_loops_are_the_same_with_django():
    """Eager mode then uses the threads of asgiref, and an import cannot be undone."""
    code = "import sys, django.db, pytest; sys.exit(pytest.main(sys.argv[1:]))"
    subprocess.run([sys.executable, "-c", code, __file__, "-k", "not django"], check=True, timeout=300)
