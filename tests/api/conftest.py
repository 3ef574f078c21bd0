"""One cluster per pytest process, shared by all tests of the Python API, the command line and REST.

These tests must not damage the cluster. They also cannot expect it to be empty, so they use ids that no other test
uses. A test that kills processes or needs other settings belongs in tests/system.
"""

from collections.abc import Iterator

import pytest

from tests.support.cluster import Cluster


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """Three masters, and two executors with one slot each."""
    with Cluster(masters=3, executors=2, master_config={"http": {"allowed-hosts": ["jobs.example"]}}) as cluster:
        yield cluster
