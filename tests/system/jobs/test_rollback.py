"""A rollback moves the workflows of the withdrawn versions, and a deploy warns about what they may start."""

from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.rest import Http
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.rpc.api.apps import MoveRuns

LONG_S = 60 * SLOWDOWN
GOOD = """
import os, time

@tiflow.task
def verdict(is_approved):
    return "approved" if is_approved else "rejected"

@tiflow.task
def hold(path):
    open(f"{path}.begun", "w").close()
    while not os.path.exists(path):
        time.sleep(0.01)

@tiflow.workflow
def document(gate=""):
    if gate:
        hold(gate)
    tiflow.publish("state", "review")
    return verdict(tiflow.signal("review").result())

@tiflow.workflow
def folder():
    return document.options(id="child").submit().result()

@tiflow.workflow
def invoice():
    tiflow.publish("state", "open")
    tiflow.signal("paid").result()
"""
BAD = GOOD.replace("if is_approved", "if not is_approved").replace('"state", "open"', '"status", "open"')


def deploy(client: tiflow.Client, root: Path, app: str, *codes: str) -> list[str]:
    return [client.apps.deploy(write_app(root, code, app=app)).version for code in codes]


def in_review(job: tiflow.Job[Any]) -> tiflow.Job[Any]:
    job.get("state", LONG_S)
    return job


def approve(job: tiflow.Job[Any]) -> str:
    job.signal("review", True)
    return job.result(LONG_S)


