"""The queues of another app, groups and the outbox, as their senders see them."""

import os
import shutil
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import closing

import pytest
from celery import chord, group
from celery.exceptions import TaskRevokedError
from kombu.exceptions import OperationalError

from tests.support.cluster import Cluster, eventually
from tests.system.celery_apps.deployed import HERE, Shop
from tiflow.celery import sending
from tiflow.client.starting.batches import StartBatch
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, OutcomeUnknown, Unavailable

WAIT_S = 60
SHOP = """
queues.mail = { app = "mailer" }
queues.circle = { app = "mailer" }
queues.stuck = { app = "mailer" }
queues.orphan = { app = "nobody" }
"""
MAILER = """
[tool.tiflow]
app = "mailer"
celery = "mailer:app"
queues.mail = { priority = 70 }
queues.stuck = { selectors = ["gpu"] }
queues.celery = { app = "shop" }
queues.circle = { app = "shop" }
"""
#: runs in each web process, which waits longer at its exit, because the machine may be busy
PREAMBLE = """
import django, mailer, tiflow.outbox.relay
from django.db import transaction
django.setup()
tiflow.outbox.relay.EXIT_S = 60
"""


class Services(Shop):
    def __init__(self, cluster, redis_url, directory):
        super().__init__(cluster, redis_url, directory / "shop", SHOP)
        self.masters = cluster.master_addrs
        self.variables = {"REDIS_URL": redis_url, "DATABASE": str(directory / "db")}
        (directory / "db").touch()  # SQLite would create a file that the tasks' user cannot write in production
        self.root = shutil.copytree(HERE / "mailer", directory / "mailer")
        settings = "".join(f'env.{name} = "{value}"\n' for name, value in self.variables.items())
        (self.root / "pyproject.toml").write_text(MAILER + settings)
        self.client.apps.deploy(self.root)
        self.client.schedules.pause("mailer.tiflow_outbox_sweep")

    def mail(self, *args, **kwargs):
        return self.app.signature("mailer.send", args, kwargs, queue="mail")

    def web(self, code, *, is_outage=False):
        """Run code in a new process of the mailer, which knows the cluster only from its broker URL."""
        url = f"tiflow://mailer?masters={self.masters}&timeout=30s"
        if is_outage:
            url = "tiflow://mailer?masters=127.0.0.1:1&timeout=0.1s"
        env = os.environ | self.variables | {"CELERY_BROKER_URL": url}
        command = [sys.executable, "-c", PREAMBLE + textwrap.dedent(code)]
        subprocess.run(command, cwd=self.root, env=env, check=True, timeout=180)

    def sql(self, statement):
        with closing(sqlite3.connect(self.variables["DATABASE"], timeout=60)) as connection, connection:
            return connection.execute(statement).fetchall()

    def priorities(self, result):
        return [self.client.job(job.id).info(spec=True).spec.priority for job in self.jobs(result)]

    def waiting(self, queue):
        return self.client.jobs(labels={"celery-queue": queue}, limit=1_000)


@pytest.fixture(scope="module")
def shop(redis_url, tmp_path_factory) -> Iterator[Services]:
    with (
        Cluster(masters=1, executors=1, slots=2) as cluster,
        closing(Services(cluster, redis_url, tmp_path_factory.mktemp("services"))) as shop,
    ):
        yield shop


def test_a_canvas_crosses_two_apps(shop):
    header = [shop.s("add", 1, 2), shop.mail("a", retries=1) | shop.s("record", "crossed")]
    result = chord(header, shop.mail(), app=shop.app).delay()
    assert result.get(WAIT_S) == "sent [3, 'sent a']"
    (job,) = shop.jobs(result)
    assert job.function == "mailer/mailer.send"
    assert shop.priorities(result) == [70]

    routed = shop.app.send_task("mailer.send", ["b"], exchange="post", routing_key="mail.eu", exchange_type="topic")
    assert routed.get(WAIT_S) == "sent b"


