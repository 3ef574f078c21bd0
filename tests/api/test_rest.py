"""The REST API of real masters."""

import json
import time
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import WAITS, Http
from tests.support.rest_requests import EACH
from tiflow.errors import InvalidArgument
from tiflow.rpc.api.arguments import JsonArguments
from tiflow.rpc.api.starts import StartCall


@pytest.fixture
def http(cluster: Cluster) -> Http:
    """A follower."""
    return Http.of(cluster, min(set(cluster.masters) - {cluster.wait_leader()}))


@pytest.mark.parametrize("first", [WAITS, WAITS | {"id": "keyed"}], ids=["generated", "explicit"])
def test_an_idempotency_key_starts_one_job_and_refuses_other_bodies(http: Http, first: dict[str, Any]):
    key = f"key of {first.get('id')}"
    job = http("POST", "jobs", first, idempotency_key=key)
    bodies = WAITS, WAITS | {"id": "keyed"}, first | {"argv": ["false"]}, {"function": "math:sqrt"}
    answers = [http.send("POST", "jobs", body, idempotency_key=key) for body in bodies if body != first]
    again = http("POST", "jobs", dict(reversed(first.items())), idempotency_key=key)
    http("POST", f"jobs/{job['id']}/cancel")

    assert again["uid"] == job["uid"]
    assert [status for status, _ in answers] == [409] * 3
    assert all(f"{job['id']} with a different request" in error["message"] for _, error in answers)


def test_an_idempotency_key_makes_only_one_clone(http: Http):
    path = f"jobs/{http('POST', 'jobs', WAITS | {'id': 'original'})['id']}/clone"
    statuses = [http.send("POST", path, {"new_id": id}, idempotency_key="k")[0] for id in ("copy", "copy", "other")]
    for id in ("original", "copy"):
        http("POST", f"jobs/{id}/cancel")

    assert statuses == [200, 200, 409]


def test_a_job_is_submitted_read_retried_and_deleted(http: Http):
    body = {"argv": ["test", "{item}", "!=", "y"], "items": list("xyz"), "retries": 0, "env": {"A": "hidden"}}
    job, again = (http("POST", "jobs", body, idempotency_key="once") for _ in range(2))
    path = f"jobs/{job['id']}"

    ended = http("GET", f"{path}?wait=30s&include_config=true")

    assert (again["uid"], ended["state"], ended["error"]["code"]) == (job["uid"], "failed", "JOB_FAILED")
    assert ended["spec"]["tasks"]["env"] == {"A": "******"}
    assert http.all(f"{path}/tasks?page_size=2", "tasks", "item") == list("xyz")
    assert http.all(f"{path}/tasks?start=1", "tasks", "item") == list("yz")
    assert http.all(f"{path}/tasks?page_size=1&state=succeeded", "tasks", "index") == ["0", "2"]
    http("POST", f"{path}/retry", {})
    http("GET", f"{path}?wait=30s")
    assert "retried/ada" in http.all(f"{path}/events?page_size=2", "events", "kind", "by")
    assert (http("DELETE", path), http.send("GET", path)[0]) == ({}, 404)
    assert http.send("POST", "jobs", body, idempotency_key="once")[0] == 409


@pytest.mark.usefixtures("admin")  # only callers that see all projects get a total
def test_pages_of_jobs_are_complete_with_any_filter(http: Http):
    for number, action in enumerate(("pause", "cancel", "resume", "pause", "pause", "cancel")):
        http("POST", "jobs", WAITS | {"id": f"p{number}"})
        http("POST", f"jobs/p{number}/{action}")

    for query, numbers in {"project=default": "543210", "state=paused&state=canceled": "54310", "q=p2": "2"}.items():
        for size in (1, 2, 5_000):
            ids = http.all(f"jobs?{query}&page_size={size}", "jobs", "id")
            assert "".join(id[1] for id in ids if id[0] == "p") == numbers
    first = http("GET", "jobs?state=paused&page_size=1")
    assert first["total"] == len(http.all("jobs?state=paused", "jobs", "id")) >= 3
    assert http.send("GET", f"jobs?page_token={first['next_page_token']}")[0] == 400


