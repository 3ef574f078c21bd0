"""The public gRPC API, through its generated stubs and a follower."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster
from tests.support.rest import Http
from tiflow.v1 import tiflow_pb2 as v1
from tiflow.v1.tiflow_pb2_grpc import ClusterStub, JobsStub

pytestmark = pytest.mark.tier(2)


@pytest.fixture
def follower(cluster: Cluster) -> str:
    return cluster.addresses[min(set(cluster.masters) - {cluster.wait_leader()})]


class WithToken(
    grpc.UnaryUnaryClientInterceptor, grpc.UnaryStreamClientInterceptor, grpc.StreamStreamClientInterceptor
):
    def __init__(self, token: str) -> None:
        self._metadata = [("authorization", f"Bearer {token}")]

    def intercept_unary_unary(self, proceed: Any, details: Any, request: Any) -> Any:
        return proceed(details._replace(metadata=self._metadata), request)

    intercept_unary_stream = intercept_stream_stream = intercept_unary_unary


@pytest.fixture
def channel(follower: str, tenant_token: str) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(follower) as plain:
        yield grpc.intercept_channel(plain, WithToken(tenant_token))


def test_a_job_is_started_once_watched_and_listed_with_an_exact_result(channel: grpc.Channel, cluster: Cluster):
    jobs = JobsStub(channel)
    request = v1.StartJobRequest(job_json='{"function": "math:exp2"}', idempotency_key="once")

    job, again = jobs.StartJob(request), jobs.StartJob(request)
    *_, ended = jobs.WatchJob(v1.WatchJobRequest(id=job.id))

    assert (again.uid, ended.state, ended.result_json, ended.result_error) == (job.uid, "succeeded", "1.0", "")
    assert Http.of(cluster)("GET", f"jobs/{job.id}/result?wait=1s")["result"] == 1.0
    for name, count in {"exp2": 1, "math.exp2": 1, "math:exp2": 1, "xp2": 0, "math/exp2": 0}.items():
        assert len(jobs.ListJobs(v1.ListJobsRequest(function=name)).jobs) == count, name


def test_jobs_are_paged_and_canceled_and_errors_have_their_status(channel: grpc.Channel):
    jobs = JobsStub(channel)
    for id in "ab":
        jobs.StartJob(v1.StartJobRequest(job_json=json.dumps({"id": id, "argv": ["true"], "selectors": ["never"]})))

    first = jobs.ListJobs(v1.ListJobsRequest(page_size=1))
    second = jobs.ListJobs(v1.ListJobsRequest(page_size=1, page_token=first.next_page_token))

    assert [job.id for job in (*first.jobs, *second.jobs)] == ["b", "a"]
    assert jobs.CancelJob(v1.CancelJobRequest(id="a")).state == "canceled"
    for method, request, code in (
        (jobs.GetJob, v1.GetJobRequest(id="missing"), "NOT_FOUND"),
        (jobs.GetJob, v1.GetJobRequest(id="resident:any"), "PERMISSION_DENIED"),
        (jobs.ListJobs, v1.ListJobsRequest(states=["asleep"]), "INVALID_ARGUMENT"),
        (jobs.StartJob, v1.StartJobRequest(), "INVALID_ARGUMENT"),
        (jobs.StartJob, v1.StartJobRequest(job_json=" " * (2 << 20)), "INVALID_ARGUMENT"),
    ):
        with pytest.raises(grpc.RpcError) as raised:
            method(request)
        assert raised.value.code().name == code


def test_the_cluster_is_listed_and_described_and_strangers_can_check_its_health(channel: grpc.Channel, follower: str):
    masters = ClusterStub(channel).ListMasters(v1.ListMastersRequest()).masters
    executors = ClusterStub(channel).ListExecutors(v1.ListExecutorsRequest()).executors

    assert sorted(one.role for one in masters) == ["follower", "follower", "leader"]
    assert sorted(one.name for one in executors) == ["e1", "e2"]
    assert "tiflow.v1.Jobs" in ProtoReflectionDescriptorDatabase(channel).get_services()
    with grpc.insecure_channel(follower) as plain:
        health, request = health_pb2_grpc.HealthStub(plain), health_pb2.HealthCheckRequest()
        assert health.Check(request).status == next(health.Watch(request)).status == 1


def test_failed_calls_of_one_function_are_retried_in_bulk(cluster: Cluster):
    http = Http.of(cluster)
    ids = [http("POST", "jobs", {"function": "math:log"})["id"] for _ in range(25)]
    other = http("POST", "jobs", {"function": "math:gamma"})["id"]
    assert {http("GET", f"jobs/{id}?wait=30s")["state"] for id in (*ids, other)} == {"failed"}

    done = cluster.cli("job", "retry", "--all", "--function", "log", "--yes", check=True)

    assert done.stdout == "changed 25 of 25 jobs\n"
    retried = [
        id for id in (*ids, other) if "retried" in http.all(f"jobs/{id}/events?page_size=99", "events", "kind")
    ]
    assert retried == ids


def test_an_unknown_function_is_refused_by_both_apis(channel: grpc.Channel, cluster: Cluster):
    status, error = Http.of(cluster).send("POST", "apps/none/functions/f/start", {"args": [2**70]})
    with pytest.raises(grpc.RpcError) as raised:
        JobsStub(channel).StartJob(v1.StartJobRequest(call=v1.FunctionCall(function="none/f")))

    assert (status, raised.value.code().name, raised.value.details()) == (404, "NOT_FOUND", error["message"])


@pytest.mark.usefixtures("admin")
def test_a_deployed_function_keeps_large_integers_in_both_apis(cluster: Cluster, follower: str, tmp_path: Path):
    (tmp_path / "pyproject.toml").write_text('[tool.tiflow]\napp = "sums"\nmodules = ["sums"]\n')
    (tmp_path / "sums.py").write_text("import tiflow\n@tiflow.task\ndef add(a: int, b: int = 1): return a + b\n")
    apps, http, path = cluster.client().apps, Http.of(cluster), "apps/sums/functions/add/start?wait=30s"
    apps.deploy(tmp_path)
    try:
        job, again = (http("POST", path, {"args": [2**70]}, idempotency_key="sum") for _ in range(2))
        refused, _ = http.send("POST", path, {"args": ["text"]})
        with grpc.insecure_channel(follower) as plain:
            jobs = JobsStub(grpc.intercept_channel(plain, WithToken(cluster.admin_token())))
            call = v1.FunctionCall(function="sums/add", args_json=f"[{2**70}]", kwargs_json='{"b": 3}')
            *_, ended = jobs.WatchJob(v1.WatchJobRequest(id=jobs.StartJob(v1.StartJobRequest(call=call)).id))
            spliced = v1.FunctionCall(function="sums/add", args_json="[1", kwargs_json="2],{}")
            with pytest.raises(grpc.RpcError, match="args_json: must be valid JSON"):
                jobs.StartJob(v1.StartJobRequest(call=spliced))
    finally:
        apps.delete("sums")

    assert (job["result"], job["function"], again["uid"], refused) == (2**70 + 1, "sums/add", job["uid"], 400)
    assert ended.result_json == str(2**70 + 3)


@pytest.mark.tier(2)
def test_each_function_has_its_own_idempotency_keys(channel: grpc.Channel, cluster: Cluster, tmp_path: Path):
    with tiflow.connect(cluster.master_addrs) as client:
        client.apps.deploy(write_app(tmp_path, "@tiflow.task\ndef charge(): ...\n@tiflow.task\ndef ship(): ..."))
        jobs = [
            JobsStub(channel).StartJob(v1.StartJobRequest(call={"function": name}, idempotency_key="order-7"))
            for name in ("shop/charge", "shop/ship", "shop/ship")
        ]
        client.apps.delete("shop", force=True)

    assert jobs[0].uid != jobs[1].uid == jobs[2].uid
