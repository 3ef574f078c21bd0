"""An executor without a task user runs no code that could gain rights there."""

import os
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tiflow.errors import FailedPrecondition
from tiflow.spec.model import Command, JobSpec, TaskSpec

SOURCE = """
import pathlib

@tiflow.task(retries=0)
def echo(value=None):
    return value

@tiflow.workflow
def flow(gate):
    pathlib.Path(gate + ".begun").touch()
    open(gate).close()  # a FIFO, which keeps the process until the signal has arrived
    tiflow.signal("go").result()
    pathlib.Path(gate + ".loaded").touch()
"""
#: The executor cannot read the master's files, as if it ran in another container.
ELSEWHERE = """
import os
from tiflow.exec.sandboxes import confinement
can_read = confinement._can_read
confinement._can_read = lambda path: os.path.exists({mounted!r}) and can_read(path)
"""


@pytest.fixture(autouse=True)
def _without_task_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "in_production", False)


def assert_waits(job: tiflow.Job, reason: str) -> None:
    (line,) = eventually(lambda: [line for line in job.info().waiting if reason in line])
    assert "--sandbox-user" in line


def test_beside_a_master_it_runs_only_the_code_of_administrators(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=2, trusts_tasks=False)
    admin = cluster.client()
    admin.projects.set("interns")
    submitter, caller = (cluster.client(token=admin.tokens.create(role, role)) for role in ("submitter", "caller"))
    admin.apps.deploy(write_app(tmp_path / "shop", SOURCE, app="shop"))

    intern = cluster.client(token=admin.tokens.create("ada", "submitter", projects=["interns"]))
    assert_waits(start_command(intern, ["cat", "m1/admin-token"]), "only the project default")
    for job in start_command(submitter, ["true"]), submitter.function("shop/echo").start(1):
        assert_waits(job, "a master's credentials")
    for client in admin, caller:  # they overtake the call that waits
        assert client.function("shop/echo").start(2).result(timeout=60) == 2

    with pytest.raises(FailedPrecondition, match="--sandbox-user"):
        submitter.apps.deploy(write_app(tmp_path / "blog", SOURCE, app="blog"))
    task = TaskSpec(Command(("echo", "{item}")), count=0, items_file=str(cluster.data_dir("m1") / "admin-token"))
    submitter.schedules.create("read", JobSpec("read", task), cron="0 0 29 2 *")
    with pytest.raises(FailedPrecondition, match="--sandbox-user"):
        admin.schedules.trigger("read")

    gate = tmp_path / "gate"
    os.mkfifo(gate)
    flow = admin.function("shop/flow").start(str(gate))
    eventually((tmp_path / "gate.begun").exists, within_s=60)
    submitter.job(flow.id).signal("go", 1)
    gate.write_text("")
    assert_waits(flow, "a master's credentials")
    assert not (tmp_path / "gate.loaded").exists()


def test_elsewhere_it_serves_its_projects_until_a_master_appears(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=0, trusts_tasks=False)
    admin, mounted = cluster.client(), tmp_path / "mounted"
    admin.projects.set("interns")
    intern = cluster.client(token=admin.tokens.create("ada", "submitter", projects=["interns"]))
    patch = ELSEWHERE.format(mounted=str(mounted))
    cluster.add_executor("plain", patch=patch)
    start_command(cluster.client(token=admin.tokens.create("bob", "submitter")), ["true"]).result(timeout=60)
    job = start_command(intern, ["true"])
    assert_waits(job, "only the project default")

    cluster.add_executor("own", patch=patch, config={"dedicated": {"projects": ["interns"]}})
    job.result(timeout=60)

    def is_refused() -> bool:
        return any("credentials" in line for line in start_command(intern, ["true"]).info().waiting)

    mounted.touch()
    eventually(is_refused, every_s=0.3)
