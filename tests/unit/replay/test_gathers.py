"""The first workflow of a process may begin in a coroutine, such as an async test or the cell of a notebook."""

import subprocess
import sys

PROGRAM = """
import asyncio

async def main():
    from tiflow.replay.gathers import GatherFuture
    assert type(asyncio.gather(asyncio.sleep(0))) is GatherFuture

asyncio.run(main())
"""


def test_the_module_can_be_imported_while_a_loop_runs():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
