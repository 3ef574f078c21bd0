"""The grid of a job, from real masters."""

import gzip
from contextlib import closing
from http.client import HTTPConnection

from tests.support.cluster import eventually
from tests.support.rest import Http


def test_a_master_without_a_leader_serves_the_grid_of_an_archived_job(new_cluster):
    cluster = new_cluster(masters=3, executors=1, master_config={"metadata": {"retention": "0s"}})
    leader = cluster.wait_leader()
    other, last = sorted(set(cluster.masters) - {leader})
    http = Http.of(cluster, last)
    http("POST", "jobs", {"id": "missed", "argv": ["test", "{item}", "!=", "y"], "items": list("xyz"), "retries": 0})
    eventually(lambda: http("GET", "overview?consistency=stale")["archived"])
    assert http.send("GET", "jobs/none/grid")[0] == 404
    cluster.kill(leader)
    cluster.kill(other)

    for encoding, decode in {"gzip": gzip.decompress, "gzip;q=0": bytes}.items():
        with closing(HTTPConnection(http.address)) as connection:
            connection.request(
                "GET", "/api/v1/jobs/missed/grid?consistency=stale", None, http.proof | {"accept-encoding": encoding}
            )
            answer = connection.getresponse()
            assert (decode(answer.read()), answer.headers["tiflow-tasks"]) == (b"\x43\x03", "3")
