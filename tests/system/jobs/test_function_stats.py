"""The numbers and the failures of the functions of an app."""

import json
import time
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.support.apps import write_app
from tests.support.cluster import eventually
from tests.support.rest import Http
from tiflow.errors import InvalidArgument
from tiflow.master.backups.backup_file import BackupReader
from tiflow.master.monitoring.function_stats import FunctionStats
from tiflow.master.views.problems import similar_to

pytestmark = pytest.mark.tier(2)

CODE = """
@tiflow.task(retries=1, backoff="1ms")
def invert(number: int, unit: str = "m"):
    return 1 / number

@tiflow.task
def fan_out():
    return tiflow.gather(invert.map([1, 2]))

@tiflow.task(selectors=["nowhere"])
def stuck(number: int): ...

@tiflow.task(concurrency=1, selectors=["nowhere"])
def limited(number: int): ...

@tiflow.workflow
def flow():
    invert(1)
    tiflow.gather(invert.map([1, 2]))
    failed = invert.submit(0)
    skipped = invert.submit(failed)
    tiflow.wait([skipped])
    invert(failed)  # skipped, too

@tiflow.workflow
def waits():
    tiflow.gather(stuck.map([1, 2]))
"""


def test_calls_count_however_they_were_made_and_survive_a_crash(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=4, master_config={"metadata": {"retention": "1s"}})
    client, http = cluster.client(), Http.of(cluster)
    client.apps.deploy(write_app(tmp_path, CODE, app="calc"))
    invert = client.function("calc/invert")
    jobs = [invert.start(1), invert.start_map([0, 0, 1]), client.function("calc/flow").start()]
    jobs.append(client.function("calc/fan_out").start())
    for job in jobs:
        job.wait()
    client.function("calc/waits").start()
    for number in range(120):  # more than the planner sees
        client.function("calc/stuck").start(number)
    client.function("calc/limited").start_map([1, 2, 3])

    eventually(lambda: client.apps.function("calc/stuck").queued == 122)
    functions = client.apps.get("calc").functions
    assert {one.name: (one.stats.succeeded, one.stats.failed, one.queued) for one in functions} == {
        "fan_out": (1, 0, 0),
        "flow": (0, 1, 0),
        "invert": (7, 3, 0),
        "limited": (0, 0, 3),
        "stuck": (0, 0, 122),
        "waits": (0, 0, 0),
    }
    details = client.apps.function("calc/invert")
    assert None not in (details.stats.wait_p50_ms, details.stats.run_p95_ms)
    assert [(one.count, one.ids) for one in details.errors] == [(3, (jobs[2].id, jobs[1].id))]
    assert "ZeroDivisionError" in cluster.cli("app", "get", "calc/invert").stdout
    assert "ZeroDivisionError" in client.apps.function("calc/flow").errors[0].message
    eventually(lambda: client.apps.function("calc/stuck").stats.queued_max == 122)

    with pytest.raises(InvalidArgument, match="year"):
        client.apps.get("calc", last="year")

    path = "apps/calc/functions/invert?last=week"
    http("PUT", "projects/other", {})
    stranger = http("POST", "tokens", {"name": "stranger", "role": "submitter", "projects": ["other"]})["token"]
    viewer = http("POST", "tokens", {"name": "viewer", "role": "viewer"})["token"]
    assert Http(http.address, token=stranger).send("GET", path)[0] == 404
    assert Http(http.address, token=stranger).send("GET", path.replace("calc", "default:calc"))[0] == 403
    defaults = [
        Http(http.address, token=one)("GET", path)["parameters"][1]["default"] for one in (http.token, viewer)
    ]
    assert defaults == ["'m'", ""]

    eventually(lambda: http("GET", "overview")["archived"] >= len(jobs))
    invert.start(1).wait()
    cluster.kill("m1")
    cluster.restart("m1")
    cluster.wait_leader()
    after = client.apps.function("calc/invert")
    assert (after.stats.succeeded, after.stats.failed) == (8, 3)
    assert after.errors == details.errors


