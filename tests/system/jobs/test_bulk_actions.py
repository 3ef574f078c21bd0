"""Bulk actions in a cluster: a long queue, archived jobs, workflows and a change of leader."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually, leader_overview
from tiflow.client.admin.bulk import slices
from tiflow.errors import InvalidArgument
from tiflow.rpc.api.bulk import ChangeJobs
from tiflow.views.job_filter import JobFilter

PATCH = "from tiflow.master.api.bulk import search; search.JOBS_MAX, search.SEARCHED_MAX, search.RUNS_MAX = 100, 3, 2"
APP = """
import time, tiflow

@tiflow.task
def mail(number):
    time.sleep(600)

@tiflow.task
def divide(number):
    return number / 0

@tiflow.task
def load(number):
    return number

@tiflow.workflow
def order(number):
    return divide(load(number))

@tiflow.task
def read(path):
    return open(path).read()

@tiflow.workflow
def nest(path, depth):
    return nest.submit(path, depth - 1).result() if depth else read(path)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    patches = dict.fromkeys(("m1", "m2", "m3"), PATCH)
    with Cluster(executors=1, patches=patches, master_config={"metadata": {"retention": "1s"}}) as cluster:
        cluster.client().apps.deploy(write_app(cluster.directory / "app", APP))
        yield cluster


def test_archived_jobs_are_retried_once_and_deleted(cluster: Cluster):
    client = cluster.client()
    archived = leader_overview(client).archived
    runs = [f"old-2026010{day}T000000Z" for day in (3, 1, 2)]
    ids = ["old-a", *runs, "other", "old-b"]
    jobs = [client.function("shop/divide").options(id=id).start(1) for id in ids]
    eventually(lambda: leader_overview(client).archived >= archived + len(ids), 60)

    result = client.retry_jobs(search="old-", error="ZeroDivision")

    assert [job.id for job in result.jobs] == ["old-a", "old-b", *sorted(runs)]
    assert {job.wait().state for job in jobs} == {"failed"}
    eventually(lambda: leader_overview(client).archived >= archived + len(ids), 60)
    assert not client.retry_jobs(search="old-", cutoff=result.cutoff).jobs
    assert not client.delete_jobs(search="old-", cutoff=result.cutoff).jobs
    assert client.delete_jobs(search="old-", dry_run=True).jobs == client.delete_jobs(search="old-").jobs
    assert [job.id for job in client.jobs(function="divide")] == ["other"]
    eventually(lambda: cluster.audit(method="DeleteJob", object="old-b", outcome="OK"))


def test_an_action_by_argument_skips_and_reports_archived_jobs_with_cut_previews(cluster: Cluster):
    client = cluster.client()
    archived = leader_overview(client).archived
    word = "long " * 60
    for id, value in {"asia": "asia", "more": "asia-2", "cut": word}.items():
        client.function("shop/load").options(id=f"by-{id}").start(value).wait()
    eventually(lambda: leader_overview(client).archived >= archived + 3, 60)
    command = ("job", "delete", "--all", "--search", "by-", "--arguments")

    for flag in "--dry-run", "--yes":
        cut, part = cluster.cli(*command, f"number={word}", flag), cluster.cli(*command, "asia", flag)
        assert (cut.returncode, "by-cut: was skipped" in cut.stderr) == (5, True), cut.stderr
        assert "write NAME=VALUE" in part.stderr
    assert [job.id for job in client.jobs(arguments="number=asia")] == ["by-asia"]
    assert cluster.cli(*command, "number=asia", "--yes", "-q", check=True).stdout == "by-asia\n"
    assert [job.id for job in client.jobs(search="by-")] == ["by-cut", "by-more"]


def test_workflows_are_checked_before_they_continue(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    jobs = [client.function("shop/order").start(number) for number in range(3)]
    assert {job.wait().state for job in jobs} == {"failed"}
    fixed = APP.replace("/ 0", "/ 1").replace("load(number))", "1 if number == 1 else load(number))")
    client.apps.deploy(write_app(tmp_path, fixed))

    done = cluster.cli("job", "retry", "--all", "--function", "shop/order", "--yes")

    assert (done.returncode, done.stdout) == (5, "changed 2 of 3 jobs\n"), done.stderr
    assert [job.wait().state for job in jobs] == ["succeeded", "failed", "succeeded"]


def test_children_are_left_to_the_retry_of_their_run(cluster: Cluster, tmp_path: Path):
    client, path = cluster.client(), tmp_path / "input"
    archived = leader_overview(client).archived
    ids = ("nest", "nest-20260101T000000Z")  # the run of a schedule is retried after its children were found
    jobs = [client.function("shop/nest").options(id=id).start(str(path), 2) for id in ids]
    assert {job.wait().state for job in jobs} == {"failed"}
    eventually(lambda: leader_overview(client).archived >= archived + 6, 60)
    path.write_text("found")
    command = ("job", "retry", "--all", "--function", "shop/nest")

    alone = client.retry_jobs(function="shop/nest", arguments="depth=0")
    assert ["cannot be retried alone" in error.message for error in alone.errors] == [True, True]
    assert "would retry 2 jobs" in cluster.cli(*command, "--dry-run", check=True).stdout
    assert cluster.cli(*command, "--yes", check=True).stdout == "changed 2 of 2 jobs\n"
    assert [job.result() for job in jobs] == ["found", "found"]


def test_a_queue_is_canceled_in_few_entries_and_nothing_more_begins(cluster: Cluster):
    client = cluster.client()
    jobs = client.function("shop/mail").start_many(range(500))
    eventually(lambda: jobs[0].info().running)

    done = cluster.cli("job", "cancel", "--all", "--function", "shop/mail", "--yes", "--json", check=True)

    assert len(json.loads(done.stdout)["jobs"]) == 500
    jobs[0].wait()
    canceled = client.jobs(function="shop/mail", state="canceled", limit=500)
    assert sum(not job.started_at_ms for job in canceled) >= 498, "one job runs, and one may be prefetched"
    eventually(lambda: cluster.audit(method="CancelJob", object=jobs[0].id))
    assert len({record["revision"] for record in cluster.audit(method="CancelJob")}) <= 20


@pytest.mark.parametrize("filters", [{}, {"search": ""}, {"labels": None}, {"state": []}, {"fnction": "f"}])
def test_a_mistake_does_not_select_all_jobs(cluster: Cluster, filters: dict[str, Any]):
    with pytest.raises(InvalidArgument):
        cluster.client().delete_jobs(**filters)


def test_a_new_leader_continues_at_the_cursor(cluster: Cluster):
    client = cluster.client()
    jobs = client.function("shop/load").options(delay="1h").start_many(range(150))
    answers = slices(client, ChangeJobs("cancel", JobFilter(function="load")), progress=False)
    first = next(answer for answer in answers if answer.jobs)

    cluster.kill(cluster.wait_leader())

    rest = [job for answer in answers for job in answer.jobs]
    assert rest
    assert sorted(job.uid for job in (*first.jobs, *rest)) == sorted(job.uid for job in jobs)
