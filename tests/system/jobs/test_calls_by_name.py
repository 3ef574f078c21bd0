"""Calls by name, as a web process and the command line make them while their app is deployed again and again."""

import dataclasses
import functools
import importlib
import os
import subprocess
import sys
from datetime import date
from decimal import Decimal
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Unavailable
from tiflow.types import Deployment

pytestmark = pytest.mark.tier(2)

TASKS = """
import dataclasses, datetime, decimal, os
import tiflow

WORD = {word!r}

@dataclasses.dataclass
class {order}:
    price: decimal.Decimal

@tiflow.task
def {echo}(value=None):
    return value

@tiflow.task(env={{"OPTION": WORD}})
def where(*args):
    return [WORD, os.environ["OPTION"], os.getpid()]

@tiflow.task
def refund(order: str, day: datetime.date, item: {order} | None = None):
    return repr((order, day, item))

@tiflow.task
def nested():
    return where.start().id

@tiflow.workflow
def child():
    assert WORD != "broken"
    return where()[0]

@tiflow.workflow
def flow(day: datetime.date):
    tiflow.signal("go").result()
    return [day, where.submit().result()[0], child.submit().result()]
"""


@dataclasses.dataclass
class Shop:
    client: tiflow.Client
    directory: Path
    name: str

    def deploy(self, word: str = "one", order: str = "Order", echo: str = "echo", force: bool = False) -> Deployment:
        (self.directory / f"{self.name}.py").write_text(TASKS.format(word=word, order=order, echo=echo))
        (self.directory / "pyproject.toml").write_text(
            f'[tool.tiflow]\napp = "{self.name}"\nmodules = ["{self.name}"]\n'
        )
        return self.client.apps.deploy(self.directory, force=force)

    @property
    def tasks(self):
        return importlib.import_module(self.name)


