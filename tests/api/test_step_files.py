"""The `inputs` and `outputs` in the decorator of a step are never dropped silently."""

from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster
from tiflow.client.starting import workflows
from tiflow.errors import InvalidArgument
from tiflow.spec.model import FIRST_RULES

LONG_S = 60 * SLOWDOWN


@tiflow.task(outputs=["report.csv"], keep="1d")
def report(*_):
    return "ran"


@tiflow.task(inputs=["*.csv"])
def count():
    return len(list(Path().glob("*.csv")))


@tiflow.workflow
def nightly():
    outcomes = []
    for step in (report, lambda: report.submit().result(), report.options(outputs=None), count):
        try:
            outcomes.append(step())
        except InvalidArgument as error:
            outcomes.append(str(error).split()[0].rstrip(":"))
    return outcomes


@pytest.fixture(params=["eager", pytest.param("cluster", marks=pytest.mark.tier(2))])
def client(client: tiflow.Client) -> tiflow.Client:
    """Pass each parameter to the fixture in conftest.py."""
    return client


def test_a_step_fails_instead_of_losing_files(client: tiflow.Client, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert nightly.start().result(LONG_S) == ["outputs", "outputs", "ran", "inputs"]

    (tmp_path / "a.csv").touch()
    assert nightly.options(inputs=["a.csv"]).start().result(LONG_S)[-1] == 1


@pytest.mark.tier(2)
def test_a_run_of_the_first_release_keeps_its_rules(cluster: Cluster, monkeypatch):
    @tiflow.workflow
    def with_literal_key():
        return tiflow.task(lambda report: report, unique="report").start("x").id

    monkeypatch.setattr(workflows, "CURRENT_RULES", FIRST_RULES)
    with tiflow.connect(cluster.master_addrs):
        assert nightly.start().result(LONG_S) == ["ran", "ran", "ran", 0]
        assert with_literal_key.start().result(LONG_S)