@pytest.mark.tier(2)
def test_a_rare_failure_is_on_the_first_page_of_a_clone(http: Http):
    items = [-1 if index in (4_095, 4_096, 9_000) else 1 for index in range(9_001)]
    http("POST", "jobs", {"id": "rare", "function": "math:sqrt", "items": items, "retries": 0})
    http("POST", "jobs/rare/clone", {"new_id": "again"})
    assert [http("GET", f"jobs/{id}?wait=30s")["state"] for id in ("rare", "again")] == ["failed"] * 2

    page = http("GET", "jobs/again/tasks?state=failed&state=waiting")

    assert ([task["index"] for task in page["tasks"]], page["next_page_token"]) == ([4_095, 4_096, 9_000], "")
    assert http("GET", "search?q=again/9000")["hits"][0] == {
        "kind": "task",
        "name": "again/9000",
        "state": "failed",
        "call": "-1",
    }


@pytest.mark.tier(2)
def test_many_failed_runs_of_a_schedule_hide_no_other_failure(http: Http):
    def failed() -> list[str]:
        return [
            one["name"].partition("-")[0] for one in http("GET", "overview")["problems"] if one["state"] == "failed"
        ]

    for id in ("early", *(f"often-20300101T{number:06}Z" for number in range(101))):
        http("POST", "jobs", WAITS | {"id": id, "expires": "1ms"})
    http("GET", f"jobs/{id}?wait=30s")

    assert (failed().count("often"), failed().count("early")) == (1, 1)
    http("DELETE", "jobs/early")
    assert "early" not in failed()


def test_a_repeated_trigger_starts_one_run_which_a_changed_schedule_keeps(http: Http):
    http("POST", "schedules", {"name": "s", "cron": "0 0 29 2 *", "job": WAITS})
    first = http("POST", "schedules/s/trigger", idempotency_key="k")
    eventually(lambda: http("GET", "masters")["masters"][0]["clock_at_ms"] > first["submitted_at_ms"] + 1_000)
    assert http("POST", "schedules/s/trigger", idempotency_key="k")["id"] == first["id"]

    changed = http("PUT", "schedules/s", {"cron": "0 0 1 1 *", "job": WAITS})
    assert [run["id"] for run in changed["runs"]] == http.all("jobs?schedule=s", "jobs", "id") == [first["id"]]
    assert time.gmtime(changed["next_at_ms"] / 1_000).tm_yday == 1


def test_a_dry_run_and_a_request_without_a_cutoff_change_nothing(http: Http):
    job, bulk = (
        WAITS | {"labels": {"team": "x"}},
        {"action": "cancel", "filter": {"label": ["team=x"]}, "reason": "why"},
    )
    assert "nowhere" in http("POST", "jobs?dry_run=true", job)["waiting"][0]
    for id in ("other", "bulk"):
        http("POST", "jobs", job | {"id": id})
    assert http.send("POST", "jobs?dry_run=true", job | {"id": "bulk"})[0] == 409
    assert http.change_matching(bulk, "?dry_run=true") == ["other", "bulk"]
    assert http("POST", "jobs/matching", bulk)["jobs"] == []
    assert http.send("POST", "jobs/bulk", {"action": "retry", "ids": ["x-20260101T1Z_" + "1" * 5_000]})[0] == 400
    assert http("GET", "jobs/bulk")["state"] == "waiting"

    assert http.change_matching(bulk) == ["bulk", "other"]

    assert "canceling/why" in http.all("jobs/bulk/events?", "events", "kind", "message")
    replaced = {"action": "delete", "ids": ["bulk"], "uids": [http("GET", "jobs/bulk")["uid"] + 1]}
    assert list(http("POST", "jobs/bulk", replaced)["errors"]) == ["bulk"]
    assert list(http("POST", "jobs/bulk", {"action": "delete", "ids": ["bulk", "none"]})["errors"]) == ["none"]


