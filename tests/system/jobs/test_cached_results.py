"""`tiflow.cached` on a cluster that archives each job at once. The tasks note their runs in a file."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import steps_of
from tests.support.cluster import Cluster, eventually
from tests.support.old_cluster.generate import blob_files
from tiflow.errors import InvalidArgument

pytestmark = pytest.mark.tier(2)

LONG_S = 60
TASKS = """
import asyncio, os, time

def note(directory, value):
    with open(f"{directory}/runs", "a") as file:
        print(value, file=file)

@tiflow.task(keep="30d")
def compute(directory, value):
    note(directory, value)
    while os.path.exists(f"{directory}/hold"):
        time.sleep(0.02)
    if os.path.exists(f"{directory}/down"):
        raise ConnectionError("the provider is down")
    return [value, tiflow.current().headers.get("tenant"), os.environ["EDITION"]]

@tiflow.task
def large(directory):
    note(directory, "large")
    return os.urandom(1 << 20)

@tiflow.task(unique="only")
def alone(): ...

@tiflow.task
def echo(value):
    return value

@tiflow.workflow
def report(directory, values, waits=False):
    jobs = [tiflow.cached(compute).start(directory, echo.submit(value)) for value in values]
    if waits:
        tiflow.signal("go").result()
    return [job.result()[0] for job in jobs]

@tiflow.workflow
async def async_report(directory, values):
    async def one(value):
        return await echo((await (await tiflow.cached(compute).astart(directory, value)))[0])
    return await asyncio.gather(*map(one, values))

@tiflow.workflow
def falls_back(directory):
    try:
        value = tiflow.cached(compute).start(directory, 1).result()
    except ConnectionError:
        value = echo("fallback")
    return [value, compute(directory, 2)[0]]

@tiflow.workflow
def vouches(directory):
    tiflow.signal("go").result()
    return tiflow.cached(compute, version=1).start(directory, 1).result()[2]

@tiflow.workflow
def size(directory):
    return len(tiflow.cached(large).start(directory).result())
