"""A warm-up imports an app without a lease, so the planner does not guard it."""

from unittest.mock import Mock

import pytest

from tests.unit.sched.support import Cluster
from tiflow.master.executors.warm_ups import _may_run
from tiflow.sched.state.cluster import Template
from tiflow.spec.model import Dedication


@pytest.mark.parametrize(
    ("dedication", "may_run"),
    [(Dedication(("default",)), True), (Dedication(("team",)), False), (Dedication(label="group"), False)],
)
def test_a_dedicated_executor_warms_up_only_its_own_apps(dedication: Dedication, may_run: bool) -> None:
    cluster, template = Cluster(), Template("app/f", "v1", app="app")
    cluster.join(labels={"group": "gpu"}, dedication=dedication)
    cluster.deploy("v1", template)

    assert _may_run(cluster.state, Mock(), Mock(executor_uid="e0"), template) == may_run
