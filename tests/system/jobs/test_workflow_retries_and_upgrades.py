"""A deployed workflow fails on a bug or waits, and continues with a new version of its app."""

import dataclasses
import os
import re
import runpy
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from datetime import date
from pathlib import Path

import pytest

import tiflow
import tiflow.testing
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tests.system.storage.archiving import ARCHIVE_ON_DEMAND, archive
from tiflow.errors import FailedPrecondition

pytestmark = pytest.mark.tier(2)

CODE = """
import datetime, pathlib, random

def log(name):
    with open(LOG, "a") as file:
        print(name, tiflow.current().key, file=file)

@tiflow.task
def extract(*inputs):
    log("extract")
    return "12,50" + " " * 100_000

@tiflow.task(timeout=600, grace=1)  # with its own grace, a step runs in another process
def transform(text):
    log("transform")
    return float(text)

@tiflow.task
def load(value):
    log("load")
    return value

@tiflow.workflow
def nightly(day: datetime.date):
    text = extract(day, tiflow.current().job_id, tiflow.current().key, pathlib.Path(__file__).parent / "a.csv")
    return load(transform(text))

@tiflow.workflow
def alarming():
    try:
        return transform(extract())
    except ValueError:
        load("alarm")
        raise

@tiflow.workflow
def delegating():
    load("before")
    try:
        return alarming.options(id=tiflow.current().job_id + "-child").submit().result()
    finally:
        load("after")

@tiflow.workflow
def trusting():
    load("before")
    return alarming.submit().result()

@tiflow.workflow
def saga():
    load("reserve")
    try:
        transform("1,5")
    except ValueError:
        load("release")
        raise
    load("ship")

@tiflow.task
def report():
    log("report")

@tiflow.task
def read(padding):
    log("read")
    return pathlib.Path(LOG).with_name("source").read_text() + " " * padding

@tiflow.workflow
def forward(text):
    return load(text)

@tiflow.workflow(cron="0 4 29 2 *", on_success=report)
def correcting():
    batch = load(str(tiflow.uuid()))
    text = read(100_000)
    tiflow.publish("text", text.strip())
    request = tiflow.request("check").result()
    request.reply(text.strip())
    return batch, forward.submit(text).result()

@tiflow.workflow
def reserving():
    extract("reserve")
    try:
        try:
            nightly.submit(1).result()
        except ValueError:
            tiflow.signal("go").result()
    except tiflow.Canceled:
        load("release")
        raise

@tiflow.workflow
def approval():
    extract("child")
    try:
        return transform(tiflow.signal("price"))
    finally:
        log("finally")

@tiflow.workflow
def undoing():
    extract()
    try:
        tiflow.signal("go").result()
    finally:
        load("undo")

@tiflow.workflow
def order():
    return approval.options(id=tiflow.current().job_id + "-child").submit()

@tiflow.workflow
def patient():
    child = nightly.options(id=tiflow.current().job_id + "-child").submit(1)
    tiflow.signal("go").result()
    return child.result()

@tiflow.workflow
def hasty():
    try:
        price = tiflow.signal("price").result(0)
    except TimeoutError:
        price = load("missing")
    tiflow.signal("go").result()
    return transform(tiflow.unchecked(price))

@tiflow.workflow
def regretting():
    loaded = load.submit(tiflow.signal("price"))
    price = transform.submit(loaded)
    extract()
    loaded.cancel()
    return price.result()

@tiflow.workflow
def nesting():
    return tiflow.workflow(lambda: 1 / 0).submit().result()

@tiflow.workflow
def straying():
    load(random.random())
    tiflow.signal("go").result()
"""
FIXED = CODE.replace("float(text)", 'float(text.replace(",", "."))')
BOTH_LINES = r"step 1 was call extract at tasks.py:\d+, and now is call load at tasks.py:\d+"


