"""The example of the FastAPI guide whose handlers and tasks share an async engine."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import REPOSITORY, SLOWDOWN
from tests.support.postgresql import running_postgresql

EXAMPLE = REPOSITORY / "examples/fastapi-orders"
MORE_TESTS = """

@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_steps_and_nested_calls_share_the_engine(tiflow_eager, anyio_backend):
    import tiflow
    from orders import place_order

    @tiflow.task
    async def place():
        return (await place_order("eve"))["id"]

    @tiflow.workflow
    def flow():
        order_id = place()
        tiflow.sleep("1d")
        write_receipt.submit(order_id).result()

    async with lifespan(app):
        await (await flow.astart())


@pytest.mark.asyncio
async def test_a_blocking_start_names_the_remedy(tiflow_caller):
    async with lifespan(app):
        with pytest.raises(Exception, match=r"write `await f.astart"):
            write_receipt.options(retries=0).start(1).result()
"""


def test_its_tests_pass_in_eager_mode_on_postgresql(tmp_path: Path):
    root = shutil.copytree(EXAMPLE, tmp_path / "orders")
    with (root / "test_orders.py").open("a") as tests:
        tests.write(MORE_TESTS)
    with running_postgresql("asyncpg") as url:
        env = os.environ | {"DATABASE_URL": url, "OUTBOX_KEY": "test"}
        subprocess.run([sys.executable, "-m", "pytest"], cwd=root, env=env, check=True, timeout=120 * SLOWDOWN)


def test_the_guide_shows_its_code():
    guide = (REPOSITORY / "docs/guides/fastapi.md").read_text()
    code, tests = re.findall(r"```python fragment\n(.*?)```", guide, re.DOTALL)

    assert code in (EXAMPLE / "orders.py").read_text()
    assert tests in (EXAMPLE / "test_orders.py").read_text()
