"""An executor sets CELERY_BROKER_URL, because many applications run their tasks eagerly without a broker."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.calls import spec_of
from tests.support.cluster import Cluster
from tiflow.errors import InvalidArgument

APP = """
import os, celery, tiflow

app = celery.Celery("shop")
app.conf.task_always_eager = not os.environ.get("CELERY_BROKER_URL")
partner = celery.Celery("partner", broker="amqp://partner.invalid", set_as_current=False)

@tiflow.task
def brokers():
    return os.environ["CELERY_BROKER_URL"], app.conf.broker_write_url, partner.connection_for_write().hostname
"""


def deploy(cluster: Cluster, root: Path, setting: str) -> None:
    (root / "shop.py").write_text(APP)
    table = '[tool.tiflow]\napp = "shop"\ncelery = "shop:app"\nmodules = ["shop"]\n'
    (root / "pyproject.toml").write_text(table + setting)
    cluster.client().apps.deploy(root)


@pytest.mark.parametrize(
    ("setting", "variable", "partner"),
    [
        ("", "tiflow://shop", "partner.invalid"),
        ('env.CELERY_BROKER_URL = "amqp://own.invalid"', "amqp://own.invalid", "own.invalid"),
        ('secrets.CELERY_BROKER_URL = "broker"', "amqp://secret.invalid", "secret.invalid"),
    ],
)
def test_only_the_users_own_variable_changes_the_broker_of_a_second_application(
    cluster: Cluster, tmp_path: Path, setting: str, variable: str, partner: str
):
    cluster.client().secrets.put("default/broker", "amqp://secret.invalid")
    deploy(cluster, tmp_path, setting)

    assert cluster.client().function("shop/brokers").start().result(60) == (variable, "tiflow://shop", partner)


def test_the_default_hides_no_variable_of_the_executor_and_is_no_part_of_the_version(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=1, env={"CELERY_BROKER_URL": "amqp://passed.invalid"})
    deploy(cluster, tmp_path, "")
    job = cluster.client().function("shop/brokers").start()

    assert job.result(60) == ("amqp://passed.invalid", "tiflow://shop", "passed.invalid")
    assert "CELERY_BROKER_URL" not in spec_of(job).task.env  # an executor of 0.3 would override every broker with it


def test_an_application_that_is_still_eager_is_refused(cluster: Cluster, tmp_path: Path):
    with pytest.raises(InvalidArgument, match=r"task_always_eager = True .* turn it off"):
        deploy(cluster, tmp_path, 'env.CELERY_BROKER_URL = ""')
