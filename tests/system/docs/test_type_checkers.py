"""mypy and pyright accept the code of the README and the tutorials, and infer the types of results."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import REPOSITORY
from tests.support.images import require

PYRIGHT = "pyright@1.1.406"
BLOCK = re.compile(r"(?:Save this as\s+`(\w+\.py)`:\n\n)?```python\n(.*?)```", re.DOTALL)
#: Both checkers report a `type: ignore` that is not needed, so each such line must be an error.
PROGRAM = """
import asyncio
import concurrent.futures
from datetime import timedelta
from typing import assert_type

import tiflow
from tiflow import Future, Job

@tiflow.task{options}
{prefix}def text(number: int) -> str:
    return str(number)

@tiflow.workflow{workflow_options}
def flow(number: int) -> bytes:
    tiflow.signal("go").exception(timeout=timedelta(days=1))
    return bytes(number)

@tiflow.workflow{workflow_options}
async def async_flow(number: int) -> str:
    return await text.submit(number)

@tiflow.task(batch_size=10, batch_wait="2s", retries=1)
{prefix}def embed(texts: list[str]) -> list[list[float]]:
    return [[1.0] for _ in texts]

@tiflow.task(batch_size=10)
{prefix}def parse(texts: list[str]) -> list[int | Exception]:
    return [ValueError(text) for text in texts]

@tiflow.task(batch_size=10)
{prefix}def insert(rows: list[int]) -> None: ...

async def main() -> None:
    assert_type(insert.start(1), Job[None])
    assert_type(embed.start("one"), Job[list[float]])
    assert_type(embed.options(priority=1).map(["one"]), list[Future[list[float]]])
    assert_type({wait}parse("1"), int)
    embed.start(["one"])  # type: ignore
    assert_type(await async_flow(1), str)
    assert_type(async_flow.submit(1), Future[str])
    assert_type(async_flow.options(id="a").start(1), Job[str])
    assert_type(await async_flow.astart(1), Job[str])
    assert_type({wait}text(1), str)
    assert_type(text.submit(1), Future[str])
    assert_type(text.submit(1).result("1m"), str)
    assert_type(text.map([1]), list[Future[str]])
    assert_type(text.start(1), Job[str])
    assert_type(text.start(1).result(timedelta(1)), str)
    assert_type(await text.astart(1), Job[str])
    assert_type(text.start_map([1]), Job[list[str]])
    assert_type(text.options(retries=2).submit(1), Future[str])
    assert_type(text.options(delay=timedelta(1), timeout="1m").start(1), Job[str])
    assert_type(await text.submit(1), str)
    assert_type(await text.start(1), str)
    assert_type(await asyncio.gather(*text.map([1])), list[str])
    assert_type(tiflow.gather(text.map([1]), timeout="1m"), list[str])
    assert_type(tiflow.gather([text.start(1)]), list[str])
    assert_type(tiflow.gather([text.submit(1), text.start(1)]), list[str])
    assert_type(tiflow.gather(text.map([1]), return_exceptions=True), list[str | BaseException])
    assert_type(tiflow.gather([concurrent.futures.Future[int]()]), list[int])
    assert_type(next(tiflow.as_completed(text.map([1]))), Future[str])
    assert_type(tiflow.wait([text.start(1)]).done, set[Job[str]])
    assert_type(text.submit(1).as_arg(), str)
    assert_type(flow.options(id="a").start(1), Job[bytes])
    text.submit("one")  # type: ignore
    text.start("one")  # type: ignore
    text.options(retry=1)  # type: ignore
    flow.start("one")  # type: ignore
"""


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    for page in (REPOSITORY / "README.md", *(REPOSITORY / "docs/start").glob("*.md")):
        for number, (name, code) in enumerate(BLOCK.findall(page.read_text())):
            default_name = f"{page.stem.replace('-', '_')}_{number}.py"
            (tmp_path / (name or default_name)).write_text(code)
    assert {"README_0.py", "primes.py", "shop.py"} <= {path.name for path in tmp_path.iterdir()}
    plain = PROGRAM.format(prefix="", wait="", options="(retries=1)", workflow_options="")
    (tmp_path / "plain.py").write_text(plain)
    awaited = PROGRAM.format(prefix="async ", wait="await ", options="", workflow_options="(keep='1d')")
    (tmp_path / "awaited.py").write_text(awaited)
    return sorted(tmp_path.glob("*.py"))


def check(*argv: str | Path) -> None:
    done = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.tier(3)
def test_mypy(files: list[Path]):
    # With the project's settings, mypy reuses the cache of `make check`. The docs have no annotations.
    allowed = ("--disable-error-code=no-untyped-def", "--disable-error-code=no-untyped-call")
    check(sys.executable, "-m", "mypy", *allowed, *files)


@pytest.mark.tier(3)
def test_pyright(files: list[Path], tmp_path: Path):
    require("npx", tier=2)
    settings = f'[tool.pyright]\nextraPaths = ["{REPOSITORY}"]\nreportUnnecessaryTypeIgnoreComment = "error"\n'
    (tmp_path / "pyproject.toml").write_text(settings)
    check("npx", "--yes", PYRIGHT, "--project", tmp_path, "--pythonpath", sys.executable)
