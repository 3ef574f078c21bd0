"""What any release has stored opens, whole, with this checkout. docs/contributing/releasing.md lists the releases.

A release runs `work/store.py` on one master, one executor and MariaDB. Each check is a subtest, so that one run shows
everything that is lost.
"""

import json
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from signal import SIGKILL, SIGTERM
from uuid import uuid4

import pytest

import tiflow
from tests.support.cluster import REPOSITORY, eventually, leader_overview
from tests.support.mysql import Server
from tests.system.upgrade.deployed_facts import check_facts
from tests.system.upgrade.releases import OLDEST, RELEASES, minor_of
from tests.system.upgrade.sites import Site
from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound
from tiflow.exec.linux.trees import remove_tree
from tiflow.sched.state.cluster import FORMAT

WAIT_S = 120
WAYS = ("killed", "stopped", "backup")
NEWEST = list(RELEASES)[-1]
#: A kill leaves the most to read, so tier 2 has it for each release. The other ways need only one release there.
IN_TIER_2 = {*((version, "killed") for version in RELEASES), (OLDEST, "backup"), (NEWEST, "stopped")}
CASES = [
    pytest.param(version, way, marks=() if (version, way) in IN_TIER_2 else pytest.mark.tier(3))
    for version in RELEASES
    for way in WAYS
]
EFFECTS = """
    archived recent queued soon order/charged order/child order/refused order/mailed trip/flight trip/hotel
    relay/0 relay/1 rows/halfway rows/done migration/begun migration/halfway migration/done
"""


class Stored:
    """The work that a release has stored in a site, and the way in which this checkout gets it."""

    def __init__(self, site: Site, version: str, way: str) -> None:
        self.site = site
        self.way = way
        self.release = minor_of(version)
        if site.cluster.tls:
            site.python("store.py", "replace_certificates", site.cluster.certificates)
        site.start()
        self.notes = json.loads(site.python("store.py", "everything"))
        self.client = site.cluster.client()

    def is_since(self, *release: int) -> bool:
        return self.release >= release

    def result(self, job_id: str) -> object:
        return self.client.job(job_id).result(WAIT_S)

    def call(self, function: str, *args: object) -> object:
        return self.client.function(function).start(*args).result(WAIT_S)

    def spooled(self) -> list[str]:
        """Return the kinds of tasks that end while the master is down."""
        return ["success", "failure", "retry", "timeout", "exit", "hang"] + ["snooze"] * self.is_since(0, 3)


def stop_old_release(stored: Stored) -> None:
    """Stop the master first, so that the reports of the last tasks stay in the executor's spool."""
    site, cluster = stored.site, stored.site.cluster
    if stored.way == "backup":
        site.tiflow("cluster", "backup", site.directory / "backup")
    cluster.kill("m1", SIGKILL if stored.way == "killed" else SIGTERM)
    (site.directory / "outage").touch()

    def has_spooled_all() -> bool:
        spool = (cluster.data_dir("e1") / "journal").read_bytes()
        for text in (b"spooled success", b"spooled failure", b"spooled retry", b"code 7", b"after 2 s", b"after 3 s"):
            assert text in spool
        return b"snoozed" in spool or not stored.is_since(0, 3)

    eventually(has_spooled_all, within_s=60)
    if stored.way == "killed":
        cluster.kill_host("e1")
    else:
        cluster.kill("e1", SIGTERM)
    (site.directory / "upgraded").touch()
    if stored.is_since(0, 2):
        site.python("web_server.py", "write_rows")


def restore_on_empty_machines(site: Site) -> None:
    cluster, keys = site.cluster, site.directory / "keys"
    shutil.copytree(cluster.data_dir("m1") / "secret-keys", keys / "secret-keys")
    for name in ("m1", "e1"):
        remove_tree(str(cluster.data_dir(name)))
    place = ["--data-dir", cluster.data_dir("m1"), "--advertise-addr", cluster.addresses["m1"]]
    site.tiflow("cluster", "restore", site.directory / "backup", "--keys", keys, *place)


# ---- checks that can be repeated


def ended_jobs(stored: Stored) -> None:
    client = stored.client
    listed = {job.id: job.state for job in client.jobs(limit=1_000)}
    states = {"archived": "succeeded", "recent": "succeeded", "failed": "failed", "tomorrow": "waiting"}
    assert states.items() <= listed.items()
    assert {"large", "exited", "map", "order", "trip", "script", "queued", "queued-large"} <= listed.keys()

    assert [stored.result(id) for id in ("archived", "recent")] == [1, 2]
    assert stored.result("large") == random.Random(2).randbytes(2_000_000)
    assert list(client.job("map").results()) == [-1, -2, -3]
    with pytest.raises(KeyError, match="no such card"):
        stored.result("failed")
    with pytest.raises(tiflow.TaskFailed) as failure:
        stored.result("exited")
    assert failure.value.exit_code == 3
    assert client.job("archived").arguments() == (("archived", 1), {})
    assert client.job("archived").history().events
    with pytest.raises(AlreadyExists):
        client.function("ledger/report").options(id="archived").start()


