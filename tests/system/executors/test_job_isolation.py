"""A program that changes the state of its processes does not affect later programs on the same executor."""

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.support.calls import start_map
from tests.support.cluster import REPOSITORY, Cluster
from tests.support.work.rude import POLITE, RUDE
from tiflow.client.client import Client
from tiflow.client.shipping import program

WORK = REPOSITORY / "tests/support/work"


def outcome(client: Client, name: str) -> Any:
    """Run a polite function as a job. Return its result, its error and its logs."""
    program.renew()
    job = start_map(client, "rude:be_polite", [name], path=WORK, retries=0, outputs=[])
    job.wait(timeout=60)
    (result,) = job.results(details=True)
    output = sorted((chunk.stream, chunk.data) for chunk in job.logs())
    return result.value, result.error, output


@pytest.fixture(scope="module")
def executor() -> Iterator[tuple[Client, dict[str, Any]]]:
    """A client of a cluster with one slot, and the outcomes of the polite functions before any rude one has run."""
    with Cluster(masters=1, executors=1) as cluster:
        client = cluster.client()
        yield client, {name: outcome(client, name) for name in POLITE}


@settings(max_examples=10, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(rude=st.lists(st.sampled_from(sorted(RUDE)), min_size=1, max_size=3), polite=st.sampled_from(sorted(POLITE)))
def test_a_program_is_not_affected_by_the_program_before(
    executor: tuple[Client, dict[str, Any]], rude: list[str], polite: str
):
    client, fresh = executor
    program.renew()
    start_map(client, "rude:be_rude", rude, path=WORK, retries=0, outputs=[]).wait(timeout=60)

    assert outcome(client, polite) == fresh[polite]
