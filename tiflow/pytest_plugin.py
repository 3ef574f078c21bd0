"""tiflow's pytest fixtures. pytest loads this module wherever tiflow is installed, so it imports very little."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tiflow.client.client import Client
    from tiflow.testing import EagerClient


@pytest.fixture
def tiflow_eager() -> Iterator["EagerClient"]:
    """Run tasks and workflows in the process of the test, without a cluster. See `tiflow.testing.eager`."""
    from tiflow.testing import eager

    with eager() as client:
        yield client


@pytest.fixture
def tiflow_caller() -> Iterator["EagerClient"]:
    """Like `tiflow_eager`, but the test has the role `caller`, as a web server has in production."""
    from tiflow.testing import eager

    with eager(role="caller") as client:
        yield client


@pytest.fixture(scope="session")
def _tiflow_master_addrs() -> Iterator[str]:
    from tiflow.client.connecting.local_cluster import LocalCluster

    cluster = LocalCluster()
    yield cluster.address
    cluster.terminate()


@pytest.fixture
def tiflow_cluster(_tiflow_master_addrs: str, monkeypatch: pytest.MonkeyPatch) -> Iterator["Client"]:
    """A client for a local tiflow cluster that all tests share.

    During the test, tasks, `tiflow.connect()` and child processes use this cluster. Calls that are still running when
    the test ends are stopped.
    """
    from tiflow.client.connect import connect

    monkeypatch.setenv("TIFLOW_MASTER_ADDRS", _tiflow_master_addrs)
    monkeypatch.delenv("TIFLOW_CONTEXT", raising=False)
    client = connect(_tiflow_master_addrs)
    yield client
    client.close(cancel=True)
