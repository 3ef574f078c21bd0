"""Typed signals, and other mistakes that the cluster refuses before they cause harm."""

import subprocess
import sys

import pytest
from msgspec import msgpack

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.cli.job.signals import parse_value
from tiflow.errors import InvalidArgument
from tiflow.rpc.api.workflows import SendSignal

pytestmark = pytest.mark.tier(2)

APP = """
import dataclasses, datetime

@dataclasses.dataclass
class Decision:
    approved: bool
    day: datetime.date

decision, version = tiflow.Signal("decision", Decision), tiflow.Signal("version", str)

@tiflow.workflow
def expense():
    request = tiflow.request(decision).result()
    request.reply(request.value.day.year)
    return request.value.approved, tiflow.signal(version).result()

@tiflow.task
def nightly(day=tiflow.SCHEDULED): ...
"""
LISTS = """
numbers = tiflow.Signal("numbers", list[int])

@tiflow.workflow
def total(): return sum(tiflow.signal(numbers).result())
"""
VALIDATED = """
import asyncio, dataclasses

@dataclasses.dataclass
class Amount:
    cents: int

    def __post_init__(self):
        if self.cents > 100:
            raise LookupError("too much")

amount = tiflow.Signal("amount", Amount)

@tiflow.workflow
def refund():
    request = tiflow.request(amount).result()
    request.reply(request.value.cents)
    tiflow.signal("end").result()
    return request.value.cents

@tiflow.workflow
def plain():
    try:
        tiflow.publish("state", "open")
        tiflow.signal(amount).result()
    except tiflow.Canceled:
        tiflow.sleep(0.2)  # the cleanup needs a replay
        raise

@tiflow.workflow
async def concurrent():
    try:
        tiflow.publish("state", "open")
        await tiflow.signal(amount)
    except asyncio.CancelledError:
        await tiflow.timer(0.2)
        raise
"""
SCRIPT = """
import sys, weakref, tiflow

class Customer:
    registry = weakref.ref(int)

with tiflow.connect(sys.argv[1]):
    tiflow.task(lambda: Customer.__name__).submit().result()
"""


def test_signals_and_starts_are_checked_against_the_deployed_app(client: tiflow.Client, cluster: Cluster, tmp_path):
    client.apps.deploy(write_app(tmp_path, APP, app="typed"))
    expense, http = client.function("typed/expense"), Http.of(cluster)
    job = expense.start()
    wrong = {"approved": "False", "day": "2026-03-01"}

    with pytest.raises(InvalidArgument, match=r"signal decision.approved = .*must be true or false"):
        job.signal("decision", wrong)
    with pytest.raises(InvalidArgument, match="must be true or false"):
        expense.options(unique="typed", signal=("decision", wrong)).start()
    assert http.send("POST", f"jobs/{job.id}/signal", {"name": "decision", "value": wrong})[0] == 400
    right = wrong | {"approved": False}
    assert http("POST", f"jobs/{job.id}/ask", {"name": "decision", "value": right})["value"] == 2026
    cluster.cli("job", "signal", job.id, "version", "1.10", check=True)
    assert job.result(timeout=60) == (False, "1.10")

    for nightly in (client.function("typed/nightly"), tiflow.task(lambda day=tiflow.SCHEDULED: day)):
        with pytest.raises(InvalidArgument, match="pass day"):
            nightly.start()
    with pytest.raises(tiflow.TiflowError, match="id = export:42"):
        expense.options(id="export:42").start()


def test_a_large_signal_is_checked_outside_of_its_action(client: tiflow.Client, cluster: Cluster, tmp_path):
    client.apps.deploy(write_app(tmp_path, LISTS, app="lists"))
    total, http = client.function("lists/total"), Http.of(cluster)
    job = total.start()
    right = [1] * 500
    wrong = [*right, "one"]

    assert http.send("POST", f"jobs/{job.id}/signal", {"name": "numbers", "value": wrong})[0] == 400
    with pytest.raises(InvalidArgument, match="at most 20000 keys and values"):
        client.services.masters.call(SendSignal(job.id, "numbers", msgpack.encode([[]] * 65_000), "token"))
    http("POST", f"jobs/{job.id}/signal", {"name": "numbers", "value": right})
    assert job.result(timeout=60) == 500

    assert total.options(unique="right", signal=("numbers", right)).start().result(timeout=60) == 500
    started = total.options(unique="wrong", signal=("numbers", wrong)).start()
    started.signal("numbers", [7])
    assert started.result(timeout=60) == 7
    assert "must be an integer" in cluster.cli("job", "get", started.id).stdout


