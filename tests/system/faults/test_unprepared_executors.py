"""An executor that cannot load a deployed version loses none of its calls, and a bad call blocks no version."""

import shutil
import sysconfig
import venv
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually, leader_overview

pytestmark = pytest.mark.production

#: On the executor `new`, `check` has the effect that a file names, for as long as that file exists.
MACHINE = """
import os, pathlib

def check(place):
    fault = pathlib.Path({directory!r}, "fault")
    if os.environ.get("BAD_CALL"):
        raise ValueError("the call is bad")
    if not os.environ.get("IS_NEW") or not fault.exists():
        return
    if fault.read_text() == place:
        raise ImportError("libmagic is missing" + 5_000 * ".")  # too large for a report
    if fault.read_text() == f"crash in {{place}}":
        os._exit(132)

def set_up():
    check("setup")

def note(name):
    with open(pathlib.Path({directory!r}, "notes"), "a") as file:
        print(name, file=file)
"""
TASKS = """
import dataclasses, machine
machine.check("import")

@dataclasses.dataclass
class Order:
    name: str

@tiflow.task(at_most_once=True)
def once(name):
    machine.note(name)

@tiflow.task(env={"MODE": "own"})
def with_options(name):
    machine.note(name)

@tiflow.task(outputs=["page"])
def with_files(name):
    open("page", "w").close()
    machine.note(name)
    return bytes(100_000)

@tiflow.task(calls_per_worker=10, at_most_once=True)
def shared(name):
    machine.note(name)

@tiflow.task
def unpickle(order):
    machine.note(order.name)

@tiflow.task
def follow(event):
    machine.note("follow-up")

@tiflow.workflow
def flow():
    once("step")

@tiflow.task(selectors=["machine=old"], on_success=follow)
def submit():
    unpickle.options(selectors=["machine=new"]).submit(Order("submitted")).result()

@tiflow.workflow(selectors=["machine=old"])
def remote_flow():
    once.options(selectors=["machine=new"])("remote-step")

@tiflow.task
def imports_late():
    import no_such_module

@tiflow.task(setup="no_such_module:set_up")
def own_setup(): ...

@tiflow.task(packages="/no/such/environment")
def own_packages(): ...
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=0) as cluster:
        cluster.add_executor("old", slots=4, labels={"machine": "old"})
        cluster.add_executor("new", slots=4, labels={"machine": "new"}, config={"env": {"IS_NEW": "1"}})
        cluster.wait_executors(2, within_s=60)
        yield cluster


class Shop:
    """An app that only the executor `old` has loaded."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.client = cluster.client()
        self.name = directory.name.replace("_", "-")[-30:].strip("-")
        self.directory = directory
        self.fault, self.notes = directory / "fault", directory / "notes"
        self.notes.touch()
        cluster.let_tasks_change(self.notes)

    def deploy(self, settings: str = "", tasks: str = TASKS) -> str:
        root = write_app(
            self.directory / "app", tasks, app=self.name, settings=f'setup = "machine:set_up"\n{settings}'
        )
        (root / "machine.py").write_text(MACHINE.format(directory=str(self.directory)))
        return self.client.apps.deploy(root).version

    def deploy_on_old(self, settings: str = "", tasks: str = TASKS) -> str:
        self.client.admin.drain("new")
        try:
            return self.deploy(settings, tasks)
        finally:
            self.client.admin.undrain("new")

    def function(self, name: str, **options):
        return self.client.function(f"{self.name}/{name}").options(**options)

    def on_new(self, name: str, **options):
        return self.function(name, selectors=["machine=new"], **options)

    def trouble(self) -> str:
        (executor,) = (one for one in self.client.admin.executors() if one.name == "new")
        return executor.trouble


@pytest.fixture
def shop(cluster: Cluster, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(cluster, tmp_path)
    yield shop
    shop.client.apps.delete(shop.name, force=True)


def make_environment(directory: Path) -> Path:
    venv.create(directory, symlinks=True)
    next(directory.glob("lib/*/site-packages")).joinpath("base.pth").write_text(sysconfig.get_path("purelib"))
    return directory


ERRORS = {"import": "libmagic is missing", "setup": "libmagic is missing", "crash in import": "exit code 132"}
MAIN_CASES = {("once", "import"), ("shared", "setup"), ("with_options", "crash in import")}


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        pytest.param(*case, marks=pytest.mark.tier(2 if case in MAIN_CASES else 3))
        for case in product(("once", "with_options", "with_files", "flow", "shared"), ERRORS)
    ],
)
def test_the_first_call_is_given_back_and_waits(shop: Shop, kind: str, fault: str):
    shop.fault.write_text(fault)
    version, error = shop.deploy_on_old("fork = false" if fault == "setup" else ""), ERRORS[fault]

    job = shop.on_new(kind).start(*([] if kind == "flow" else ["step"]))

    eventually(lambda: error in "".join(job.info().waiting), within_s=60)
    assert f"version {version} of app {shop.name}" in shop.trouble()
    assert error in shop.trouble()
    shop.fault.unlink()
    job.result(120)
    assert shop.notes.read_text() == "step\n"
    assert kind == "flow" or [task.attempt for task in job.tasks()] == [1]
    assert not shop.trouble()


@pytest.mark.parametrize("kind", ["submit", "remote_flow"])
def test_the_calls_that_other_calls_make_wait_too(shop: Shop, kind: str):
    shop.fault.write_text("import")
    shop.deploy_on_old()

    job = shop.function(kind).start()

    eventually(shop.trouble, within_s=60)
    shop.fault.unlink()
    job.result(120)


