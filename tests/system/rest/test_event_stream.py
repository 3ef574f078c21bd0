"""Server-sent events and grids of real masters."""

import gzip
import signal
from contextlib import closing
from http.client import HTTPConnection

from tests.support.cluster import eventually
from tests.support.event_stream import Subscriber, cells
from tests.support.rest import WAITS, Http


def test_a_stream_continues_at_a_master_without_a_leader_and_with_archived_jobs(new_cluster):
    cluster = new_cluster(masters=3, executors=1, master_config={"metadata": {"retention": "0s"}})
    leader = cluster.wait_leader()
    other, last = sorted(set(cluster.masters) - {leader})
    http, query = Http.of(cluster, last), "topic=jobs&topic=grid:missed/main&after=latest"
    with closing(Subscriber(Http.of(cluster, leader), query)) as first:
        http("POST", "jobs", WAITS | {"id": "seen"})
        rows = [job | {"waiting": [], "explanations": []} for job in http("GET", "jobs")["jobs"]]
        assert [event["job"] for event in first.next()] == rows
    http("POST", "jobs", {"id": "missed", "argv": ["test", "{item}", "!=", "y"], "items": list("xyz"), "retries": 0})
    eventually(lambda: http("GET", "overview?consistency=stale")["archived"])
    for bad in ("", "topic=job", "topic=jobs,executors", "topic=jobs&after=-1"):
        assert http.send("GET", f"events?{bad}")[0] == 400
    assert http.send("GET", "jobs/missed/grid?group=none")[0] == 404
    cluster.kill(leader)
    cluster.kill(other)

    for encoding, decode in {"gzip": gzip.decompress, "gzip;q=0": bytes}.items():
        with closing(HTTPConnection(http.address)) as connection:
            connection.request(
                "GET", "/api/v1/jobs/missed/grid?consistency=stale", None, http.proof | {"accept-encoding": encoding}
            )
            answer = connection.getresponse()
            assert (decode(answer.read()), answer.headers["tiflow-tasks"]) == (b"\x43\x03", "3")
    with closing(Subscriber(http, query, first.last_id)) as second:
        grid, job = second.next()
        assert (job["job"]["id"], job["job"]["state"], cells(grid["grid"]["cells"], 3)) == ("missed", "failed", "343")
        assert second.next("status")["unhealthy"] is None
        assert "\ntiflow_events_subscribers 1" in cluster.get(last)
        assert cluster.kill(last, signal.SIGTERM) == 0
    assert "graceful shutdown exceeded" not in cluster.log(last)