def test_a_value_that_only_the_workflow_can_check_is_set_aside(client: tiflow.Client, cluster: Cluster, tmp_path):
    client.apps.deploy(write_app(tmp_path, VALIDATED, app="validated"))
    job, http = client.function("validated/refund").start(), Http.of(cluster)

    with pytest.raises(InvalidArgument, match=r"has refused the request: .*too much"):
        job.ask("amount", {"cents": 1_000}, timeout=60)
    assert http.send("POST", f"jobs/{job.id}/ask", {"name": "amount", "value": {"cents": 2_000}})[0] == 400
    assert job.ask("amount", {"cents": 5}, timeout=60) == 5
    assert "set a value aside" in cluster.cli("job", "logs", job.id).stderr

    client.apps.deploy(write_app(tmp_path, VALIDATED.replace("> 100", "> 9_000"), app="validated"))
    eventually(lambda: job.info().state == "waiting")
    job.upgrade()  # the refused values would fit now
    job.signal("end")
    assert job.result(timeout=60) == 5


@pytest.mark.parametrize("name", ["plain", "concurrent"])
def test_a_cancellation_does_not_replace_a_refusal(client: tiflow.Client, cluster: Cluster, tmp_path, name: str):
    client.apps.deploy(write_app(tmp_path, VALIDATED, app="canceled"))
    job = client.function(f"canceled/{name}").start()
    job.get("state", 60)
    eventually(lambda: "signal amount" in str(job.info().waiting))
    job.pause()
    job.signal("amount", {"cents": 1_000})

    job.cancel()

    assert job.wait(60).state == "canceled"
    assert "refusal of amount" in cluster.cli("job", "get", job.id).stdout


def test_a_name_has_one_type(client: tiflow.Client, tmp_path):
    with pytest.raises(tiflow.TiflowError, match="with another type"):
        client.apps.deploy(write_app(tmp_path, APP + "other = tiflow.Signal('version', int)", app="mistyped"))


def test_the_command_line_refuses_the_constants_of_python():
    with pytest.raises(InvalidArgument, match="write false"):
        parse_value("False", None)


def test_a_class_that_cannot_be_pickled_is_named(cluster: Cluster):
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, cluster.master_addrs], capture_output=True, text=True, check=False
    )
    assert "the class Customer of the script cannot be pickled; move it" in done.stderr


def test_a_signal_for_many_workflows_is_checked_and_has_one_key_in_every_interface(client, cluster, tmp_path):
    client.apps.deploy(write_app(tmp_path, APP))
    jobs = [client.function("shop/expense").options(labels={"team": team}).start() for team in "aab"]
    ids, http = [job.id for job in jobs], Http.of(cluster)

    refused = client.signal_jobs("decision", "yes", labels={"team": "a"})
    assert (refused.jobs, [error.code for error in refused.errors]) == ((), ["INVALID_ARGUMENT"] * 2)

    body = {"action": "signal", "filter": {"function": "shop/expense"}}
    assert http.send("POST", "jobs/matching", body)[0] == 400
    signal = {"name": "decision", "value": {"approved": True, "day": "2030-01-02"}, "key": "first"}
    jobs[0].signal(signal["name"], signal["value"], key="first")
    assert http.change_matching(body | {"signal": signal}) == ids[1:]
    assert not client.signal_jobs(**signal, function="shop/expense").jobs

    command = "job", "signal", "--all", "--label", "team=a", "version", "1.10"
    assert "would signal 2 jobs" in cluster.cli(*command, "--dry-run", check=True).stdout
    assert cluster.cli(*command, "--yes", check=True).stdout == "changed 2 of 2 jobs\n"
    jobs[2].signal("version", "2")
    assert tiflow.gather(jobs, timeout=60) == [(True, "1.10"), (True, "1.10"), (True, "2")]
