"""REST requests that wait for the end of a job."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.cluster import eventually
from tests.support.rest import WAITS, Http

pytestmark = pytest.mark.tier(2)

LOG_WATCHES = """
import os
from tiflow.master.api.jobs import Watch
updates = Watch.updates
async def logged_updates(self):
    async for update in updates(self):
        os.write(2, b"a request is watching\\n")
        yield update
Watch.updates = logged_updates
"""


def test_a_wait_for_a_result_continues_with_the_new_leader(new_cluster):
    cluster = new_cluster(masters=3, executors=0, patches=dict.fromkeys(("m1", "m2", "m3"), LOG_WATCHES))
    leader, masters = cluster.wait_leader(), [Http.of(cluster, name) for name in cluster.masters]
    path = f"jobs/{masters[0]('POST', 'jobs', WAITS)['id']}"
    with ThreadPoolExecutor() as threads:
        waits = [threads.submit(http, "GET", f"{path}/result?wait=30s") for http in masters]
        eventually(lambda: cluster.log(leader).count("a request is watching") >= 3)
        masters[0]("POST", "leader/resign", {})
        cluster.wait_leader(other_than=leader)
        eventually(lambda: masters[0].send("POST", f"{path}/cancel")[0] == 200)

        assert [wait.result()["state"] for wait in waits] == ["canceled"] * 3