def logs(stored: Stored) -> None:
    if stored.way != "backup":  # a backup contains no logs
        assert b"".join(chunk.data for chunk in stored.client.job("archived").logs()) == b"wrote archived\n"


def jobs_that_only_the_database_has(stored: Stored) -> None:
    client = stored.client

    def is_mirrored() -> bool:
        database = leader_overview(client).metadata
        return database.state == "available" and database.behind == 0

    def states(**filters: object) -> dict[str, str]:
        return {job.id: job.state for job in client.jobs(labels={"year": "last"}, **filters)}

    eventually(is_mirrored, WAIT_S)
    if stored.way == "backup":  # a restored cluster begins with an empty database
        assert states() == {}
        return
    assert states() == {"expired": "succeeded", "expired-failure": "failed"}
    assert states(function="ledger/size") == {"expired": "succeeded"}
    assert states(error="no such card") == {"expired-failure": "failed"}
    job = client.job("expired-failure")
    assert job.info(spec=True).spec.labels == {"year": "last"}
    assert [task.state for task in job.tasks()] == ["failed"]
    assert job.history().events
    with pytest.raises(FailedPrecondition, match="has expired on the masters"):
        job.retry()


def secret_schedule_and_token(stored: Stored) -> None:
    cluster = stored.site.cluster
    assert stored.call("ledger/bank") == "north"
    assert stored.client.schedules.trigger("ledger.report").result(WAIT_S) == "reported"
    authority = {"ca_path": cluster.tls.ca_path} if cluster.tls else {}
    with tiflow.Client(cluster.master_addrs, token=stored.notes["token"], **authority) as viewer:
        assert viewer.job("archived").info().state == "succeeded"


def current_version(stored: Stored) -> None:
    assert stored.client.apps.get("facts").version == stored.notes["versions"]["forked"]
    check_facts(stored.client, "forked", stored.release)


def celery_broker(stored: Stored) -> None:
    if stored.is_since(0, 4):
        assert stored.call("web/brokers") == ["tiflow://web", "memory://other"]


# ---- checks that finish the work


def queued_jobs(stored: Stored) -> None:
    results = {"queued": 3, "queued-large": 1_000_000, "soon": 4, "queued-map": [-4, -5], "retrying": "recovered"}
    assert {id: stored.result(id) for id in results} == results


def tasks_that_were_running(stored: Stored) -> None:
    assert [stored.result(id) for id in ("rows", "migration")] == ["halfway", "halfway"]


def reports_in_the_spool(stored: Stored) -> None:
    """`effects` checks that these tasks have not run again."""
    for how in {"success", "retry", "snooze"} & {*stored.spooled()}:
        assert stored.result(f"spooled-{how}") == f"spooled {how}"
    with pytest.raises(KeyError, match="spooled failure"):
        stored.result("spooled-failure")
    with pytest.raises(tiflow.TaskFailed) as failure:
        stored.result("spooled-exit")
    assert failure.value.exit_code == 7
    for how in ("timeout", "hang"):
        with pytest.raises(tiflow.TaskFailed, match="timed out") as failure:
            stored.result(f"spooled-{how}")
        assert failure.value.exit_code == 0


def waiting_workflows(stored: Stored) -> None:
    for id in ("order", "trip", "script"):
        stored.client.job(id).signal("go", 7)
    assert stored.result("trip") == [1, 2, 7]
    assert stored.result("script") == 47
    assert stored.result("order") == [True, 2_000_000, 7, "order"]


def first_use_of_recorded_values(stored: Stored) -> None:
    stored.site.python("store.py", "next_round", "1")


def outbox_rows(stored: Stored) -> None:
    if not stored.is_since(0, 2):
        return
    for table, job_id in ("tiflow_outbox", "django"), ("orders_outbox", "sqlalchemy"):

        def sweep_and_read(table: str = table, job_id: str = job_id) -> object:
            """A sweep leaves the newest rows to the process that has written them."""
            stored.call(f"web/{table}_sweep")
            return stored.result(job_id)

        assert eventually(sweep_and_read, WAIT_S, every_s=0.5, retry=(NotFound,)) == stored.notes["records"]


def replay_after_the_first_use(stored: Stored) -> None:
    stored.client.job("relay").signal("round-2", "end")
    assert stored.result("relay") == 2