def test_the_queue_of_the_other_app_is_counted_and_purged(shop):
    result = shop.mail("a").apply_async(queue="stuck")
    with shop.app.connection() as connection:
        assert connection.default_channel.queue_declare("stuck", passive=True).message_count == 1
        assert connection.default_channel.queue_purge("stuck") == 1
    assert [job.state for job in shop.jobs(result)] == ["canceled"]


def test_revoke_reaches_the_other_app(shop):
    waiting = shop.mail("a").apply_async(countdown=3_600)
    successor = (shop.s("blocked", "revoked-gate") | shop.mail()).delay()
    shop.app.control.revoke([waiting.id, successor.id])
    shop.redis.set("revoked-gate", 1)
    with pytest.raises(TaskRevokedError):
        waiting.get(WAIT_S)
    eventually(lambda: [job.state for job in shop.jobs(successor)] == ["failed"], WAIT_S)


@pytest.mark.parametrize(
    ("queue", "error", "text"),
    [
        ("circle", FailedPrecondition, "shop and mailer pass it on"),
        ("orphan", NotFound, 'queues.orphan.app = "nobody"'),
        ("other", NotFound, "set queues.other.app"),
    ],
)
def test_a_queue_without_a_consumer_is_an_error(shop, queue, error, text):
    with pytest.raises(error, match=text):
        shop.mail("a").apply_async(queue=queue)


def later(shop, queue, count):
    return [shop.s("add", 1, number).set(queue=queue, countdown=3_600) for number in range(count)]


def test_a_group_is_batched_even_if_it_is_the_first_send_of_its_process(shop):
    shop.web("""
        import sys
        from celery import group, signals
        from tiflow.client.starting import batches
        batches.QUICK_S = 600
        signals.before_task_publish.connect(  # this must not load the transport before the group does
            lambda **_: setattr(sys.modules["tiflow.celery.groups"], "LINGER_S", 600), weak=False
        )
        sizes, published, send = [], [], batches.StartBatch.send
        batches.StartBatch.send = lambda batch: (sizes.append(len(batch.waiting)), send(batch))
        signals.after_task_publish.connect(lambda **_: published.append(1), weak=False)

        task = mailer.send.s("a").set(queue="first", countdown=3_600)
        group(task.clone() for _ in range(40)).delay()
        group(task | task for _ in range(5)).delay()
        assert (sizes, len(published)) == ([32, 8, 5], 45), sizes
    """)
    assert len(shop.waiting("first")) == 45


def test_a_group_survives_lost_answers_without_doubles(shop, monkeypatch):
    send, tries = StartBatch.send, []

    def lose_every_other_answer(batch):
        tries.append(len(batch.waiting))
        if len(tries) % 2:
            for job in batch.waiting:
                job.on_answer = None
            send(batch)
            raise OutcomeUnknown("no answer")
        send(batch)

    monkeypatch.setattr("tiflow.celery.groups.LINGER_S", 600)
    monkeypatch.setattr(StartBatch, "send", lose_every_other_answer)
    group(later(shop, "unanswered", 40), app=shop.app).delay()
    assert len(shop.waiting("unanswered")) == 40


def test_a_repeated_attempt_completes_its_group(shop):
    members = [one.set(task_id=f"repeated-{index}") for index, one in enumerate(later(shop, "repeated", 5))]
    with sending.sending_for(sending.Origin("job")):
        group(members[:2], app=shop.app).delay()
    shop.client.job(shop.waiting("repeated")[0].id).cancel()  # its repeat is refused
    with sending.sending_for(sending.Origin("job")):
        group(members, app=shop.app).delay()
    assert len(shop.waiting("repeated")) == 5


