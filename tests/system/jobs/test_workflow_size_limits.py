"""The limits on the steps and the signals of a workflow, scaled down."""

from collections.abc import Iterator

import pytest

import tiflow
from tests.support.cluster import Cluster
from tiflow.errors import ResourceExhausted

pytestmark = pytest.mark.tier(2)

LONG_S = 120
PAGE = 20_000
SCALED = """
import tiflow.master.main as main
from msgspec.structs import replace
bounds_of = main.bounds_of
main.bounds_of = lambda config: replace(
    bounds_of(config), inline_step_bytes_max=100_000, workflow_bytes_max=600_000, signal_bytes_max=1_000_000
)
"""


@pytest.fixture(scope="module")
def client() -> Iterator[tiflow.Client]:
    cluster = Cluster(masters=1, executors=1, slots=2, patches={"m1": SCALED})
    with cluster, tiflow.connect(cluster.master_addrs) as connected:
        yield connected


@pytest.mark.parametrize("is_parallel", [True, False])
def test_steps_beyond_the_limit_keep_their_values_as_blobs(client: tiflow.Client, is_parallel: bool):
    @tiflow.task
    def page(number):
        return str(number).ljust(PAGE, "x")

    @tiflow.workflow
    def crawl(count):
        pages = tiflow.gather(page.map(range(count))) if is_parallel else [page(n) for n in range(count)]
        tiflow.publish("count", len(pages))
        return tiflow.signal("approved").result(), [(int(one.rstrip("x")), len(one)) for one in pages]

    job = crawl.start(100)  # its values have more than three times `workflow_bytes_max`
    assert job.get("count", timeout=LONG_S) == 100
    job.signal("approved", "yes")

    assert job.result(LONG_S) == ("yes", [(number, PAGE) for number in range(100)])


def test_signals_have_a_limit_of_their_own_and_fail_no_workflow(client: tiflow.Client):
    @tiflow.workflow
    def collect():
        size = 0
        while text := tiflow.signal("text").result():
            size += len(text)
        return size

    job = collect.start()
    for _ in range(49):
        job.signal("text", "x" * PAGE)
    with pytest.raises(ResourceExhausted, match=r"1000000 bytes.*continue_as_new"):
        job.signal("text", "x" * 3 * PAGE)
    job.signal("text", "")

    assert job.result(LONG_S) == 49 * PAGE


def test_steps_that_cannot_become_blobs_fail_at_the_limit(client: tiflow.Client):
    @tiflow.workflow
    def endless():
        while True:
            tiflow.task(str.ljust)("", 1_000)

    assert "which is the limit" in endless.start().wait(LONG_S).error