"""


class Shop:
    def __init__(self, cluster: Cluster, root: Path) -> None:
        self.cluster, self.client, self._root = cluster, cluster.client(), root
        self.edition = 0
        self.deploy()

    def deploy(self) -> None:
        self.edition += 1
        self.client.apps.deploy(write_app(self._root, TASKS, settings=f'env.EDITION = "{self.edition}"'))

    def __getattr__(self, name: str) -> Any:
        return self.client.function(f"shop/{name}")


@pytest.fixture(scope="module", params=["0s", "1h"], ids=["archived", "in-memory"])
def shop(request, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with Cluster(1, 2, 4, master_config={"metadata": {"retention": request.param}}) as cluster:
        yield Shop(cluster, tmp_path_factory.mktemp("app"))


@pytest.fixture
def place(tmp_path: Path) -> str:
    (tmp_path / "runs").touch()
    return str(tmp_path)


def runs(place: str) -> list[str]:
    return sorted(Path(place, "runs").read_text().split())


def test_fifty_callers_and_some_workflows_share_one_run(shop: Shop, place: str):
    Path(place, "hold").touch()
    clients = [shop.cluster.client() for _ in range(5)]
    workflows = [shop.report.start(place, [7]) for _ in range(3)]
    with ThreadPoolExecutor(50) as threads:
        jobs = list(
            threads.map(lambda one: tiflow.cached(one.function("shop/compute")).start(place, 7), clients * 10)
        )
    Path(place, "hold").unlink()

    assert tiflow.gather(workflows, timeout=LONG_S) == [[7]] * 3
    assert {job.id for job in jobs} == {tiflow.cached(shop.compute).start(place, 7).id}
    assert runs(place) == ["7"]


def test_only_a_success_is_cached(shop: Shop, place: str):
    compute = tiflow.cached(shop.compute)
    Path(place, "down").touch()
    failed = []
    for _ in range(6):
        failed.append(compute.start(place, 1))
        assert failed[-1].wait(LONG_S).state == "failed"
    Path(place, "down").rename(f"{place}/hold")
    canceled = compute.start(place, 1)
    eventually(lambda: len(runs(place)) == 7, LONG_S)
    canceled.cancel()
    deleted = compute.start(place, 1)
    canceled.wait(LONG_S)
    Path(place, "hold").unlink()
    deleted.result(LONG_S)
    assert not compute.start(place, 1).is_new
    eventually(lambda: deleted.delete() or True, retry=(tiflow.errors.Unavailable,))

    last = compute.start(place, 1)

    assert (last.is_new, last.result(LONG_S)[0], len(runs(place))) == (True, 1, 9)
    assert [shop.client.job(job.id).info().state for job in failed] == ["failed"] * 6


@pytest.mark.parametrize("workflow", ["report", "async_report"])
def test_one_retry_of_a_run_computes_all_its_failed_jobs_again(shop: Shop, place: str, workflow: str):
    tiflow.cached(shop.compute).start(place, 2).result(LONG_S)
    Path(place, "down").touch()
    run = getattr(shop, workflow).start(place, [2, 1, 3])
    assert "the provider is down" in run.wait(LONG_S).error
    eventually(lambda: not shop.client.jobs(function="shop/compute", state=["waiting", "running"]), LONG_S)
    Path(place, "down").unlink()

    run.retry()

    assert run.result(LONG_S) == [2, 1, 3]
    assert runs(place) == ["1", "1", "2", "3", "3"]


def test_a_replay_never_decides_again_but_a_retry_computes_a_deleted_job(shop: Shop, place: str):
    run = shop.report.start(place, [1], waits=True)
    eventually(lambda: runs(place), LONG_S)
    job = tiflow.cached(shop.compute).start(place, 1)
    job.result(LONG_S)
    eventually(lambda: job.delete() or True, retry=(tiflow.errors.Unavailable,))
    run.signal("go")
    assert "deleted" in run.wait(LONG_S).error

    run.retry()

    assert (run.result(LONG_S), runs(place)) == ([1], ["1", "1"])


def test_a_retry_keeps_a_failure_to_which_the_run_has_reacted(shop: Shop, place: str):
    Path(place, "down").touch()
    run = shop.falls_back.start(place)
    assert run.wait(LONG_S).state == "failed"
    Path(place, "down").unlink()

    run.retry()

    assert (run.result(LONG_S), runs(place)) == (["fallback", 2], ["1", "2", "2"])


def test_a_deploy_ends_the_results_unless_the_user_vouches_for_the_code(shop: Shop, place: str):
    def editions() -> list[int]:
        tasks = (tiflow.cached(shop.compute, version=version) for version in (None, 1, shop.edition + 1))
        return [int(task.start(place, 1).result(LONG_S)[2]) for task in tasks]

    first = shop.edition
    assert editions() == [first] * 3
    shop.deploy()
    assert editions() == [first + 1, first, first + 1]


def test_an_older_run_does_not_vouch_for_newer_code(shop: Shop, place: str):
    old, run = shop.edition, shop.vouches.start(place)
    eventually(lambda: steps_of(run), LONG_S)
    shop.deploy()
    run.signal("go")
    assert run.result(LONG_S) == str(old + 1)

    shop.client.apps.rollback("shop")

    assert tiflow.cached(shop.compute, version=1).start(place, 1).result(LONG_S)[2] == str(old)
    shop.deploy()


@pytest.mark.parametrize("version", [None, 1])
def test_a_rollback_returns_no_result_that_the_withdrawn_code_has_computed(shop: Shop, place: str, version):
    old, compute = shop.edition, tiflow.cached(shop.compute, version=version)
    shop.client.apps.pause("shop")
    waiting = compute.start(place, 1)
    shop.deploy()
    shop.client.apps.resume("shop")
    assert waiting.result(LONG_S)[2] == str(old + 1)

    shop.client.apps.rollback("shop")

    assert compute.start(place, 1).result(LONG_S)[2] == str(old)
    shop.deploy()


def test_types_and_tenants_count_but_ids_of_requests_do_not(shop: Shop, place: str):
    def start(value: object, **headers: str) -> tiflow.Job[Any]:
        return tiflow.cached(shop.compute.options(headers=headers)).start(place, value)

    jobs = [start(1), start(1.0), start(True), start(1, tenant="a"), start(1, tenant="b")]

    assert [repr(job.result(LONG_S)[:2]) for job in jobs] == [
        "[1, None]",
        "[1.0, None]",
        "[True, None]",
        "[1, 'a']",
        "[1, 'b']",
    ]
    assert start(1, **{"tenant": "a", "x-request-id": "7", "baggage": "sentry-release=1"}).id == jobs[3].id


def test_a_caller_shares_results_but_cannot_plant_one(shop: Shop, place: str, monkeypatch):
    web = shop.cluster.client(token=shop.client.tokens.create(f"web-{os.urandom(4).hex()}", "caller"))
    of_web, honest = web.function("shop/compute"), tiflow.cached(shop.compute)
    job = tiflow.cached(of_web, keep="1000d").start(place, 1)
    assert honest.start(place, 1).id == job.id
    job.result(LONG_S)
    eventually(lambda: shop.client.job(job.id).delete() or True, retry=(tiflow.errors.Unavailable,))

    rows = [{"a": 1, "b": 2}, {"b": 2, "a": 1}]
    ids = [[tiflow.cached(one).start(place, row).id for row in rows] for one in (of_web, shop.compute)]
    assert (ids[0], len(set(ids[0]))) == (ids[1], 2)

    dated = [{"a": date.min, "b": 2}, {"b": 2, "a": date.min}]
    assert len({tiflow.cached(of_web).start(place, row).id for row in dated}) == 2

    planted = [of_web.options(id=job.id).start(place, 2)]
    ignoring = {"tenant": "evil", "tiflow-correlation-headers": "tenant"}
    planted.append(tiflow.cached(of_web.options(headers=ignoring)).start(place, 1))
    with monkeypatch.context() as patch:
        real = tiflow.sdk.cached.with_arguments
        patch.setattr(tiflow.sdk.cached, "with_arguments", lambda request, *_: real(request, (place, 1), {}))
        planted.append(tiflow.cached(of_web).start(place, 3))

    tiflow.gather(planted, timeout=LONG_S)
    assert honest.start(place, 1).result(LONG_S)[:2] == [1, None]


def test_the_masters_refuse_what_has_no_key(shop: Shop):
    with pytest.raises(InvalidArgument, match="needs a task without unique"):
        tiflow.cached(shop.alone).start()
    with pytest.raises(InvalidArgument, match="and no workflow"):
        tiflow.cached(shop.size).start("")
    with pytest.raises(InvalidArgument, match="no exact digest"):
        tiflow.cached(shop.echo).start(shop.echo.start(1))


def test_a_killed_executor_does_not_split_the_callers(shop: Shop, place: str):
    Path(place, "hold").touch()
    first = tiflow.cached(shop.compute).start(place, 1)
    eventually(lambda: runs(place), LONG_S)
    for name in shop.cluster.executors:
        shop.cluster.kill_host(name)

    second = tiflow.cached(shop.compute).start(place, 1)
    Path(place, "hold").unlink()
    for name in shop.cluster.executors:
        shop.cluster.restart(name)

    assert (second.id, second.result(LONG_S)[0]) == (first.id, 1)


def test_a_large_value_that_has_expired_is_computed_again(new_cluster, place: str, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=2, master_config={"metadata": {"retention": "0s"}})
    shop = Shop(cluster, tmp_path / "app")
    assert shop.size.start(place).result(LONG_S) == 1 << 20
    first = tiflow.cached(shop.large).start(place)
    assert not first.is_new
    cluster.close_clients()
    cluster.kill_host("e1")
    cluster.kill("m1")
    for path in blob_files(cluster, "*"):  # as when the project needs the room
        if path.stat().st_size >= 1 << 20:
            path.unlink()
    cluster.restart("m1")
    cluster.restart("e1")
    shop.client = cluster.client()

    second = tiflow.cached(shop.large).start(place)

    assert (second.id, len(second.result(LONG_S))) == (f"{first.id}-2", 1 << 20)
    assert (shop.size.start(place).result(LONG_S), runs(place)) == (1 << 20, ["large"] * 2)


SCRIPT = """
import dataclasses, enum, logging, sys, pydantic, pytest, tiflow, helper