@dataclasses.dataclass
class App:
    client: tiflow.Client
    root: Path
    name: str

    def deploy(self, code: str) -> str:
        directory = write_app(self.root / "app", f"LOG = {str(self.root / 'log')!r}{code}", app=self.name)
        return self.client.apps.deploy(directory).version

    def start(self, function: str, *args: object) -> tiflow.Job:
        return self.client.function(f"{self.name}/{function}").start(*args)

    def local(self, function: str):
        return runpy.run_path(str(self.root / "app/tasks.py"), run_name="tasks")[function]

    def effects(self) -> tuple[list[str], list[str]]:
        """Return the names and the keys."""
        words = (self.root / "log").read_text().split()
        return words[::2], words[1::2]


@pytest.fixture
def app(cluster: Cluster, tmp_path: Path):
    with tiflow.connect(cluster.master_addrs) as client:
        app = App(client, tmp_path, f"etl{os.urandom(4).hex()}")
        app.deploy(CODE)
        yield app


def test_a_retry_uses_the_fix_unless_the_code_does_not_fit(app: App, cluster: Cluster):
    job = app.start("nightly", date(2026, 3, 1))
    failed = job.wait()
    steps, recording = job.info(details=True).steps, tiflow.testing.record(job)

    app.deploy(FIXED.replace("text = extract(", "text = load(0) or extract("))
    with pytest.raises(FailedPrecondition, match=BOTH_LINES):
        job.retry()
    with pytest.raises(AssertionError, match=BOTH_LINES):
        tiflow.testing.replay(app.local("nightly"), recording)
    for selection in ([job.id], ["--all", "--search", job.id]):
        done = cluster.cli("job", "retry", *selection, "--dry-run")
        assert (done.returncode, done.stdout) == (FailedPrecondition.exit_code, "")
        assert re.search(BOTH_LINES, done.stderr)
    info = job.info(details=True)
    assert (info.ended_at_ms, info.version, info.steps) == (failed.ended_at_ms, failed.version, steps)
    assert job.retry(same_version=True).repair.version == failed.version
    assert job.wait().state == "failed"

    version = app.deploy(FIXED)
    tiflow.testing.replay(app.local("nightly"), job)
    assert job.retry(dry_run=True).state == "failed"
    done = cluster.cli("job", "retry", job.id, "--wait", check=True)
    assert re.search(f"(?s)can continue job {job.id}.*continues with version {version}", done.stderr)
    assert job.result() == 12.5
    names, keys = app.effects()
    assert (names, len(set(keys))) == (["extract", "transform", "transform", "transform", "load"], 3)
    assert not app.client.jobs(labels={"check": str(job.uid)})


def test_a_retry_that_would_run_nothing_is_refused(app: App, cluster: Cluster):
    job = app.start("alarming")
    job.wait()
    for code in (CODE, FIXED):
        app.deploy(code)
        with pytest.raises(FailedPrecondition, match=r"would run no step.*--from STEP"):
            job.retry()

    done = cluster.cli("job", "retry", job.id, "--from", "extract", "--yes", check=True)
    assert "new idempotency keys: 1 extract, 3 load(value='alarm')" in done.stderr
    assert job.result() == 12.5
    names, keys = app.effects()
    assert names == ["extract", "transform", "load", "extract", "transform"]
    assert (keys[0] != keys[3], keys[1] == keys[4]) == (True, True)


