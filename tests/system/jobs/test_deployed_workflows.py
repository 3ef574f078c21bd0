"""Workflows as users deploy, start and inspect them: on the command line, in Python, and through REST."""

import json
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start_workflow, steps_of
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.spec.model import INLINE_BYTES_MAX

VERSIONED = """
import tiflow

@tiflow.task
def word():
    return {word!r}

@tiflow.workflow
def versioned():
    tiflow.signal("go").result()
    return word(), word.submit().result(), {word!r}

if __name__ == "__main__":
    raise SystemExit("this must not run")
"""
SHOP = """
import tiflow

@tiflow.task
def charge(amount):
    print("charging")
    return amount * 2

@tiflow.task
def check():
    print("checking")
    raise ValueError("no stock")

@tiflow.workflow
def mail():
    tiflow.signal("sent").result(timeout="3d")

@tiflow.workflow
def order(*args, **kwargs):
    charge(2.25)
    check.submit().exception()
    answer = tiflow.signal("approved").result()
    mail.options(id=f"mail-{answer['by']}").submit().result()
    charge([1])
    return args, kwargs

@tiflow.workflow
def echo(*args, **kwargs):
    return args, kwargs

@tiflow.workflow
def pair():
    return [tiflow.signal("item").result() for _ in range(2)]

@tiflow.workflow
def stuck():
    charge.options(gpu=1)(1)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    patch = "from tiflow.master.api import overview; overview.LONG_WAIT_MS, overview.JOBS_MAX = -1, 1"
    with Cluster(masters=1, executors=1, slots=4, patches={"m1": patch}) as cluster:
        cluster.client().apps.deploy(write_app(cluster.directory / "shop", SHOP))
        yield cluster


def wait_until_suspended(job: tiflow.Job[Any], at: str) -> None:
    eventually(lambda: any(at in reason for reason in job.info().waiting))


@pytest.mark.tier(2)
def test_a_waiting_job_keeps_its_code_and_a_new_one_gets_the_new_code(cluster: Cluster, tmp_path: Path):
    client, jobs = cluster.client(), []
    for word in ("old", "new"):
        client.apps.deploy(write_app(tmp_path, VERSIONED.format(word=word), app="words"))
        jobs.append(client.function("words/versioned").start())
        wait_until_suspended(jobs[-1], "signal go")
    shutil.rmtree(tmp_path)
    assert [version.jobs for version in client.apps.get("words").versions] == [1, 1]

    for job in jobs:
        job.signal("go")

    assert [job.result() for job in jobs] == [("old",) * 3, ("new",) * 3]


def test_a_start_by_name_sends_its_signal_once(cluster: Cluster):
    client, http = cluster.client(), Http.of(cluster)
    start = {"options": {"unique": "pair", "signal": ["item", {"by": "rest"}]}}
    for _ in range(2):
        first = http("POST", "apps/shop/functions/pair/start", start, idempotency_key="pair")

    job = client.function("shop/pair").options(signal=("item", {1})).options(unique="pair").start()

    assert (job.id, job.result(), job.info().warnings) == (first["id"], [{"by": "rest"}, {1}], ())
    with pytest.raises(tiflow.errors.InvalidArgument, match="only a workflow receives signals"):
        client.function("shop/check").options(unique="task", signal=("item", 1)).start()


def test_large_arguments_of_a_workflow_arrive(cluster: Cluster):
    @tiflow.workflow
    def tick(word: str) -> str:
        return word

    client, large = cluster.client(), "x" * 200_000
    assert client.function("shop/echo").start(large).result() == ((large,), {})
    edge = "x" * (INLINE_BYTES_MAX - 25)  # its pickle fits into a spec, but not together with the keys of the item
    assert start_workflow(client, tick, (edge,), {}).result() == edge


def test_arguments_are_json_or_strings(cluster: Cluster):
    done = cluster.cli("job", "run", "shop/echo", "--", "-1", "a b", '"2"', "x/?y=1", 'k={"a": [null]}', "e=")

    assert json.loads(done.stdout) == [[-1, "a b", "2", "x/?y=1"], {"k": {"a": [None]}, "e": ""}]
    assert "is not valid JSON" in cluster.cli("job", "run", "-d", "shop/echo", "{a: 1}").stderr


def test_a_sleep_is_no_waiting_time_in_the_metrics(cluster: Cluster):
    def waited_s() -> float:
        page = Http.of(cluster)("GET", "/metrics").decode()
        return sum(map(float, re.findall(r"tiflow_task_wait_seconds_sum\S* (\S+)", page)))

    @tiflow.workflow
    def nap() -> None:
        tiflow.sleep(1)

    client, before_s = cluster.client(), waited_s()
    job = start_workflow(client, nap, (), {})
    job.result()
    info = client.job(job.id).wait()

    awake_ms = info.ended_at_ms - info.submitted_at_ms - 1_000
    assert round((waited_s() - before_s) * 1_000) <= awake_ms


def test_a_waiting_job_is_healthy_and_shows_its_steps_and_all_its_output(cluster: Cluster):
    client, http = cluster.client(), Http.of(cluster)
    start = {"args": ["book"], "kwargs": {"express": True}}
    (id,) = {http("POST", "apps/shop/functions/order/start", start, idempotency_key="one")["id"] for _ in range(2)}
    job = client.job(id)
    with ThreadPoolExecutor() as threads:
        followed = threads.submit(cluster.cli, "job", "logs", id, "-f")
        wait_until_suspended(job, "signal approved")
        overview = client.admin.overview()
        assert (overview.tasks_waiting, overview.problems, job.info().error) == (0, (), "")
        stuck = client.function("shop/stuck").start()  # it is younger, and the overview looks at only one job
        eventually(lambda: any("gpu=1" in one.reason for one in client.admin.overview().problems))
        stuck.cancel(force=True)
        for _ in range(2):
            http("POST", f"jobs/{id}/signal", {"name": "later"}, idempotency_key="one")
        cluster.cli("job", "signal", id, "approved", '{"by": "ada"}', check=True)
        wait_until_suspended(job, "job mail-ada")

        assert [(one.kind, one.name, one.state, one.result, one.error) for one in steps_of(job).steps] == [
            ("call", "charge", "succeeded", "4.5", ""),
            ("call", "check", "failed", "", "ValueError: no stock"),
            ("signal", "approved", "succeeded", "{'by': 'ada'}", ""),
            ("job", "mail", "running", "", ""),
        ]
        assert http.all(f"jobs/{id}/steps?page_size=3", "steps", "number") == ["1", "2", "3", "4"]
        assert cluster.cli("job", "get", id).stdout.endswith("signals not received yet: later (1)\n")
        wait_until_suspended(client.job("mail-ada"), "signal sent")
        shown = cluster.cli("job", "get", "mail-ada").stdout
        assert re.search(rf"parent: +{id}\n.*signal +sent +waiting .*timeout +waiting .*ends in", shown, re.DOTALL)
        client.job("mail-ada").signal("sent")
        assert "without receiving these signals: later (1)" in cluster.cli("job", "wait", id).stderr
        assert job.wait().state == "succeeded"

    output = "charging\n[step 2 check] checking\ncharging\n"
    assert followed.result().stdout == cluster.cli("job", "logs", id).stdout == output
    (line,) = http("GET", f"jobs/{id}/results").splitlines()
    assert json.loads(line)["value"] == [["book"], {"express": True}]
    assert [step.state for step in steps_of(stuck).steps] == ["canceled"]