def test_other_executors_take_the_calls_and_other_work_goes_on(cluster: Cluster, shop: Shop):
    shop.fault.write_text("import")
    shop.deploy_on_old()
    waiting = shop.on_new("once").start("released")
    eventually(shop.trouble, within_s=60)

    jobs = shop.function("once").start_many(map(str, range(20)))
    with cluster.client():
        tiflow.task(abs).options(selectors=["machine=new"]).start(-1).result(60)
    for job in jobs:
        job.result(60)
    assert "expire" in shop.on_new("once", expires=1).start("expired").wait(60).error
    (problem,) = (one for one in leader_overview(shop.client).problems if one.kind == "executor")
    assert (problem.name, problem.reason) == ("new", shop.trouble())
    assert shop.trouble() in cluster.cli("executor", "get", "new").stdout
    (warning,) = shop.client.apps.deploy(shop.directory / "app").warnings
    assert warning.startswith("executor new cannot load this version")
    shop.client.projects.set("other")
    stranger = cluster.client(token=shop.client.tokens.create("ada", "viewer", projects=["other"]))
    assert not any(one.trouble for one in stranger.admin.executors())

    shop.deploy(tasks=TASKS.replace('machine.check("import")', ""))
    waiting.result(60)
    assert not shop.trouble()
    assert sorted(shop.notes.read_text().split()) == sorted([*map(str, range(20)), "released"])


def test_calls_wait_for_an_environment_that_has_disappeared(shop: Shop):
    environment = make_environment(shop.directory / "venv")
    shop.deploy_on_old(f'packages = "{environment}"')
    shutil.move(environment, shop.directory / "away")

    job = shop.on_new("once").start_map(["a", "b", "c"])

    eventually(lambda: "cannot run its bin/python" in shop.trouble(), within_s=60)
    shutil.move(shop.directory / "away", environment)
    assert job.wait(120).state == "succeeded"
    assert sorted(shop.notes.read_text().split()) == ["a", "b", "c"]


@pytest.mark.tier(3)
def test_calls_wait_for_a_secret_file_and_a_new_leader_knows_why(new_cluster, tmp_path: Path):
    password = tmp_path / "password"
    password.write_text("north")
    cluster = new_cluster(masters=3, executors=0, executor_config={"secrets": {"files": [str(password)]}})
    cluster.add_executor("new")
    cluster.wait_executors(1, within_s=60)
    shop = Shop(cluster, tmp_path)
    shop.deploy(f'secrets = {{ PASSWORD = "file:{password}" }}')
    password.unlink()

    job = shop.function("once").start("paid")

    eventually(lambda: "cannot be read on this executor" in shop.trouble(), within_s=60)
    cluster.kill(cluster.wait_leader())
    eventually(lambda: "cannot be read on this executor" in "".join(job.info().waiting), within_s=60)
    password.write_text("south")
    job.result(120)


def test_a_trial_can_call_the_cluster(shop: Shop):
    shop.fault.write_text("import")
    shop.deploy_on_old(tasks="tiflow.current().job_id, tiflow.connect().apps.list()\n" + TASKS)
    job = shop.on_new("once").start("paid")
    eventually(lambda: "libmagic is missing" in shop.trouble(), within_s=60)

    shop.fault.unlink()

    job.result(120)


def test_a_deploy_finds_the_executor_that_has_its_environment(cluster: Cluster, shop: Shop):
    environment = make_environment(shop.directory / "venv")
    config = {"packages": {"prebuilt": {"shop": str(environment)}}}
    cluster.add_executor("prepared", slots=1, config=config)  # the other executors have more free slots
    cluster.wait_executors(3, within_s=60)

    shop.deploy('packages = "shop"')

    with pytest.raises(tiflow.errors.InvalidArgument, match="no prebuilt environment of this name"):
        shop.deploy('packages = "nowhere"')
    shop.client.admin.drain("prepared")


def test_a_bad_call_fails_and_blocks_no_version(cluster: Cluster, shop: Shop):
    shop.deploy_on_old(tasks=TASKS + 'if "IS_NEW" in machine.os.environ: del with_options')
    logged = cluster.log("new").count("version_not_loaded")
    bad_calls = {
        "the call is bad": shop.on_new("once", env={"BAD_CALL": "1"}).start("bad"),
        "No module named 'no_such_module'": shop.on_new("imports_late").start(),
        "'no_such_module' cannot be imported": shop.on_new("own_setup").start(),
        "cannot run its bin/python": shop.on_new("own_packages").start(),
        "has no function 'with_options'": shop.on_new("with_options").start("bad"),
    }

    for error, job in bad_calls.items():
        assert error in job.wait(120).error

    shop.on_new("once").start("good").result(60)
    assert cluster.log("new").count("version_not_loaded") == logged


def test_a_rollback_releases_the_workflows_and_steps_of_a_version_that_cannot_load(shop: Shop):
    shop.fault.write_text("import")
    shop.deploy_on_old(tasks=TASKS.replace('machine.check("import")', ""))
    shop.deploy_on_old()
    jobs = [shop.on_new("flow").start(), shop.function("remote_flow").start()]
    eventually(lambda: all("libmagic" in str(job.info().waiting) for job in jobs), within_s=60)

    assert not shop.client.apps.rollback(shop.name, timeout=60).not_moved

    for job in jobs:
        job.result(60)
    assert sorted(shop.notes.read_text().split()) == ["remote-step", "step"]
