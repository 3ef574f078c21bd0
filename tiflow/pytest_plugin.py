"""The fixture `tiflow_cluster`. pytest loads this module in every project that has tiflow, so it imports little."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tiflow.client.connection import Cluster


@pytest.fixture(scope="session")
def _tiflow_master_addrs() -> Iterator[str]:
    from tiflow.client.local_cluster import local_cluster

    with local_cluster() as master_addrs:
        yield master_addrs


@pytest.fixture
def tiflow_cluster(_tiflow_master_addrs: str, monkeypatch: pytest.MonkeyPatch) -> Iterator["Cluster"]:
    """A tiflow cluster on this machine, which all tests share. Tasks, `tiflow.cluster()`, `tiflow.Client()` and child
    processes use it during the test. Calls that the test leaves behind are stopped."""
    from tiflow.client.connection import cluster

    monkeypatch.setenv("TIFLOW_MASTER_ADDRS", _tiflow_master_addrs)
    monkeypatch.delenv("TIFLOW_CONTEXT", raising=False)
    connection = cluster(_tiflow_master_addrs)
    yield connection
    connection.close(cancel=True)
