"""Worker processes serve one program, in all of its jobs."""

from itertools import count

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.exec.fake_leader import python
from tiflow.python import code
from tiflow.spec.model import GroupSpec, Program

APP = """
import asyncio, contextvars, os
BORN, TENANT, LOOPS = os.urandom(8).hex(), contextvars.ContextVar("tenant"), []
TENANT.set("nobody")
def born(_): return BORN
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
    placements = count(1)

    async def run(function: str, program: str = "a", sent: bytes = b"", **fields):
        placement = next(placements)
        assignment = python(placement, f"app:{function}", 2, path=[tmp_path])
        group = msgpack.decode(assignment.group, type=GroupSpec)
        work = replace(group.work, program=Program(program), code=sent)
        assignment.group = msgpack.encode(replace(group, work=work, **fields))
        leader.assign(assignment)
        await leader.until(lambda: len(leader.ends(placement)) == 2)
        return list(leader.results(placement).values())

    return run


async def test_only_jobs_of_one_program_share_a_process(start, leader, run):
    await start(leader)

    first = await run("born")

    assert await run("born", "b") != first
    assert len({*first, *await run("born", isolated=True)}) == 3
    await run("born", keep_warm_ms=0)
    assert await run("born") != first
    assert await run("born") == await run("born")


async def test_a_warm_process_never_runs_another_version_of_a_module(start, leader, run, tmp_path):
    await start(leader)
    sent = code.encode("", b"", b"", code.pack({"app": ("app.py", APP.encode())}))

    assert await run("version") == [1, 1]
    (tmp_path / "app.py").write_text(APP.replace("return 1", "return 20"))
    assert await run("version") == [20, 20]
    assert await run("version", sent=sent) == [1, 1]
    assert await run("version") == [20, 20]


async def test_setup_variables_context_and_event_loop(start, leader, run):
    await start(leader)

    found = await run("variables", setup="boot:up", resources={"cpu": 2_000}, env={"MKL_NUM_THREADS": "5"})

    assert found == [["False", "2", "5"]] * 2
    assert await run("tenant") == [["nobody", 1, 1]] * 2