def answer(cluster: Cluster, text: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a command at a terminal, where `text` has been typed."""
    script = "import pty, sys; sys.exit(bool(pty.spawn(sys.argv[1:])))"
    command = [sys.executable, "-c", script, sys.executable, "-m", "tiflow", *words]
    env = os.environ | {"TIFLOW_MASTER_ADDRS": cluster.master_addrs}
    return subprocess.run(
        command, input=f"{text}\n", env=env, capture_output=True, text=True, timeout=60, check=False
    )


def test_no_step_is_suggested_after_a_compensation_and_a_chosen_step_needs_confirmation(app: App, cluster: Cluster):
    job = app.start("saga")
    job.wait()
    app.deploy(FIXED)
    with pytest.raises(FailedPrecondition, match="may have undone earlier steps") as refusal:
        job.retry()
    shown = cluster.cli("job", "get", job.id)
    assert not re.search(r"--from \d", f"{refusal.value} {shown.stdout} {shown.stderr}")

    plan = r"(?s)Kept: 1 load.*'reserve'.*same .*: 2 transform.*new .*: 3 load.*'release'.*rolled back"
    with pytest.raises(FailedPrecondition, match=plan):
        job.retry(from_step=2)
    done = cluster.cli("job", "retry", job.id, "--from", "2")
    assert re.search(f"{plan}.*without a terminal.*--yes", done.stderr)
    assert re.search(f"{plan}.*not confirmed", answer(cluster, "n", "job", "retry", job.id, "--from", "2").stdout)
    digest = job.retry(from_step=1, dry_run=True).repair.digest
    assert app.effects()[0] == ["load", "transform", "load"]

    assert answer(cluster, "y", "job", "retry", job.id, "--from", "1").returncode == 0
    assert job.wait().state == "succeeded"
    with pytest.raises(FailedPrecondition, match="has changed since the plan was shown"):
        job.retry(from_step=1, confirm=digest)
    assert app.effects()[0][3:] == ["load", "transform", "load"]


def test_a_step_of_a_child_is_no_way_around_the_undone_work_of_its_parent(app: App):
    job = app.start("reserving")
    eventually(lambda: any("signal go" in one.reason for one in job.info().explanations), within_s=60)
    job.cancel()
    job.wait()

    with pytest.raises(FailedPrecondition, match="has taken further steps"):
        job.retry(from_step="2.2", confirm=True)


def test_a_child_continues_at_a_step_unless_its_parent_has_reacted(app: App):
    reacting = app.start("delegating")
    reacting.wait()
    app.deploy(FIXED)
    with pytest.raises(FailedPrecondition, match="has taken further steps after the failure"):
        reacting.retry(from_step="2.2", confirm=True)
    with pytest.raises(FailedPrecondition, match=f"is a step of job {reacting.id}"):
        app.client.job(f"{reacting.id}-child").retry()
    (app.root / "log").unlink()

    app.deploy(CODE)
    job = app.start("trusting")
    job.wait()
    app.deploy(FIXED)
    assert "Kept: 2.1 extract" in job.retry(from_step="2.2", confirm=True).repair.plan
    assert job.result() == 12.5
    names, keys = app.effects()
    assert (names, keys[2]) == (["load", "extract", "transform", "load", "transform"], keys[4])


def repeat_after_a_correction(app: App, cluster: Cluster, meanwhile: Callable[[], None]) -> None:
    """Repeat a scheduled run that has succeeded, with its child, its follow-up, its value and its reply."""
    (app.root / "source").write_text("wrong")
    app.client.schedules.backfill(f"{app.name}.correcting", "2024-02-29", "2024-02-29")
    (info,) = eventually(lambda: app.client.jobs(function=f"{app.name}/correcting"))
    job = app.client.job(info.id)
    assert job.ask("check") == "wrong"
    batch, _ = job.result()
    reader = app.start("load", job)
    reader.wait()
    eventually(lambda: "report" in app.effects()[0])
    meanwhile()

    (app.root / "source").write_text("right")
    with pytest.raises(FailedPrecondition, match="has succeeded"):
        job.retry()
    cluster.cli(
        "job", "retry", f"{app.client.project or 'default'}:{job.id}", "--from", "read", "--dry-run", check=True
    )
    job.retry(from_step="read", confirm=True)
    assert job.ask("check") == "right"
    assert job.result() == (batch, "right" + " " * 100_000)
    assert list(job.follow("text")) == ["wrong", "right"]
    assert reader.result()[1].strip() == "wrong"
    eventually(lambda: app.effects()[0].count("report") == 2)
    names, keys = app.effects()
    assert Counter(names) == {"load": 4, "read": 2, "report": 2}
    assert len(set(keys)) == len(keys)
    assert (
        app.client.schedules.grid(f"{app.name}.correcting", before_ms=1_710_000_000_000).columns[0].state
        == "succeeded"
    )


def test_a_successful_run_is_repeated_from_a_step(app: App, cluster: Cluster):
    repeat_after_a_correction(app, cluster, lambda: None)


def test_the_result_that_came_with_a_start_is_forgotten_in_a_retry(app: App):
    source = app.root / "source"
    source.write_text("wrong")
    read = tiflow.task(lambda: source.read_text())
    job = tiflow.workflow(lambda: read()).start()
    job.wait()
    source.write_text("right")

    job.retry(from_step=1, confirm=True)
    assert job.result() == "right"


def test_a_recording_has_the_arguments_in_each_encoding(app: App):
    nightly = app.client.function(f"{app.name}/nightly")
    for job in (
        nightly.start(1),
        nightly._start_words(["2026-03-01"], {}),
        nightly.start([date.min, b"x" * 300_000]),
    ):
        job.wait()
        tiflow.testing.replay(app.local("nightly"), job)


def test_a_repeated_child_starts_again_with_new_keys_when_its_id_is_free(app: App):
    job = app.start("order")
    eventually(lambda: job.info(details=True).steps.total)
    child = app.client.job(f"{job.id}-child")
    child.signal("price", "wrong")
    job.wait()
    with pytest.raises(FailedPrecondition, match="delete the old one first"):
        job.retry(from_step=1, confirm=True)
    child.delete()
    job.retry(from_step=1, confirm=True)
    eventually(lambda: job.info(details=True).steps.total)
    app.client.job(child.id).signal("price", "2")

    assert job.result() == 2
    assert len(set(app.effects()[1])) == 6


def test_a_run_that_has_undone_its_work_repeats_both_with_new_keys(app: App):
    job = app.start("undoing")
    for is_first in (True, False):
        eventually(lambda: job.info(details=True).steps.total == 2)
        job.cancel()
        job.wait()
        if is_first:
            with pytest.raises(FailedPrecondition, match="--from STEP"):
                job.retry()
            job.retry(from_step="extract", confirm=True)

    names, keys = app.effects()
    assert (names, len(set(keys))) == (["extract", "load"] * 2, 4)
    tiflow.testing.replay(app.local("undoing"), job)


def test_an_upgrade_reaches_children_and_calls_that_wait(app: App, cluster: Cluster):
    job = app.start("order")
    eventually(lambda: job.info(details=True).steps.total)
    child = app.client.job(f"{job.id}-child")
    eventually(lambda: child.info(details=True).steps.total == 3 and not child.info().running + job.info().running)
    old = job.info().version

    app.deploy(FIXED.replace('extract("child")', 'load("child")'))
    with pytest.raises(FailedPrecondition, match=f"{child.id} is not compatible.*{BOTH_LINES}"):
        job.upgrade()
    new = app.deploy(FIXED)
    tiflow.testing.replay(app.local("approval"), child)
    command = ("job", "upgrade", "--all", "--search", job.id)
    assert cluster.cli(*command, "--dry-run", check=True).stdout == f"would upgrade job {job.id} to version {new}\n"
    assert job.info().version == old
    cluster.cli(*command, "--yes", check=True)

    child.signal("price", "1,5")
    assert job.result() == 1.5
    assert app.effects()[0] == ["extract", "transform", "finally"]


def test_an_archived_run_of_another_project_is_retried_with_its_child_over_http(
    new_cluster, tmp_path: Path, monkeypatch
):
    config = {"metadata": {"retention": "0s"}}
    cluster = new_cluster(masters=1, executors=1, master_config=config, patches={"m1": ARCHIVE_ON_DEMAND})
    cluster.cli("project", "set", "sales", check=True)
    monkeypatch.setenv("TIFLOW_PROJECT", "sales")
    with tiflow.connect(cluster.master_addrs) as client:
        app = App(client, tmp_path, "etl")
        app.deploy(CODE)
        job = app.start("order")
        eventually(lambda: job.info(details=True).steps.total)
        client.job(f"{job.id}-child").signal("price", "1,5")
        job.wait()
        archive(cluster, client, 2)
        version = app.deploy(FIXED)

        assert Http.of(cluster)("POST", f"jobs/sales:{job.id}/retry", {})["repair"]["version"] == version
        assert job.result() == 1.5
        assert app.effects()[0].count("extract") == 1

        archive(cluster, client, len(client.jobs()))
        (tmp_path / "log").unlink()
        repeat_after_a_correction(app, cluster, lambda: archive(cluster, client, 4))


def wait_for_steps(job: tiflow.Job, count: int) -> None:
    eventually(lambda: job.info(details=True).steps.total == count and not job.info().running)


def test_a_child_that_had_failed_before_an_upgrade_is_retried_with_the_fix(app: App, cluster: Cluster):
    job, http = app.start("patient"), Http.of(cluster)
    wait_for_steps(job, 2)
    app.client.job(f"{job.id}-child").wait()
    version = app.deploy(FIXED)
    assert http("POST", "jobs/bulk", {"action": "upgrade", "ids": [job.id]})["errors"] == {}
    assert http("POST", f"jobs/{job.id}/upgrade", {})["repair"]["previous"] == version
    job.signal("go")
    job.wait()

    job.retry()
    assert job.result() == 12.5


def test_a_retry_from_a_step_keeps_a_signal_that_was_not_received(app: App, cluster: Cluster):
    job = app.start("hasty")
    eventually(lambda: job.info(details=True).steps.total == 4)
    job.signal("price", "7")
    job.signal("go")
    job.wait()

    done = cluster.cli("job", "retry", job.id, "--from", "1", "--yes", check=True)
    job.signal("go")
    assert job.result() == 7
    assert "must be sent again, with new keys if they had any: go\n" in done.stderr


def test_a_retry_from_a_step_takes_back_a_later_cancel(app: App):
    job = app.start("regretting")
    job.wait()
    app.deploy(CODE.replace("loaded.cancel()", "price.cancel()"))
    with pytest.raises(AssertionError, match=r"was cancel at .* with other arguments"):
        tiflow.testing.replay(app.local("regretting"), job)
    with pytest.raises(TypeError, match="not an id"):
        tiflow.testing.replay(app.local("regretting"), job.id)
    app.deploy(CODE.replace("loaded.cancel()", "pass"))

    job.retry(from_step="extract", confirm=True)
    job.signal("price", "3")
    assert job.result() == 3


def test_a_retry_that_would_differ_again_is_refused(app: App):
    job = app.start("straying")
    wait_for_steps(job, 2)
    job.signal("go")
    job.wait()
    with pytest.raises(FailedPrecondition, match=r"with another value of `value`.*--from STEP"):
        job.retry()


def test_a_pickled_child_does_not_continue_with_its_old_code(app: App):
    job = app.start("nesting")
    job.wait()
    app.deploy(CODE.replace("1 / 0", "1 / 2"))
    with pytest.raises(FailedPrecondition, match=r"pickled with its old code.*step 1 or an earlier step"):
        job.retry()

    job.retry(from_step=1, confirm=True)
    assert job.result() == 0.5


def test_a_triggered_run_replaces_no_run_and_waits_for_the_cleanup_of_a_canceled_run(app: App):
    code = """
@tiflow.workflow(cron="0 0 29 2 *", overlap="replace")
def replacing():
    extract()
    try:
        tiflow.signal("go").result()
    except tiflow.Canceled:
        load(tiflow.signal("undo").result())
"""
    app.deploy(CODE + code)
    old = app.client.schedules.trigger(f"{app.name}.replacing")
    wait_for_steps(old, 2)
    new = app.client.schedules.trigger(f"{app.name}.replacing")
    assert old.info().state in ("running", "waiting")
    old.cancel()
    assert f"waits for job {old.id} to stop" in new.info().explanations[0].reason
    old.signal("undo")
    wait_for_steps(new, 2)
    new.signal("go")

    assert new.wait(60).state == "succeeded"
    assert app.effects()[0] == ["extract", "load", "extract"]
    app.deploy(CODE)