RATE = int(sys.argv[1])
log = logging.getLogger("shop")

class Size(enum.Enum):
    SMALL = 1

class Order(pydantic.BaseModel):
    count: int = 1

@dataclasses.dataclass
class Basket:
    fruits: set

    @property
    def weight(self):
        return sum(fruit in {"apple", "pear", "plum", "fig"} for fruit in self.fruits) * WEIGHT

@tiflow.task
def price(basket):
    import lazy
    log.debug("%s %s", Size.SMALL, Order())
    return basket.weight * RATE + helper.FEE + lazy.tax()

@tiflow.workflow
def order():
    job = tiflow.cached(price).start(Basket({"apple", "pear", "plum"}))
    return job.result(), job.id

def with_tip(amount): ...

with tiflow.connect():
    with pytest.raises(tiflow.errors.InvalidArgument, match="no exact digest"):
        tiflow.cached(price).start(with_tip)
    job = tiflow.cached(price).start(Basket({"apple", "pear"}))
    print(job.result(), job.is_new, *order.start().result())
"""


def test_a_script_keeps_its_results_until_its_code_changes(new_cluster, tmp_path: Path):
    cluster, ids = new_cluster(masters=1, executors=1, slots=2), []

    def run(rate: int = 1, fee: int = 0, weight: int = 1, seed: int = 1, tax: int = 0) -> str:
        (tmp_path / "helper.py").write_text(f"FEE = {fee}")
        (tmp_path / "lazy.py").write_text("def tax():\n    from taxes import TAX\n    return TAX")
        (tmp_path / "taxes.py").write_text(f"TAX = {tax}")
        (tmp_path / "script.py").write_text(SCRIPT.replace("WEIGHT", str(weight)))
        env = os.environ | cluster.client_environment()
        env |= {"PYTHONHASHSEED": str(seed), "PYTHONDONTWRITEBYTECODE": "1"}
        argv = [sys.executable, "script.py", str(rate)]
        *words, job_id = subprocess.check_output(argv, cwd=tmp_path, env=env, text=True).split()
        ids.append(job_id)
        return " ".join(words)

    assert [run(), run(seed=2), run(rate=2), run(fee=10), run(weight=5), run(tax=100)] == [
        "2 True 3",
        "2 False 3",
        "4 True 6",
        "12 True 13",
        "10 True 15",
        "102 True 103",
    ]
    assert ids[0] == ids[1]


#: The first lines find two packages as `pip install -e` does, without a directory in sys.path.
WITH_EDITABLE_PACKAGES = """
import importlib.machinery, sys, tiflow

class Finder:
    def find_spec(name, path=None, target=None):
        return importlib.machinery.PathFinder.find_spec(name, [sys.argv[1]]) if name in ("prices", "taxes") else None

sys.meta_path.append(Finder)
import prices

print(tiflow.cached(prices.price).start().result(60))
"""


def test_an_edit_of_an_editable_package_ends_its_results(new_cluster, tmp_path: Path):
    cluster, source = new_cluster(masters=1, executors=1, slots=1), tmp_path / "source"
    (source / "taxes").mkdir(parents=True)  # a namespace package

    def run(price: int, tax: int) -> int:
        code = f"import tiflow\n@tiflow.task\ndef price():\n    import taxes.eu\n    return {price} + taxes.eu.TAX"
        (source / "prices.py").write_text(code)
        (source / "taxes/eu.py").write_text(f"TAX = {tax}")
        env = os.environ | cluster.client_environment() | {"PYTHONDONTWRITEBYTECODE": "1"}
        argv = [sys.executable, "-P", "-c", WITH_EDITABLE_PACKAGES, source]
        return int(subprocess.check_output(argv, cwd=tmp_path, env=env, text=True))

    assert [run(1, 0), run(20, 0), run(20, 300)] == [1, 20, 320]