def test_a_rollback_moves_the_runs_that_fit_and_lists_the_others(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    document = client.function("docs/document")
    older, good = deploy(client, tmp_path, "docs", GOOD + "#", GOOD)
    client.apps.rollback("docs", older)
    unaffected = in_review(document.start())
    client.apps.rollback("docs", good, move_runs=False)
    (bad,) = deploy(client, tmp_path, "docs", BAD)
    waiting, folder = in_review(document.start()), client.function("docs/folder").start()
    invoice = client.function("docs/invoice").options(id="invoice-1").start()
    invoice.get("status", LONG_S)
    eventually(lambda: "child" in [one.id for one in client.jobs()], within_s=LONG_S)
    child = in_review(client.job("child"))
    deploy(client, tmp_path, "docs", BAD + "# a fix that has not helped")
    paused = in_review(document.start())
    paused.pause()
    client.apps.pause("docs")
    queued, task = document.start(), client.function("docs/verdict").start(True)
    many = client.function("docs/verdict").start_map([True, False])

    assert client.apps.rollback("docs", good, dry_run=True).withdrawn_workflows == 5
    said = cluster.cli("app", "rollback", "docs", good, check=True)

    assert f"moved 3 runs to version {good}" in said.stdout
    assert "invoice-1 is not compatible" in said.stderr
    assert "`tiflow job retry invoice-1 --from STEP`" in said.stderr
    assert (unaffected.info().version, invoice.info().version, paused.info().state) == (older, bad, "paused")
    client.apps.resume("docs")
    paused.resume()
    assert [approve(job) for job in (waiting, child, paused, queued)] == ["approved"] * 4
    assert (folder.result(LONG_S), task.result(LONG_S)) == ("approved", "approved")
    assert many.result(LONG_S) == ["approved", "rejected"]
    invoice.cancel(force=True)
    unaffected.cancel(force=True)


def test_a_second_rollback_never_restores_the_bad_version(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    good, bad = deploy(client, tmp_path / "app", "twice", GOOD, BAD)
    client.apps.rollback("twice")

    second = cluster.cli("app", "rollback", "twice")
    assert second.returncode != 0
    assert f"`tiflow app rollback twice {bad}` undoes it" in second.stderr
    replaces = client.apps.get("twice").revision
    for body in ({"replaces": replaces}, {"replaces": replaces, "version": ""}):
        assert Http.of(cluster).send("POST", "apps/twice/rollback", body)[0] in (400, 404)
    assert deploy(client, tmp_path / "app", "twice", GOOD) == [good]  # as CI does after the revert
    with pytest.raises(FailedPrecondition, match="already rolled back"):
        client.apps.rollback("twice")
    assert client.apps.get("twice").version == good

    assert client.apps.rollback("twice", bad).version == bad


def test_an_interrupted_rollback_continues_and_waits_for_a_running_workflow(cluster: Cluster, tmp_path: Path):
    client, gate = cluster.client(), tmp_path / "gate"
    good, bad = deploy(client, tmp_path / "app", "again", GOOD, BAD)
    running = client.function("again/document").start(str(gate))
    eventually(gate.with_suffix(".begun").exists, within_s=LONG_S)

    assert not client.apps.rollback("again", move_runs=False).moved
    with pytest.raises(FailedPrecondition, match=f"`tiflow app rollback again {good}` continues"):
        client.apps.rollback("again")
    (left,) = client.apps.rollback("again", good, timeout=0.001).not_moved
    assert "is running" in left.message
    assert running.info().version == bad
    with pytest.raises(InvalidArgument, match="cursor"):
        client.services.masters.call(MoveRuns("again", good, "1.2"))
    (other,) = deploy(client, tmp_path / "other", "other", GOOD)
    forged = client.services.masters.call(MoveRuns("other", other, f"0.0.0.{running.uid}"))
    assert (forged.moved, forged.not_moved, forged.cursor) == ((), (), "")

    gate.touch()
    answer = Http.of(cluster)("POST", "apps/again/rollback", {"version": good, "replaces": 0})
    assert ([run["id"] for run in answer["moved"]], answer["older_workflows"]) == ([running.id], 0)
    assert len(client.apps.get("again").deploys) == 3
    assert approve(running) == "approved"


@pytest.mark.tier(3)
def test_many_runs_are_listed_without_an_executor_and_moved_later(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1)
    client = cluster.client()
    good, _ = deploy(client, tmp_path, "docs", GOOD, BAD)
    jobs = list(map(in_review, [client.function("docs/document").start() for _ in range(60)]))
    eventually(lambda: not client.apps.get("docs").running, within_s=LONG_S)
    cluster.kill("e1")

    done = client.apps.rollback("docs", timeout=1)

    assert (done.version, len(done.not_moved), done.older_workflows) == (good, 60, 60)
    assert all("was not checked" in run.message for run in done.not_moved)
    cluster.restart("e1")
    cluster.wait_executors(1, within_s=LONG_S)
    done = client.apps.rollback("docs", good, timeout=LONG_S)
    assert (len(done.moved), done.not_moved, done.older_workflows) == (60, (), 0)
    assert approve(jobs[-1]) == "approved"


def test_a_deploy_warns_if_an_older_workflow_may_start_a_changed_function(cluster: Cluster, tmp_path: Path):
    code = """
@tiflow.task
def {0}: ...

@tiflow.workflow
def order():
    tiflow.publish("state", "open")
    tiflow.signal("shipped").result()
    return mail.start({1}).id
"""
    client = cluster.client()

    def warnings(function: str, arguments: str = "'ada', 'en'") -> tuple[str, ...]:
        return client.apps.deploy(write_app(tmp_path, code.format(function, arguments))).warnings

    warnings("mail(to)", "'ada'")
    job = in_review(client.function("shop/order").start())

    assert warnings("mail(to, language='en')") == ()
    (changed,) = warnings("mail(to, language)")
    assert changed.startswith("shop/mail: its parameters change from (to) to (to, language); 1 of the unfinished")
    assert warnings("post(to)")[0].startswith("shop/mail: was removed")
    job.cancel(force=True)
    job.wait(LONG_S)
    assert warnings("mail(other)") == ()


def test_a_rollback_gives_no_advice_that_does_not_apply(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    changed = GOOD.replace("verdict(is_approved)", "verdict(is_approved, by='')").replace("invoice()", "bill()")
    good, _ = deploy(client, tmp_path, "advice", GOOD, changed + "STARTED = verdict")
    fitting, bill = (in_review(client.function(f"advice/{name}").start()) for name in ("document", "bill"))

    done = client.apps.rollback("advice")

    assert any("may `start`" in warning for warning in done.warnings)
    (left,) = done.not_moved
    assert left.message.endswith("has no workflow advice/bill; let it finish, or cancel it")
    bill.cancel(force=True)
    bill.wait(LONG_S)
    deploy(client, tmp_path, "advice", changed + "STARTED = verdict")
    fitting.upgrade()
    done = client.apps.rollback("advice", good)
    assert (len(done.moved), done.warnings) == (1, ())
    fitting.cancel(force=True)


WAITING = """
VERSION, SELECTORS = {version!r}, {selectors!r}
accounts = tiflow.Limit("accounts", ordered=True, key="account")

def note(*words):
    with open({notes!r}, "a") as file:
        print(*words, file=file)

@tiflow.task(limit=accounts)
def book(account, number):
    note(VERSION, number)

@tiflow.workflow
def payment(number):
    book("acme", number)

@tiflow.workflow
async def async_payment(number):
    await book.submit("acme", number)

@tiflow.task(retries=1)
def poll():
    attempt = tiflow.current()
    if VERSION == "bad":
        attempt.save(attempt.key)
        raise tiflow.Snooze("1h")
    return VERSION, attempt.attempt, attempt.checkpoint == attempt.key

@tiflow.workflow
def polling():
    return poll()

@tiflow.workflow
def misplaced():
    closure = tiflow.task(lambda: {version!r})
    steps = closure, tiflow.command(["true"])
    futures = [step.options(selectors=SELECTORS).submit() for step in steps]
    return [future.result() for future in futures][0]
"""


def test_a_rollback_changes_the_code_of_waiting_steps_and_nothing_else(cluster: Cluster, tmp_path: Path):
    client, notes = cluster.client(), tmp_path / "notes"
    good = WAITING.format(version="good", selectors=[], notes=str(notes))
    bad = WAITING.format(version="bad", selectors=["zone=nowhere"], notes=str(notes))
    deploy(client, tmp_path / "app", "bank", good, bad)
    client.limits.set("accounts", paused=True)

    def waiting(name: str, *arguments: int) -> tiflow.Job[Any]:
        job = client.function(f"bank/{name}").start(*arguments)
        eventually(lambda: job.info(details=True).steps.total and not job.info().running, within_s=LONG_S)
        return job

    bookings = [waiting("payment", 1), client.function("bank/book").start("acme", 2), waiting("async_payment", 3)]
    bookings += [waiting("payment", 4), client.function("bank/book").start("acme", 5)]
    polling, misplaced = waiting("polling"), waiting("misplaced")

    done = client.apps.rollback("bank", timeout=LONG_S)

    assert (len(done.moved), done.not_moved) == (5, ())
    assert misplaced.result(LONG_S) == "good"
    client.limits.set("accounts", paused=False)
    for job in bookings:
        job.result(LONG_S)
    assert notes.read_text().splitlines() == [f"good {number}" for number in range(1, 6)]
    eventually(lambda: "snoozed for another" in str(polling.info().waiting), within_s=LONG_S)
    polling.run_now()
    assert polling.result(LONG_S) == ("good", 2, True)
