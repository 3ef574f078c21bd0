"""`continue_as_new` moves a run to the current version of its app."""

from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import SLOWDOWN, Cluster, eventually

LONG_S = 60 * SLOWDOWN
CODE = """
import dataclasses

@dataclasses.dataclass
class Plan:
    price: int = 100

@tiflow.task
def bill(price, tax=0):
    return price + tax

@tiflow.workflow
def subscription(month, plan=None):
    plan = plan or Plan()
    tiflow.publish(f"month-{month}", bill(plan.price))
    tiflow.signal("renew").result()
    tiflow.continue_as_new(month + 1, plan)

@tiflow.workflow
def family():
    subscription.options(id="child").submit(1).result()
"""
TAXED = CODE.replace("bill(plan.price)", "bill(plan.price, tax=19)")


def renew(job: tiflow.Job[Any], month: int) -> int:
    job.signal("renew")
    return job.get(f"month-{month}", LONG_S)


def test_each_round_takes_the_current_version_unless_the_run_is_a_child(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path, CODE))
    cluster.cli("job", "run", "--detach", "--id", "member", "shop/subscription", "month=1", check=True)
    job, parent = client.job("member"), client.function("shop/family").start()
    eventually(lambda: "child" in [one.id for one in client.jobs()], within_s=LONG_S)
    child = client.job("child")
    assert job.get("month-1", LONG_S) == 100

    # The keyword with which the job was started no longer exists.
    renamed = TAXED.replace("(month", "(number").replace("{month}", "{number}")
    client.apps.deploy(write_app(tmp_path, renamed))
    job.pause()
    job.signal("renew")
    job.signal("renew")  # waits for the new version
    job.resume()

    assert (job.get("month-3", LONG_S), job.info().warnings) == (119, ())
    assert renew(child, 2) == 100
    assert "version of its parent" in child.info().warnings[0]

    client.apps.rollback("shop")
    assert (renew(job, 4), child.info().warnings) == (100, ())
    assert sorted(version.jobs for version in client.apps.get("shop").versions) == [0, 3]
    job.cancel(force=True)
    parent.cancel(force=True)


@pytest.mark.tier(3)
def test_a_run_stays_with_a_warning_until_its_arguments_fit_again(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path, CODE, app="club"))
    job = client.function("club/subscription").start(1)
    job.get("month-1", LONG_S)
    changes = [
        ("plan=None", "plan, country", "country"),
        ("def subscription", "def membership", "no longer has the workflow club/subscription"),
        ("workflow\ndef sub", "task\ndef sub", "no longer has the workflow"),
        ("Plan", "Tariff", "tasks:Plan was removed"),
        ("price", "cents", "tasks:Plan has other fields"),
        ("= 100", "= 100\n    tags: list = dataclasses.field(default_factory=list)", "has other fields"),
        ("= 100", "= 100\n    vat: int = 0\n    def __post_init__(self): self.vat = 19", "has other fields"),
        ("workflow\ndef sub", "workflow(limit=tiflow.Limit('a', concurrency=1, key='plan'))\ndef sub", "needs a key"),
    ]

    for month, (old, new, warning) in enumerate(changes, 2):
        code = TAXED.replace(old, new).replace("plan=None", "plan")
        client.apps.deploy(write_app(tmp_path, code, app="club"))
        assert renew(job, month) == 100
        assert warning in job.info().warnings[0]
    assert "continue_as_new keeps this run" in cluster.cli("job", "get", job.id).stdout

    code = TAXED.replace("= 100", "= 100\n    vat: int = 19").replace("tax=19", "tax=plan.vat")
    client.apps.deploy(write_app(tmp_path, code.replace("plan=None", "plan, country='de'"), app="club"))
    assert (renew(job, len(changes) + 2), job.info().warnings) == (119, ())
    job.cancel(force=True)
