"""The REST API while masters are dead."""

import pytest

from tests.support.cluster import eventually
from tests.support.rest import WAITS, Http
from tests.support.rest_requests import BODIES, EACH


@pytest.mark.tier(3)
def test_every_route_answers_while_masters_are_dead(new_cluster):
    cluster = new_cluster(masters=3, executors=0, master_config={"metadata": {"retention": "0s"}})
    leader = cluster.wait_leader()
    follower, asked = sorted(set(cluster.masters) - {leader})
    http = Http.of(cluster, asked)

    def statuses() -> dict[tuple[str, str], int]:
        return {one: http.send(*one, BODIES.get(one[1]) if one[0] == "POST" else None)[0] for one in EACH}

    for id in ("active", "archived"):
        http("POST", "jobs", WAITS | {"id": id})
    http("POST", "jobs/archived/cancel")
    eventually(lambda: http("GET", "overview")["archived"])
    eventually(lambda: "no executor" in str(http("GET", "jobs?consistency=available")["jobs"][1]["waiting"]))
    healthy = statuses()
    assert set(healthy.values()) == {200, 400, 404, 501}
    cluster.kill(follower)
    eventually(lambda: statuses() == healthy)
    cluster.restart(follower)
    cluster.kill(leader)
    eventually(lambda: statuses() == healthy, within_s=20)
    cluster.kill(follower)
    answered = {one[1] for one, status in statuses().items() if status not in (503, 504) and healthy[one] < 400}
    assert answered == {"masters", "raft", "raft/snapshot", "whoami"}
    assert "no quorum" in http("GET", "raft")["trouble"]
    eventually(lambda: "consistency=stale" in http.send("GET", "jobs")[1]["message"])
    assert http.all("jobs?consistency=stale", "jobs", "id") == ["archived", "active"]
    assert http("GET", "jobs/active?consistency=stale")["waiting"] is None
    for path in ("jobs/archived/tasks", "jobs/archived/events", "executors", "schedules", "projects", "overview"):
        http("GET", f"{path}?consistency=stale")
        http("GET", f"{path}?consistency=available")
