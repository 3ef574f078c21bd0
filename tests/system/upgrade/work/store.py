"""Leaves work of every kind in a cluster with one executor: `python store.py FUNCTION [ARGUMENT]`.

Every release runs this script, so it asks for the version before it uses anything that 0.1.0 lacks.
"""

import json
import os
import pickle
import random
import runpy
import shutil
import sys
from pathlib import Path, PurePosixPath

import tiflow
from tests.support.cluster import eventually, leader_overview
from tiflow.errors import FailedPrecondition

sys.path.append(str(Path(__file__).with_name("ledger")))

WAIT_S = 120
RELEASE = tuple(map(int, tiflow.__version__.split(".")[:2]))
BOOK = Path(os.environ["BOOK"])
FACTS = """
[tool.tiflow]
app = "facts"
modules = ["facts", "facts_reports", "facts_hooks"]
defaults = { retries = 1 }
"""
AFTER_OUTAGE = 'until [ -e "${BOOK%/*}/outage" ]; do sleep 0.05; done'


@tiflow.task
def double(number: int) -> int:
    return 2 * number


@tiflow.workflow
def script(number: int) -> int:
    return double(number) + tiflow.signal("go").result()


def start(function: str, job_id: str, *args, **options) -> tiflow.Job:
    return client.function(f"ledger/{function}").options(id=job_id, **options).start(*args)


def wait_until_waiting(job: tiflow.Job, reason: str) -> None:
    def check() -> bool:
        info = job.info()
        if info.ended:
            raise RuntimeError(f"{job.id} has ended: {info.error}")
        return reason in "".join(info.waiting)

    eventually(check, WAIT_S)


def has_expired(job: tiflow.Job) -> bool:
    try:
        list(job.results(details=True))
    except FailedPrecondition as error:
        return "has expired on the masters" in str(error)
    return False


def is_mirrored() -> bool:
    database = leader_overview(client).metadata
    return database.state == "available" and database.behind == 0


def deploy_facts(kind: str) -> str:
    """A "private" version avoids forks, whose server would import the middleware anyway. A "forked" one forks."""
    if kind == "private":
        settings = "env = { PYTHONOPTIMIZE = '1' }\n" + ("fork = false" if RELEASE >= (0, 2) else "")
    elif RELEASE >= (0, 3):
        settings = "fork = 'always'\nenv = { WITH_THREAD = '1' }\n" + ("packages = []" if RELEASE >= (0, 4) else "")
    else:
        settings = "fork = true" if RELEASE >= (0, 2) else ""
    Path("facts/pyproject.toml").write_text(FACTS + settings)
    return client.apps.deploy("facts").version


def end_jobs() -> None:
    start("write", "archived", "archived", 1).result(WAIT_S)
    start("noise", "large", 2).result(WAIT_S)
    start("refuse", "failed").wait(WAIT_S)
    tiflow.command(["sh", "-c", "exit 3"], id="exited").start().wait(WAIT_S)
    tiflow.task(lambda number: -number).options(id="map").start_map([1, 2, 3]).wait(WAIT_S)


def begin_workflows(records: list) -> None:
    from ledger import Order

    waiting = [
        start("order", "order", Order(frozenset("abc"), PurePosixPath("/a"), tuple(records))),
        start("trip", "trip"),
        script.options(id="script").start(20),
        client.function("facts/patient").options(id="patient").start(),
    ]
    for job in waiting:
        wait_until_waiting(job, "signal go")
    wait_until_waiting(start("relay", "relay"), "signal round-1")


def begin_tasks() -> None:
    """Start the tasks that still run when the master stops."""
    start("copy_rows", "rows", "rows")
    start("migration", "migration")
    for how in ("success", "failure"):
        start("end_in_outage", f"spooled-{how}", how)
    start("end_in_outage", "spooled-retry", "retry", retries=1)
    if RELEASE >= (0, 3):
        start("end_in_outage", "spooled-snooze", "snooze")
    start("time_out_in_outage", "spooled-timeout")
    exits = f"echo spooled/exit >>$BOOK; {AFTER_OUTAGE}; exit 7"
    tiflow.command(["sh", "-c", exits], id="spooled-exit").start()
    hangs = f"trap '{AFTER_OUTAGE}; exit' TERM; echo spooled/hang >>$BOOK; while true; do sleep 0.05; done"
    tiflow.command(["sh", "-c", hangs], id="spooled-hang", timeout=2, grace="10m").start()
    count = 9 if RELEASE >= (0, 3) else 8
    eventually(lambda: BOOK.read_text().count("spooled/") + BOOK.read_text().count("/halfway") == count, WAIT_S)


def queue_jobs() -> None:
    client.admin.drain("e1")
    start("write", "queued", "queued", 3)
    start("size", "queued-large", random.Random(3).randbytes(1_000_000))
    start("write", "soon", "soon", 4, delay=3)
    start("write", "tomorrow", "tomorrow", delay="24h")
    tiflow.task(lambda number: -number).options(id="queued-map").start_map([4, 5])


def everything() -> None:
    """Print what the test needs to know, as JSON."""
    client.secrets.put("default/bank", "north")
    client.apps.deploy("ledger")
    expiring = [
        start("size", "expired", "abc", keep=1, labels={"year": "last"}),
        start("refuse", "expired-failure", keep=1, labels={"year": "last"}),
    ]
    versions = {kind: deploy_facts(kind) for kind in ("private", "forked")}
    if RELEASE >= (0, 2):
        web_server = runpy.run_path("web_server.py")
        del os.environ["TIFLOW_APP"]  # this script also sends its own code
        web_server["migrate"]()
        client.apps.deploy("web")

    end_jobs()
    records = [client.job("archived").info(), client.jobs()[0], *client.job("archived").logs()]
    Path("records").write_bytes(pickle.dumps(records))
    begin_workflows(records)
    wait_until_waiting(start("flaky", "retrying"), "retr")
    eventually(lambda: all(map(has_expired, expiring)) and leader_overview(client).archived >= 5, WAIT_S)
    client.admin.raft_snapshot()  # later changes are only in the log

    start("write", "recent", "recent", 2).result(WAIT_S)
    begin_tasks()
    queue_jobs()
    if RELEASE >= (0, 2):
        web_server["send"]()
    token = client.tokens.create("ada", "viewer")
    eventually(is_mirrored, WAIT_S)
    print(json.dumps({"token": token, "versions": versions, "records": [type(one).__name__ for one in records]}))


def next_round(number: str) -> None:
    """Let the workflow `relay` run one round. Round 0 starts it."""
    if number == "0":
        client.secrets.put("default/bank", "north")
        client.apps.deploy("ledger")
        start("relay", "relay")
    else:
        client.job("relay").signal(f"round-{number}")
    wait_until_waiting(client.job("relay"), f"signal round-{int(number) + 1}")


def replace_certificates(name: str) -> None:
    """Replace the certificates that `Cluster` has created, so that those are of this release too."""
    from tiflow.security import certificates
    from tiflow.security.principal import Principal

    directory = Path(name)
    shutil.rmtree(directory)
    certificates.create_authority(directory, days=1)
    certificates.issue(directory, Principal("user", "ops", "admin"), [], days=1)
    for principal in Principal("master", "m1"), Principal("executor", "e1"):
        certificates.issue(directory, principal, ["127.0.0.1"], days=1)


if __name__ == "__main__":
    function, *arguments = sys.argv[1:]
    if function == "replace_certificates":  # no cluster runs yet
        replace_certificates(*arguments)
    else:
        with tiflow.connect() as client:
            globals()[function](*arguments)
