"""The panel in the dashboard, in Chromium. The job type is a stand-in."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

import tiflow
from packages.replicate.tests.system import scripted
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tests.system.dashboard.browser import Person
from tests.system.dashboard.conftest import browser, http, person, visit

__all__ = ["browser", "http", "person", "visit"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=2, executor_config=scripted.AS_REPLICATE) as one:
        yield one


def test_a_replication_is_watched_and_steered(person: Person, http: Http, cluster: Cluster):
    client = cluster.client()
    job = client.start({"type": "replicate", "config": scripted.CONFIG}, id="shop")
    status = scripted.STATE["status"] | {"check": scripted.CHECKED}
    state = scripted.STATE | {"status": status, "check": scripted.CHECKED}
    eventually(lambda: client.job("shop").ask("set", post=state).status == 204, retry=(tiflow.TiflowError,))
    eventually(lambda: job.info().members[0].status)

    person.opens("jobs/shop", "The job is waiting*DROP TABLE t", "Copying 250 of 1,000 rows*25 %, about 12 s left")
    person.sees("Lag*2.5 s", "5,200", "0-1-77", "duplicate*key id = 7", "id = 7: missing", "copy.orders*25 %")
    person.finds_it_accessible()
    for button, verb in (("Skip…", "Skip transaction"), ("Repair…", "Check and repair")):
        person.chooses(button)
        person.page.get_by_role("button", name=verb).press("Enter")
        expect(person.page.locator("dialog")).to_have_count(0)
    assert http("GET", "jobs/shop/posts") == [{"source": None}, {"repair": True}]

    odd = {key: {"time": 1e300, "done": [], "a": None, "number": {}} for key in status} | {"summary": "odd values"}
    client.job("shop").ask("set", post={"status": odd, "tables": [None, {"table": {}}], "check": {"tables": 1}})
    person.page.reload()
    person.sees("odd values", "Lag*unknown", "Rows copied")
    person.opens("", "Slots in use")
    job.cancel()
    job.wait()
    job.delete()
