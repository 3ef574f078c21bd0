"""A user's program for test_client_only_package.py. It starts in the directory that `make_project` writes."""

import asyncio
import os
import pkgutil
from importlib import import_module
from pathlib import Path

from shop.prices import price

import tiflow
import tiflow.client


@tiflow.task(working_dir=".")
def read(path: Path):
    return price(), path.stat().st_size, path.parent, sorted(str(one) for one in Path("shop").rglob("*.*"))


@tiflow.task(selectors=["python~3.*"])
def double(value):
    print("doubling")
    return value * 2


async def with_asyncio():
    return await (await double.astart(1))


def refusal(function, *args, **options) -> str:
    try:
        function(*args, **options)
    except tiflow.errors.Rejected as error:
        return str(error)
    raise AssertionError(f"{function} was not refused")


for module in pkgutil.walk_packages(tiflow.client.__path__, "tiflow.client."):
    if module.name != "tiflow.client.shipping.stale_lock":  # optional
        import_module(module.name)

with tiflow.connect() as client:
    large = os.urandom(2 << 20)
    with client.executor(working_dir=".", inputs=["data/**/*.bin"]) as pool:
        found = pool.submit(read, Path("data", "deep", "large.bin")).result()
    assert read.submit(Path("main.py")).result()[0] == 7
    assert found[:3] == (7, 9 << 20, Path("data", "deep")), found
    assert [one for one in found[3] if "pycache" not in one] == ["shop/prices.py"], found
    assert double.submit(tiflow.put(large)).result() == large * 2
    assert tiflow.gather([double.submit(1), double.submit(2)], progress=True) == [2, 4]
    with client.executor(selectors=["python~3.*"]) as pool:
        assert list(pool.map(abs, [-1, -2])) == [1, 2]
    with client.executor(working_dir=".", packages="pyproject.toml") as pool:
        assert pool.submit(price).result() == 7
    job = client.start(tiflow.load_job("job.toml"))
    assert [one.strip() for one in job.results()] == ["9437184 data/deep/large.bin"]
    assert tiflow.command(["/bin/pwd"], cwd="/usr", result="stdout").start().result() == "/usr\n"
    client.schedules.create("nightly", tiflow.load_job("nightly.toml"), cron="@daily")
    client.schedules.delete("nightly")
    assert job.id in [one.id for one in client.jobs()]
    assert client.admin.diagnose().reached
    assert asyncio.run(with_asyncio()) == 2

for name in [name for name in os.environ if name.startswith("TIFLOW_")]:
    del os.environ[name]
print(refusal(tiflow.connect, local=True))