def test_statistics_survive_a_handover_and_a_crash_of_the_leader(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=3, executors=1)
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path, CODE, app="calc"))

    def counts_after_two_calls(change_leader) -> tuple[int, int]:
        for number in (0, 1):
            client.function("calc/invert").start(number).wait()
        leader = cluster.wait_leader()
        change_leader(leader)
        cluster.wait_leader(other_than=leader)
        stats = json.loads(cluster.cli("app", "get", "calc/invert", "--last", "month", "--json").stdout)["stats"]
        return stats["succeeded"], stats["failed"]

    assert counts_after_two_calls(lambda _: client.admin.transfer_leadership()) == (1, 1)
    assert counts_after_two_calls(cluster.kill) == (2, 2)


RETRIED = """
import pathlib

@tiflow.task
def bad():
    if not pathlib.Path("{folder}/fixed").exists():
        raise ValueError("boom")

@tiflow.task
def other():
    raise KeyError("other")

@tiflow.task
def caller():
    other.submit().exception()

@tiflow.workflow
def handles():
    try:
        bad()
    except ValueError:
        other()

@tiflow.workflow
def child():
    bad()

@tiflow.workflow
def parent():
    child.submit().result()

@tiflow.workflow(cron="0 4 1 1 *")
def yearly():
    bad()
"""


def test_a_retry_is_offered_for_the_jobs_in_which_the_call_runs_again(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=4, master_config={"metadata": {"retention": "0s"}})
    client, http = cluster.client(), Http.of(cluster)
    client.apps.deploy(write_app(tmp_path / "app", RETRIED.format(folder=tmp_path), app="etl"))
    client.function("etl/caller").start().wait()
    assert "a task submitted them" in client.apps.function("etl/other").warning

    handles, parent = (client.function(f"etl/{name}").start() for name in ("handles", "parent"))
    cluster.cli("backfill", "etl.yearly", "--from", "2021-01-01", "--to", "2023-01-01")
    handles.wait(), parent.wait()
    (tmp_path / "fixed").touch()
    cluster.cli("backfill", "etl.yearly", "--from", "2021-01-01", "--to", "2021-01-01", check=True)

    (error,) = client.apps.function("etl/bad").errors
    assert (len(error.ids), set(error.retry_ids)) == (
        5,
        {parent.id, "etl.yearly-20220101T040000Z", "etl.yearly-20230101T040000Z"},
    )
    assert "leaves out 2 of these jobs" in error.retry_note
    assert client.apps.function("etl/child").errors[0].retry_ids == (parent.id,)
    assert http("POST", "jobs/bulk", {"action": "retry", "ids": error.retry_ids})["errors"] == {}
    assert [client.job(id).wait().state for id in error.retry_ids] == ["succeeded"] * 3

    (error,) = client.apps.function("etl/bad").errors
    assert error.retry_ids == ()


def test_a_group_of_failures_lists_exactly_its_jobs_and_a_backup_has_their_counts(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, master_config={"metadata": {"retention": "1s"}})
    client, http = cluster.client(), Http.of(cluster)
    client.apps.deploy(write_app(tmp_path, "@tiflow.task\ndef fail(text): raise ValueError(text)", app="calc"))
    errors = {"a": "HTTP 503 for 1", "revision": "HTTP 503 for 2", "c": "HTTP 403 for 3", "d": "HTTP 503 for good"}
    for job_id, error in errors.items():
        client.function("calc/fail").options(id=job_id).start(error).wait()
    cluster.cli("cluster", "backup", str(tmp_path / "backup"), check=True)
    eventually(lambda: http("GET", "overview")["archived"] == len(errors))

    groups = [problem["similar"] for problem in http("GET", "overview")["problems"]]
    listed = [[job.id for job in client.jobs(signature=one["signature"], error=one["error"])] for one in groups]
    assert listed == [["revision", "a"], ["d"], ["c"]]
    job = client.job("a").info()
    assert similar_to(replace(job, project="other")).signature != similar_to(job).signature == groups[0]["signature"]
    with closing(BackupReader(tmp_path / "backup")) as backup:
        hour = FunctionStats(lambda: None).periods(backup.machine.state, "calc/fail", "hour", time.time_ns() // 10**6)
    assert sum(period.failed for period in hour) == len(errors)
