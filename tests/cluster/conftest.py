"""Fixtures for clusters of real processes. If a test fails, the logs of its cluster are shown."""

from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.harness import Cluster
from tests.mysql import Server, new_server, require_server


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


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents:
            item.add_marker(pytest.mark.cluster)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and call.when == "call":
        for cluster in Cluster.living:
            cluster.failed = True
            report.sections.append(("logs of the cluster", cluster.tails()))
    return report
