"""Fixtures for tests that need their own clusters or database servers."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from tests.support.cluster import Cluster
from tests.support.mysql import Server, new_server, require_server


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster of 3 masters and 2 executors that the tests of a module share. These tests must not damage it."""
    with Cluster(masters=3, executors=2) as cluster:
        yield cluster


@pytest.fixture
def new_cluster() -> Iterator[Callable[..., Cluster]]:
    """A function that starts a cluster for this test only: new_cluster(masters=1, executors=1). It also
    starts a cluster whose data the test has `prepared`."""
    with ExitStack() as stack:

        def start(prepared: Cluster | None = None, **options: Any) -> Cluster:
            return stack.enter_context(prepared or Cluster(**options))

        yield start


@pytest.fixture
def own_server() -> Iterator[Server]:
    """A database server that has not been started, and that the test may stop and kill."""
    require_server()
    server = new_server()
    try:
        yield server
    finally:
        server.remove()
