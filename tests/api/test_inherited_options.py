"""The options that `option_kinds` declares as inherited reach each kind of work that a workflow begins."""

from collections.abc import Iterator

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster
from tests.support.inherited_options import INHERITED
from tests.support.work.durable import run
from tiflow.python import running
from tiflow.spec.option_kinds import INHERITED_FIELDS, KINDS, Steps
from tiflow.spec.options import parsed


@pytest.fixture
def secret(shared_cluster: tuple[Cluster, tiflow.Client]) -> Iterator[None]:
    secrets, name = shared_cluster[1].secrets, INHERITED["secrets"]["KEY"]
    secrets.put(name, "hunter2-hunter2")
    yield
    secrets.delete(name)


def test_each_inherited_option_has_a_value_here():
    assert INHERITED.keys() == {name for name, kind in KINDS.items() if Steps.INHERIT in kind.steps}


@pytest.mark.tier(2)
@pytest.mark.usefixtures("secret", "client")
def test_local_steps_submitted_steps_and_children_inherit_alike():
    def in_effect():
        spec = running.own_task_spec()
        values = {name: getattr(spec, field) for name, field in INHERITED_FIELDS.items()}
        return values | {"headers": dict(tiflow.current().headers)}

    def begin_all():
        step = tiflow.task(in_effect)
        with_own = step.options(keep_warm=0, env={"MODE": "own"})
        return [step(), *tiflow.gather([step.submit(), run.submit(in_effect), with_own.submit()])]

    local, submitted, child, own = run.options(**INHERITED).start(begin_all).result(timeout=60 * SLOWDOWN)

    expected = {name: parsed(INHERITED, name) for name in INHERITED}
    assert local == submitted == child == expected
    assert own == expected | {"keep_warm": 0, "env": {"REGION": "eu", "MODE": "own"}}