@pytest.fixture
def shop(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    with tiflow.connect(cluster.master_addrs) as client:
        shop = Shop(client, tmp_path, f"shop{os.urandom(4).hex()}")
        shop.deploy()
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setenv("TIFLOW_APP", shop.name)
        yield shop
    sys.modules.pop(shop.name, None)


def test_calls_share_a_warm_process_until_a_deploy_replaces_it(shop: Shop):
    where = shop.tasks.where
    job = where.start()
    first = job.result()
    assert (job.info().function, len(job.info().version)) == (f"{shop.name}/where", 12)
    assert where.start(date.min, b"x" * 200_000).result() == first
    assert [row[:2] for row in where.start_map(iter(range(3)), ["a", "b", date.min]).result()] == [first[:2]] * 3
    assert shop.client.job(shop.tasks.nested.start().result()).info().function == f"{shop.name}/where"

    waiting = where.options(selectors=["never"]).start()
    shop.deploy("two")
    assert where.start().result()[:2] == ["two", "two"]
    assert waiting.info(spec=True).spec.task.env["OPTION"] == "two"
    waiting.cancel()
    eventually(lambda: not Path(f"/proc/{first[2]}").exists())


def test_jobs_are_listed_and_deleted_by_their_version(shop: Shop, cluster: Cluster):
    old = shop.tasks.where.start().wait()
    shop.deploy("two")
    new = shop.tasks.where.start().wait()

    assert [job.id for job in shop.client.jobs(version=old.version)] == [old.id]
    assert cluster.cli("job", "list", "-q", "--version", new.version).stdout.split() == [new.id]
    _, page = Http.of(cluster).send("GET", f"/api/v1/jobs?version={old.version}")
    assert [job["id"] for job in page["jobs"]] == [old.id]
    cluster.cli("job", "delete", "--all", "--yes", "--version", old.version, check=True)
    assert [job.id for job in shop.client.jobs(function=new.function)] == [new.id]


def test_many_calls_start_by_name_and_middleware_sees_each_of_them(shop: Shop, monkeypatch):
    class Recorder(tiflow.Middleware):
        def before_call(self, call) -> None:
            seen.append((call.method, call.args))

    seen = []
    monkeypatch.setattr("tiflow.python.middleware.installed", [Recorder()])
    values = [1, date.min, b"x" * 200_000]

    for echo in (shop.tasks.echo, shop.client.function(f"{shop.name}/echo")):
        assert tiflow.gather(echo.start_many(values)) == values

    assert seen == [("start", (value,)) for value in values] * 2


def test_mistakes_are_refused_at_the_start(shop: Shop):
    with pytest.raises(tiflow.NotFound, match="did you mean refund"):
        shop.client.function(f"{shop.name}/refnud").start()
    with pytest.raises(InvalidArgument, match="needs an argument for day"):
        shop.tasks.refund.start("a")
    with pytest.raises(InvalidArgument, match="sends no code"):
        shop.tasks.echo.start(lambda: 1)
    with pytest.raises(FailedPrecondition, match=r"write echo\.start"):
        shop.tasks.echo.submit(1)


def test_a_call_whose_function_or_class_is_gone_fails_and_can_be_retried(shop: Shop):
    order = shop.tasks.Order(Decimal(1))
    gate = tiflow.Limit(shop.name, concurrency=1)
    shop.tasks.echo.options(limit=gate).start().result()
    shop.client.limits.set(shop.name, paused=True)
    jobs = [task.options(limit=gate).start(order) for task in (shop.tasks.echo, shop.tasks.where)]
    assert shop.deploy("same classes").warnings == ()
    with pytest.raises(FailedPrecondition, match=r"would fail 2 of .*:Order was removed, renamed or moved"):
        shop.deploy(order="Purchase")
    deployment = shop.deploy(order="Purchase", echo="repeat", force=True)
    assert f"where: the class {shop.name}:Order was removed, renamed or moved; 1 of" in str(deployment.warnings)
    file = shop.directory / f"{shop.name}.py"
    file.write_text(file.read_text().replace("Purchase", "Order").replace("price:", "cost:"))
    dry_run = shop.client.apps.deploy(shop.directory, dry_run=True, force=True)
    assert ":Order has other fields; 1 of" in str(dry_run.warnings)
    shop.client.limits.set(shop.name, paused=False)
    for job, name in zip(jobs, ("echo: the app", "Order"), strict=True):
        with pytest.raises(tiflow.TaskFailed, match=name):
            job.result()
    shop.deploy("fixed")
    for job in jobs:
        job.retry()
    assert (jobs[0].result(), jobs[1].result()[0]) == (order, "fixed")


def test_a_workflow_and_its_children_keep_their_version_until_a_retry(shop: Shop):
    def suspended():
        job = shop.client.function(f"{shop.name}/flow")._start_words(["2026-03-01"], {})
        eventually(lambda: job.info(details=True).steps.total)  # a run that is only placed would get a new version
        return job

    first = suspended()
    shop.deploy("broken")
    second = suspended()
    assert shop.deploy("three").older_workflows == 2
    for job in (first, second):
        job.signal("go")
    assert first.result() == [date(2026, 3, 1), "one", "one"]
    assert second.wait().state == "failed"
    second.retry()
    assert second.result() == [date(2026, 3, 1), "broken", "three"]


def test_the_command_line_converts_arguments_by_type_hints(shop: Shop, cluster: Cluster):
    done = cluster.cli("job", "run", f"{shop.name}/refund", "4512e10", "day=2026-03-01", 'item={"price": 1.10}')
    assert "('4512e10', datetime.date(2026, 3, 1), Order(price=Decimal('1.10')))" in done.stdout
    large = "x" * 200_000
    assert shop.client.function(f"{shop.name}/echo")._start_words([large], {}).result() == large


def test_a_start_that_timed_out_can_be_repeated_with_the_id_of_its_error(shop: Shop):
    name = f"{shop.name}/echo"
    with tiflow.connect("127.0.0.1:1", timeout=0.2) as nowhere, pytest.raises(Unavailable) as raised:
        nowhere.function(name).start(1)
    echo = shop.client.function(name).options(id=raised.value.job_id)
    assert echo.start(1).uid == echo.start(1).uid
    with pytest.raises(AlreadyExists):
        echo.start(2)


@pytest.mark.parametrize("method", ["start", "start_map"])
@pytest.mark.parametrize("size", [1, 200_000])
def test_a_call_can_be_repeated_with_equal_arguments_that_are_encoded_differently(shop: Shop, method: str, size: int):
    echo = shop.client.function(f"{shop.name}/echo").options(id=f"{shop.name}-{method}-{size}", delay="1h")
    start, text = getattr(echo, method), "x" * size
    job = start([{"a": 1, "b": text}])
    assert start([{"b": text, "a": 1}]).uid == job.uid
    with pytest.raises(AlreadyExists, match=r"different arguments; get it with client\.job"):
        start([{"a": 2, "b": text}])
    job.cancel()


def test_a_forked_process_starts_a_call_that_outlives_it(shop: Shop, cluster: Cluster):
    script = f"""
import os, {shop.name} as tasks
tasks.echo.start(0)
if not os.fork():
    tasks.echo.options(id="{shop.name}", delay="1s").start(7)
    os.kill(os.getpid(), 9)
os.wait()
"""
    environment = os.environ | cluster.client_environment()
    subprocess.run([sys.executable, "-c", script], cwd=shop.directory, env=environment, check=True, timeout=60)
    assert shop.client.job(shop.name).result() == 7


def test_a_task_that_is_made_from_a_deployed_one_loses_neither_options_nor_a_wrapper(shop: Shop):
    echo = shop.tasks.echo
    for function in (echo.function, f"{shop.name}:echo"):
        assert tiflow.task(function, priority=7).start().info(spec=True).spec.priority == 7

    @functools.wraps(echo)
    def doubled(value):
        return 2 * echo(value)

    with pytest.raises(InvalidArgument, match="would skip"):
        tiflow.task(doubled).start(1)


NESTING = """
import os, pathlib
from tiflow.python import running

def set_up():
    global IS_SET_UP
    IS_SET_UP = True

@tiflow.task(concurrency=1, env={"OWN": "own"})
def leaf(_):
    spec = running.task_spec
    selectors = [one.key for one in spec.selectors if one.key == "absent"]
    limits = [use.limit.name for use in spec.limits]
    data = pathlib.Path("data.txt").read_text()
    return IS_SET_UP, os.environ["MODE"], data, spec.work.program.id, selectors, limits

@tiflow.task
def mapping(x):
    return tiflow.gather(leaf.map([x, b"x" * 300_000]))[1]

@tiflow.task(calls_per_worker=5)
async def awaiting(x):
    return await mapping.submit(x)

@tiflow.task
def pooling(x):
    return tiflow.connect().executor().submit(leaf, x).result()

@tiflow.workflow
def stepping(x):
    return leaf(x)

@tiflow.workflow
def parent(x):
    return stepping.submit(x).result()
"""


@pytest.mark.parametrize("caller", ["mapping", "awaiting", "pooling", "stepping", "parent"])
def test_what_a_function_submits_runs_like_a_call_by_name(cluster: Cluster, tmp_path: Path, caller: str):
    settings = 'setup = "tasks:set_up"\nenv = {MODE = "live"}\nselectors = ["absent!=x"]'
    (write_app(tmp_path, NESTING, app=caller, settings=settings) / "data.txt").write_text("data")
    with tiflow.connect(cluster.master_addrs) as client:
        version = client.apps.deploy(tmp_path).version
        for name in ("leaf", caller):
            found = client.function(f"{caller}/{name}").start(1).result()
            assert found == (True, "live", "data", version, ["absent"], [f"{caller}/leaf"])


def test_calls_that_wait_on_an_executor_get_the_new_version(tmp_path: Path):
    code = f"""
import os, time

@tiflow.task
def work(index):
    while index == 1_000 and not os.path.exists("{tmp_path}/go"):
        open("{tmp_path}/waiting", "w").close()
        time.sleep(0.01)
    if index != 1_000 and not os.path.exists("{tmp_path}/go"):
        return "early"
    return WORD
"""
    with Cluster(1, 1, 1) as cluster, tiflow.connect(cluster.master_addrs) as client:
        for word in ("good", "bad"):
            client.apps.deploy(write_app(tmp_path / "app", f"{code}WORD = {word!r}"))
        job = client.function("shop/work").start_map(range(1_010))
        eventually((tmp_path / "waiting").exists, within_s=60)
        version = client.apps.rollback("shop").version
        eventually(lambda: job.info(spec=True).spec.task.work.program.id == version)
        list(job.logs(1_000))  # the executor answers this after the earlier message of the leader
        (tmp_path / "go").touch()
        words = job.result()
    assert words.pop(1_000) == "bad"
    assert set(words) <= {"early", "good"}  # items that the executor has given back run after later items