def test_errors_of_a_group_reach_the_sender_and_leave_nothing_behind(shop, monkeypatch):
    with pytest.raises(NotFound):
        group([*later(shop, "partly", 3), shop.s("unknown")], app=shop.app).delay()
    assert len(shop.waiting("partly")) == 3

    with pytest.raises(InvalidArgument):
        group([*later(shop, "invalid", 3), shop.s("add", 1, 2).set(time_limit=-1)], app=shop.app).delay()
    assert len(shop.waiting("invalid")) == 3

    def exit_early():
        yield from later(shop, "exited", 10)
        sys.exit(1)

    with pytest.raises(SystemExit):
        group(exit_early(), app=shop.app).delay()
    assert len(shop.waiting("exited")) >= 5  # Celery reads a few members ahead

    def fail(_batch):
        raise OutcomeUnknown("no answer")

    with monkeypatch.context() as patch, pytest.raises(OperationalError, match="no answer"):  # noqa: PT012
        patch.setattr(StartBatch, "send", fail)
        group(later(shop, "failed", 3), app=shop.app).delay()
    with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
        patch.setattr(StartBatch, "send", fail)
        group(exit_early(), app=shop.app).delay()
    group(later(shop, "failed", 2), app=shop.app).delay()
    assert len(shop.waiting("failed")) == 2


def test_a_group_follows_a_deploy_that_has_removed_a_limit(shop, monkeypatch):
    monkeypatch.setattr("tiflow.celery.broker.CATALOG_AGE_S_MAX", 600)
    shop.broker.catalog().queues["stale"] = {"limit": ["removed"]}
    group(later(shop, "stale", 3), app=shop.app).delay()
    assert len(shop.waiting("stale")) == 3


def test_a_generator_can_wait_for_earlier_members_and_for_other_tasks(shop, monkeypatch):
    send = StartBatch.send

    def fail_once(_batch):
        monkeypatch.setattr(StartBatch, "send", send)
        raise Unavailable("no leader")

    monkeypatch.setattr(StartBatch, "send", fail_once)

    def members():
        for number in range(8):  # Celery reads a few members ahead
            yield shop.s("record", number, "generated")
        eventually(lambda: shop.notes("generated"), WAIT_S)
        yield shop.s("add", shop.s("add", 4, 3).delay().get(WAIT_S), 1)

    assert group(members(), app=shop.app).delay().get(WAIT_S) == list(range(9))


def test_delay_on_commit_outlasts_an_outage_and_runs_once(shop):
    shop.web(
        """
        from contextlib import suppress
        from django.core.management import call_command
        call_command("migrate", verbosity=0)
        with transaction.atomic():
            for name in ("kept", "revoked"):
                mailer.send.apply_async_on_commit([name], task_id=name)
            with suppress(KeyError), transaction.atomic():
                mailer.send.delay_on_commit("rolled back")
                raise KeyError
        """,
        is_outage=True,
    )
    assert shop.sql("SELECT count(*) FROM tiflow_outbox") == [(2,)]
    shop.app.control.revoke("revoked")

    shop.sql("CREATE TABLE copy AS SELECT * FROM tiflow_outbox")
    sweep = shop.client.function("mailer/tiflow_outbox_retry")
    assert sweep.start().result(WAIT_S) == 2
    shop.sql("INSERT INTO tiflow_outbox SELECT * FROM copy")  # as if the sweeper had crashed before its delete
    assert sweep.start().result(WAIT_S) == 2

    kept = shop.app.AsyncResult("kept")
    assert kept.get(WAIT_S) == "sent kept"
    assert shop.priorities(kept) == [70]
    eventually(lambda: [job.state for job in shop.jobs(shop.app.AsyncResult("revoked"))] == ["failed"], WAIT_S)

    shop.web("mailer.send_later.delay_on_commit('relayed')")  # the relays of a web process and of a task
    assert shop.app.AsyncResult("relayed").get(WAIT_S) == "sent later"
    eventually(lambda: not shop.sql("SELECT id FROM tiflow_outbox"), WAIT_S)