def test_the_routes_of_the_engine_have_its_fields(http: Http, cluster: Cluster):
    selectors = [{"label": "zone", "target": "eu", "op": "Eq"}]
    config = b64encode(b'{"worker-count": 2, "etcd-endpoints": ["http://user:hidden@host/"]}').decode()
    http("POST", "jobs", {"id": "engine", "type": "FakeJob", "config": config, "selectors": selectors})

    job = http("GET", "jobs/engine?include_config=true")

    assert job.items() >= {"type": "FakeJob", "state": "Created", "error": None, "selectors": selectors}.items()
    assert json.loads(b64decode(job["config"])) == {"worker-count": 2, "target-tick": 0, "inject-error-interval": 0}
    assert http.all("jobs?type=FakeJob", "jobs", "id") == ["engine"]
    assert http("GET", "executors")["executors"][0].keys() >= {"id", "name", "address", "labels"}
    leaders = [master["address"] for master in http("GET", "masters")["masters"] if master["is_leader"]]
    assert leaders == [http("GET", "leader")["advertise_addr"]] == [cluster.addresses[cluster.wait_leader()]]


@pytest.mark.parametrize(("target_tick", "content_type"), [(0, None), (3, "application/x-www-form-urlencoded")])
def test_the_requests_of_the_clients_of_the_engine_work(http: Http, target_tick: int, content_type: str | None):
    config = {"job-name": "trial", "worker-count": 1, "target-tick": target_tick, "inject-error-interval": 10**8}
    config |= {
        "etcd-watch-enable": True,
        "etcd-endpoints": None,
        "etcd-watch-prefix": "/a/",
        "etcd-start-revision": 0,
    }
    body = {"type": "FakeJob", "config": b64encode(json.dumps(config).encode()).decode(), "selectors": []}
    tenant = "tenant_id=&project_id=any"

    id = http("POST", f"jobs?{tenant}", body, content_type=content_type)["id"]

    eventually(lambda: http("GET", f"jobs/{id}?{tenant}")["state"] == "Finished", within_s=60)
    query = f"{tenant}&type=FakeJob&state=Finished&page_size=10&page_token="
    (without,) = http("GET", f"jobs?{query}")["jobs"]
    (listed,) = http("GET", f"jobs?{query}&include_config=true")["jobs"]
    assert without["config"] == ""
    assert json.loads(b64decode(without["detail"])) == {"workers": 1, "ended": 1}
    assert json.loads(b64decode(listed["config"]))["worker-count"] == 1
    http("POST", f"jobs/{id}/cancel", {"id": id, "tenantId": "a", "projectId": "b"}, content_type=content_type)
    http("DELETE", f"jobs/{id}?{tenant}")


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "text"),
    [
        pytest.param("GET", f"jobs?q={'x' * 30_000}", None, 400, "8192 bytes of URL and headers", id="long URL"),
        ("POST", "jobs", {"argv": ["true"], "retires": 2}, 400, "did you mean retries?"),
        ("POST", "jobs", {"argv": ["true"], "priority": 10**30}, 400, "priority"),
        ("POST", "jobs", {"argv": ["true"], "items-file": "-"}, 400, "must be an absolute path"),
        ("POST", "jobs", {"argv": ["true"], "items-file": "/etc/passwd"}, 400, "send the items as a list"),
        ("POST", "jobs", b'{"items": ' + b"[" * 9_000, 400, "more than 100 levels deep"),
        ("POST", "jobs", b'{"items": [', 400, "must be a JSON object"),
        ("POST", "jobs", b"," * 210_000, 413, "at most 200000 values"),
        ("POST", "jobs/matching", {"action": "delete", "filter": {"q": ""}}, 400, "would match all jobs"),
        ("POST", "jobs", {"type": "FakeJob", "config": "LCws" * 20_000}, 400, "at most 50000 values"),
        ("POST", "jobs", {"type": "FakeJob", "config": "YSA9IDE="}, 400, "unknown field `a`; a FakeJob takes"),
        ("POST", "jobs", {"type": "DM", "config": ""}, 400, "type"),
        ("GET", "jobs?type=FakeJob&type=command", None, 400, "conflicts with other types"),
        ("GET", "jobs?page_size=x", None, 400, "page_size = 'x': expected `int`"),
        ("GET", "jobs/j/tasks?state=Failed", None, 400, "'Failed': must be one of waiting, placed"),
        (
            "POST",
            "jobs/matching",
            {"action": "pause", "filter": {"state": ["x"]}},
            400,
            "'x': must be one of waiting",
        ),
        ("GET", "jobs?stat=failed", None, 400, "did you mean state?"),
        ("GET", "jobs/j/cancel", None, 405, "use POST"),
        ("GET", "nothing", None, 404, "/openapi.json"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_errors_name_the_mistake(http: Http, method: str, path: str, body: Any, status: int, text: str):
    found, answer = http.send(method, path, body)
    assert (found, text in answer["message"]) == (status, True), answer


WIDE_UNIONS = """
import dataclasses, typing
kinds = tuple(dataclasses.make_dataclass(f"Kind{n}", [(f"a{n}", int)]) for n in range(150))
@tiflow.task
def take(values: list[typing.Union[(*kinds, float)]]):
    return len(values)
"""


@pytest.mark.tier(2)
def test_a_call_that_is_too_costly_or_too_deep_is_refused(http: Http, cluster: Cluster, tmp_path: Path):
    cluster.client().apps.deploy(write_app(tmp_path, WIDE_UNIONS, app="wide"))
    path = "apps/wide/functions/take/start?wait=30s"
    nested = json.loads("[" * 500 + "]" * 500)

    assert http("POST", path, {"args": [[1] * 8_000]})["result"] == 8_000
    assert http("POST", path, {"args": [[{"a149": 1}] * 20]})["result"] == 20
    for body, text in (
        ({"args": [[{"a149": 1}] * 2_000]}, "values: takes too long to check"),
        ({"args": [nested]}, "levels deep"),
        ({"args": [[]], "options": {"delay": nested}}, "levels deep"),
    ):
        status, answer = http.send("POST", path, body)
        assert (status, text in answer["message"]) == (400, True), answer
    for arguments, options, text in (
        ([[0] * 210_000], {}, "at most 200000 values"),
        (nested, {}, "levels deep"),
        *(([[]], {name: nested}, f"{name}: is nested") for name in ("delay", "env", "on_failure")),
    ):
        given = JsonArguments(json.dumps([arguments, {}]).encode())
        request = StartCall("wide/take", given, "refused", "token", int(time.time() * 1_000), options)
        with pytest.raises(InvalidArgument, match=text):
            cluster.client().services.masters.call(request)


@pytest.mark.usefixtures("admin")
def test_a_number_that_only_json_can_hold_is_refused(http: Http):
    status, answer = http.send("POST", "executors/e1/drain", {"deadline_ms": 10**30})
    assert (status, "too large" in answer["message"]) == (400, True)


@pytest.mark.usefixtures("admin")
def test_other_sites_can_use_no_route(http: Http):
    for method, path in [*EACH, ("POST", "jobs/j/master/x"), ("GET", "jobs/j/workers/w/x"), ("GET", "/openapi.json")]:
        for host in ("evil.example", "127.0.0.1.evil.example", "localhost@evil.example", ""):
            assert http.send(method, path, host=host)[0] == 403
        if method != "GET":
            for origin in ("http://evil.example", "null", "http://127.0.0.1:1"):
                assert http.send(method, path, origin=origin)[0] == 403
            assert http.send(method, path, sec_fetch_site="same-site")[0] == 403
            assert http.send(method, path, {}, content_type="text/plain; application/json")[0] == 415
    http("GET", "/readyz", host="evil.example")
    for host in ("Jobs.example", "localhost:8", "[::1]:8"):
        http("PUT", "projects/own", {}, host=host, origin=f"https://{host}", sec_fetch_site="same-origin")