def warning_about_older_workflows(stored: Stored) -> None:
    """From 0.3 on, a version knows which functions its waiting workflow may start."""
    directory = shutil.copytree(stored.site.work / "facts", stored.site.work / "changed-facts")
    code = directory / "facts.py"
    code.write_text(code.read_text().replace("number: int", "number: int, unit: str"))

    warnings = stored.client.apps.deploy(directory).warnings

    named = {warning.partition(":")[0] for warning in warnings if "may `start`" in warning}
    assert named == ({"facts/started"} if stored.is_since(0, 3) else {"facts/started", "facts/only_a_step"})


def rollbacks(stored: Stored) -> None:
    for name, version in stored.notes["versions"].items():
        stored.client.apps.rollback("facts", version)
        check_facts(stored.client, name, stored.release)
    stored.client.job("patient").signal("go")
    stored.result("patient")


def effects(stored: Stored) -> None:
    """Everything has happened exactly once, except for the attempts that were running during the backup."""
    expected = [*EFFECTS.split(), *(f"spooled/{how}" for how in stored.spooled())]
    if stored.way == "backup":
        expected += [f"spooled/{how}" for how in stored.spooled()]
    else:
        expected += [f"spooled/{how}" for how in stored.spooled() if how in ("retry", "snooze")]
    if stored.is_since(0, 2):
        expected += ["celery/first", "celery/second", "outbox/django", "outbox/sqlalchemy"]
    if stored.is_since(0, 3):
        expected += ["outbox/celery"]

    eventually(lambda: [job.id for job in stored.client.jobs(limit=1_000) if not job.ended] == ["tomorrow"], 30)
    assert stored.site.effects() == sorted(expected)


READING = (
    ended_jobs,
    logs,
    jobs_that_only_the_database_has,
    secret_schedule_and_token,
    current_version,
    celery_broker,
)
BEFORE_FINALIZING = (
    *(reports_in_the_spool, tasks_that_were_running, queued_jobs, *READING),
    *(waiting_workflows, first_use_of_recorded_values, outbox_rows),
)
AFTER_FINALIZING = (*READING, replay_after_the_first_use, warning_about_older_workflows, rollbacks, effects)


@pytest.mark.mysql
@pytest.mark.parametrize(("version", "way"), CASES)
def test_the_data_of_a_release_opens_whole(
    version: str,
    way: str,
    release: Callable[[str], Path],
    new_site: Callable[..., Site],
    mysql: Server,
    subtests: pytest.Subtests,
):
    database = f"stored_{uuid4().hex}"
    site = new_site(
        release(version),
        masters=1,
        executors=1,
        slots=12,
        metadata_url=mysql.create_database(database),
        tls=way != "stopped",  # without TLS, the processes rely on other keys
        executor_config={"drain-timeout": "1s"},
    )
    stored = Stored(site, version, way)
    stop_old_release(stored)

    site.installed = REPOSITORY
    if way == "backup":
        mysql.execute(f"DROP DATABASE {database}")
        mysql.create_database(database)
        restore_on_empty_machines(site)
    site.start()
    stored.client.admin.undrain("e1")
    for check in BEFORE_FINALIZING:
        with subtests.test(f"before finalizing: {check.__name__}"):
            check(stored)

    # From now on the master writes the current format. The restart makes it read that, and forces replays.
    assert stored.client.admin.finalize_upgrade() == FORMAT
    stored.client.admin.raft_snapshot()
    site.switch_to(REPOSITORY)
    for check in AFTER_FINALIZING:
        with subtests.test(f"after finalizing: {check.__name__}"):
            check(stored)
    if version == "0.1.0":  # only its protocol is too old for a master to answer
        site.installed = release(version)
        assert f"this master runs release {tiflow.__version__}" in site.attempt("-m", "tiflow", "job", "list").stderr
    site.stop()


def test_a_workflow_that_has_continued_under_every_release_is_replayed(
    release: Callable[[str], Path], new_site: Callable[..., Site]
):
    """A release that renamed a class has recorded another digest than its predecessor for the same value."""
    site = new_site(release(OLDEST), masters=1, executors=1, slots=2)
    site.start()
    site.python("store.py", "next_round", "0")
    later = [*map(release, list(RELEASES)[1:]), REPOSITORY]
    for number, tree in enumerate(later, 1):
        site.switch_to(tree)
        site.tiflow("cluster", "finalize-upgrade")
        site.python("store.py", "next_round", str(number))

    site.switch_to(REPOSITORY)
    relay, rounds = site.cluster.client().job("relay"), len(later) + 1
    relay.signal(f"round-{rounds}", "end")

    assert relay.result(WAIT_S) == rounds
    assert site.effects() == sorted(f"relay/{number}" for number in range(rounds))
