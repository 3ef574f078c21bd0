"""`tiflow deploy --guard` and `--retry-failed`, under the traffic of tasks, workflows and Celery tasks."""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from celery import Celery
from kombu.exceptions import OperationalError

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tiflow.celery.broker import broker_for
from tiflow.client.apps.failure_rates import FAILURES_MIN
from tiflow.errors import FailedPrecondition, InvalidArgument, OutcomeUnknown, Unavailable
from tiflow.rpc.api.apps import GetFirstAttempts

pytestmark = pytest.mark.tier(2)

LONG_S = 60
CODE = """
import os
from celery import Celery, Task

app = Celery("shop")

def work(value=0):
    if os.environ["EDITION"] == "bad" or os.path.exists(os.environ["OUTAGE"]) or value == "poison":
        raise KeyError("broken")
    return value

@tiflow.task
def mail(value=0): return work(value)

@tiflow.task(retries=3, backoff=0.1)
def patient(value=0): return work(value)

@tiflow.task(batch_size=50, batch_wait="1s")
def embed(values): return [work(value) for value in values]

@tiflow.task
def snoozes(): raise tiflow.Snooze("1h")

@tiflow.task
def fine(value=0): return value

@tiflow.task(at_most_once=True)
def charge(): return work()

@tiflow.task(on_failure=fine)
def handled(): return work()

@tiflow.task(unique="only")
def sync(): return work()

@tiflow.task(limit=tiflow.Limit("line", concurrency=1, ordered=True))
def in_order(): return work()

@tiflow.task
def starts_and_waits(): return mail.options(id="started-by-task").start().result()

@tiflow.task
def submits(): return charge.submit().result()

@tiflow.task
def scatters(): return len(patient.start_many(["poison"] * 10))

@tiflow.workflow
def spreads(): return len([patient.start("poison") for _ in range(10)])

@tiflow.workflow
def lines_up(): return in_order()

@tiflow.workflow
def notices_late():
    failing = mail.submit()
    tiflow.signal("go").result()
    return failing.result()

@tiflow.workflow
def order(value=0):
    tiflow.now()
    fine(None)
    return mail(value)

@tiflow.task
def price(): return 100 if os.environ["EDITION"] == "bad" else 1

@tiflow.workflow
def bills(): return mail(price())

@tiflow.workflow
def parent_of_bills(): return bills.submit().result()

@tiflow.workflow
def bills_later(total=None): return mail(total) if total else tiflow.continue_as_new(price())

@tiflow.task
def second_fails(number): return work() if number else price()

@tiflow.workflow
def quote(): return price()

@tiflow.workflow
def bills_quote(): return mail(quote.submit().result())

@tiflow.workflow
def bills_started(): return mail(price.start().result())

@tiflow.workflow
def parent(): return order()

@tiflow.workflow
def many(value): return tiflow.gather([mail.submit(value) for _ in range(30)])

@tiflow.workflow
def pays(): return charge()

@tiflow.workflow
def parent_of_pays(): return pays()

@tiflow.workflow
def refunds():
    try:
        mail()
    except KeyError:
        fine("refund")
        raise

@tiflow.workflow
def awaits(): return mail.options(id="started-by-workflow").start().result()

@app.task(name="late", acks_late=True)
def late(*_): return work()

@app.task(name="sends", acks_late=True)
def sends():
    late.apply_async(task_id="sent-by-task")
    client = tiflow.connect()
    client.job(client.jobs(labels={"celery-id": "sent-by-task"})[0].id).result()

@app.task(name="early")
def early(): return work()

class Cleans(Task):
    def on_failure(self, *_): ...

@app.task(name="cleans", acks_late=True, base=Cleans)
def cleans(): return work()
"""


class Shop:
    """The app in a project, with a token that may only submit there."""

    def __init__(self, cluster: Cluster, root: Path) -> None:
        admin = cluster.client()
        admin.projects.set("red")
        cluster.user_token = admin.tokens.create("ci", "submitter", projects=["red"])
        self.client, self.root, self.outage = cluster.client(token=cluster.user_token), root / "app", root / "outage"
        url = f"tiflow://:{cluster.user_token}@shop?masters={cluster.master_addrs}"
        self.celery, self.broker = Celery(broker=url, set_as_current=False, fixups=[]), broker_for(url)
        self.good = self.client.apps.deploy(self.edition("good")).version

    def edition(self, name: str, more: str = "") -> Path:
        settings = f'celery = "tasks:app"\nenv = {{ EDITION = "{name}", OUTAGE = "{self.outage}" }}'
        return write_app(self.root, CODE + more, settings=settings)

    def start(self, function: str, *args: object, **options: object) -> tiflow.Job:
        return self.client.function(f"shop/{function}").options(**options).start(*args)

    def counts(self, function: str, version: str = "") -> tuple[int, int]:
        found = self.client.services.masters.call(GetFirstAttempts("shop", version or self.good)).functions[function]
        return found.calls, found.failed

    def settle(self) -> None:
        eventually(lambda: not self.client.jobs(state=["waiting", "running", "retrying"]), LONG_S)

    @contextmanager
    def traffic(self, *functions: str) -> Iterator[None]:
        stop = threading.Event()

        def send() -> None:
            for function in itertools.cycle(functions):
                if stop.wait(0.04):
                    return
                with suppress(Unavailable, OutcomeUnknown, OperationalError):
                    self.celery.send_task(function) if function == "late" else self.start(function)

        with ThreadPoolExecutor(1) as threads:
            sending = threads.submit(send)
            try:
                eventually(lambda: all(self.counts(one)[0] >= 25 for one in functions), LONG_S)
                yield
            finally:
                stop.set()
        sending.result()


@pytest.fixture
def new_shop(new_cluster, tmp_path: Path) -> Iterator[Callable[..., tuple[Cluster, Shop]]]:
    shops = []

    def start(masters: int = 1) -> tuple[Cluster, Shop]:
        cluster = new_cluster(masters=masters, executors=1, slots=4)
        shops.append(Shop(cluster, tmp_path))
        return cluster, shops[-1]

    yield start
    for shop in shops:
        shop.broker.client.close()
    broker_for.cache_clear()


@pytest.mark.parametrize("masters", [1, 3], ids=["steady", "killed-leader"])
def test_a_bad_deploy_undoes_itself(new_shop, masters: int):
    cluster, shop = new_shop(masters)
    with shop.traffic("mail", "order", "late"), ThreadPoolExecutor(1) as threads:
        argv = "deploy", str(shop.edition("bad")), "--guard", "10m", "--retry-failed"
        deploying = threads.submit(cluster.cli, *argv, timeout_s=2 * LONG_S)
        if masters > 1:
            eventually(lambda: shop.client.jobs(state="failed") or deploying.done(), LONG_S)
            cluster.kill(cluster.wait_leader())
        done = deploying.result()
    shop.settle()

    assert (done.returncode, shop.client.apps.get("shop").version) == (1, shop.good), done.stdout + done.stderr
    assert f"guard: rolled back to version {shop.good}, because" in done.stdout
    assert [job.id for job in shop.client.jobs(state="failed")] == [], done.stdout
    assert "has failed in" in shop.client.apps.get("shop").deploys[0].reason


def test_a_job_that_could_do_harm_is_listed_and_not_repeated(new_shop):
    _, shop = new_shop()
    shop.client.apps.deploy(shop.edition("bad"))
    reasons = {
        "charge": "has at_most_once",
        "pays": "step charge with at_most_once",
        "parent_of_pays": "step charge with at_most_once",
        "handled": "failure handler has run",
        "sync": "`unique`",
        "in_order": "ordered limit",
        "lines_up": "step in_order that may have an ordered limit",
        "submits": "has started other work",
        "refunds": "step fine after the failure of mail",
        "bills": "would keep the result of the step price",
        "parent_of_bills": "a child would keep the result of the step price",
        "bills_quote": "would keep the result of the step quote",
        "bills_later": "would keep the arguments of its round",
        "bills_started": "would keep the result of the step",
    }
    harmless = [shop.start(name, id=name) for name in ("mail", "order", "parent", "starts_and_waits", "awaits")][:3]
    for name in reasons:
        shop.start(name, id=name)
    shop.start("fine", [shop.start("mail", id="argument"), shop.start("mail", id="second")])
    reasons |= dict.fromkeys(
        ("argument", "second", "started-by-task", "started-by-workflow"), "another job may have awaited"
    )
    halves = shop.client.function("shop/second_fails").start_map([0, 1])
    reasons[halves.id] = "would keep the results of its finished items"
    signature = shop.celery.signature("late")
    sent = {
        "no acks_late": shop.celery.send_task("early"),
        "errback has run": shop.celery.send_task("late", link_error=signature),
        "belongs to a chord": shop.celery.send_task("late", chord=signature),
        "started other work": shop.celery.send_task("sends"),
        "method on_failure": shop.celery.send_task("cleans"),
    }
    reasons |= {shop.client.jobs(labels={"celery-id": one.id})[0].id: reason for reason, one in sent.items()}
    shop.settle()
    reasons[shop.client.jobs(labels={"celery-id": "sent-by-task"})[0].id] = "another job may have awaited"

    planned = shop.client.apps.rollback("shop", retry_failed=True, dry_run=True)
    done = shop.client.apps.rollback("shop", retry_failed=True, reason="it is bad")

    listed = {job.id: job.message for job in done.not_retried}
    assert {id: listed.get(id) for id, reason in reasons.items() if reason not in listed.get(id, "")} == {}
    assert tiflow.gather(harmless, timeout=LONG_S) == [0, 0, 0]
    assert {shop.client.job(id).info().version for id in reasons} == {done.previous}
    assert set(planned.retried) == set(done.retried)


def test_a_run_that_fails_after_its_move_is_taken_by_the_next_command(new_shop):
    _, shop = new_shop()
    shop.client.apps.deploy(shop.edition("bad"))
    run = shop.start("notices_late")
    eventually(lambda: run.info(details=True, steps_state="failed").steps.steps, LONG_S)
    assert shop.client.apps.rollback("shop").moved
    run.signal("go")
    assert run.wait(LONG_S).state == "failed"

    done = shop.client.apps.rollback("shop", shop.good, retry_failed=True)

    assert [job.id for job in (*done.retried, *done.not_retried)] == [run.id]


def test_during_an_outage_the_old_code_fails_too(new_shop):
    cluster, shop = new_shop()
    with shop.traffic("mail"), ThreadPoolExecutor(1) as threads:
        argv = "deploy", str(shop.edition("next")), "--guard", "10m", "--retry-failed"
        deploying = threads.submit(cluster.cli, *argv, timeout_s=2 * LONG_S)
        eventually(lambda: shop.client.apps.get("shop").version != shop.good, LONG_S)
        shop.outage.touch()
        done = deploying.result()
    shop.settle()

    assert (done.returncode, "the old code fails too" in done.stdout) == (1, True), done.stdout
    assert not any(
        event.kind == "retried"
        for job in shop.client.jobs(state="failed")
        for event in shop.client.job(job.id).history()
    )
    stopped = shop.client.apps.rollback("shop", shop.good, retry_failed=True)
    assert len(stopped.retried) == 3
    assert "have failed again" in stopped.not_retried[0].message
    shop.outage.unlink()
    assert len(shop.client.apps.rollback("shop", shop.good, retry_failed=True).retried) == len(stopped.not_retried)


def test_each_job_and_batch_counts_once_by_its_first_attempt_and_survives_a_restart(new_shop):
    cluster, shop = new_shop()
    shop.start("patient", "poison")
    shop.start("scatters")
    shop.start("spreads")
    shop.start("many", "poison")
    shop.client.function("shop/mail").start_map(["poison"] * 30)
    shop.client.function("shop/embed").start_many(["poison"] * 50)
    snoozing = shop.start("snoozes")
    eventually(lambda: snoozing.info().is_snoozed, LONG_S)
    snoozing.cancel()
    shop.settle()
    shop.start("order", keep="0s").wait(LONG_S)
    functions = "patient", "mail", "many", "order", "fine", "snoozes"
    expected = [(3, 2), (1, 1), (1, 0), (1, 0), (1, 0)]

    counts = list(map(shop.counts, functions))
    assert counts[1:] == expected
    assert 3 <= counts[0][0] == counts[0][1] < 10, "of 21 jobs, most belong to two bursts"
    assert 1 <= shop.counts("embed")[1] < FAILURES_MIN
    cluster.kill("m1")
    cluster.restart("m1")
    assert eventually(lambda: list(map(shop.counts, functions)), LONG_S, retry=(Unavailable,)) == counts


def test_the_guard_ends_without_a_rollback(new_shop):
    _, shop = new_shop()
    deploy = shop.client.apps.deploy
    with pytest.raises(InvalidArgument, match="needs a guard"):
        deploy(shop.edition("quiet"), retry_failed=True)
    assert deploy(shop.edition("good"), guard="1h").guard.reason.startswith("nothing was watched")
    with shop.traffic("mail"), ThreadPoolExecutor(1) as threads:
        eventually(
            lambda: (
                deploy(shop.edition(f"edition {len(shop.client.apps.get('shop').deploys)}"), guard=2).guard.result
                == "passed"
            ),
            LONG_S,
        )

        app = shop.client.apps.get("shop")
        guarded = threads.submit(deploy, shop.edition("mine"), guard="1h")
        eventually(lambda: shop.client.apps.get("shop").version != app.version, LONG_S)
        colleagues = deploy(shop.edition("bad"))
        assert "another deploy" in guarded.result(LONG_S).guard.reason

    with pytest.raises(FailedPrecondition, match="another deploy"):
        shop.client.apps.rollback("shop", revision=app.revision)
    assert shop.client.apps.get("shop").version == colleagues.version
    assert "too few calls" in deploy(shop.edition("quiet"), guard=1).guard.reason


def test_a_version_that_no_executor_can_load_is_withdrawn(new_shop, tmp_path: Path):
    _, shop = new_shop()
    once = f"\nos.mkdir({str(tmp_path / 'imported')!r})"  # only the deploy's check can import it
    with shop.traffic("mail"):
        done = shop.client.apps.deploy(
            shop.edition("good", once + "\nimport tiflow.python.running as r; r.retire_process()"), guard="10m"
        )

    assert (done.guard.result, shop.client.apps.get("shop").version) == ("rolled-back", shop.good)
    assert "no executor can load" in done.guard.reason


def test_a_function_whose_calls_cannot_start_is_broken(new_shop):
    _, shop = new_shop()
    source = "\n@tiflow.task({})\ndef pay(): ...\n@tiflow.workflow\ndef checkout(): pay()"
    shop.good = shop.client.apps.deploy(shop.edition("good", source.format(""))).version
    with shop.traffic("pay"):
        done = shop.client.apps.deploy(shop.edition("good", source.format('packages="/missing"')), guard="2m")

    assert (done.guard.result, done.guard.broken) == ("rolled-back", ("pay",))
    shop.settle()
    shop.client.apps.rollback("shop", done.version)
    calls, failed = shop.counts("pay", done.version)
    shop.start("checkout").wait(LONG_S)
    assert shop.counts("pay", done.version) == (calls + 1, failed + 1)


def test_a_version_whose_calls_begin_to_hang_has_not_passed(new_shop):
    _, shop = new_shop()
    source = "\nimport time\n@tiflow.task\ndef waits(seconds=0): time.sleep(seconds)"
    shop.good = shop.client.apps.deploy(shop.edition("good", source)).version
    with shop.traffic("mail", "waits"):
        pass
    with shop.traffic("mail"), ThreadPoolExecutor(1) as threads:
        guarded = threads.submit(shop.client.apps.deploy, shop.edition("next", source), guard=10)
        eventually(lambda: shop.client.apps.get("shop").version != shop.good, LONG_S)
        for seconds in (0, 600, 600):
            shop.start("waits", seconds)
        guard = guarded.result(LONG_S).guard

    assert (guard.result, "too few calls" in guard.reason) == ("undecided", True), guard


@pytest.mark.parametrize("insecure", [False, True])
def test_a_job_that_has_started_another_is_known_by_any_id_and_without_tokens(new_cluster, tmp_path, insecure):
    client = new_cluster(masters=1, executors=1, slots=2, insecure=insecure).client()
    source = "@tiflow.task\ndef mail(): ...\n@tiflow.task\ndef order(): return mail.start().id"
    client.apps.deploy(write_app(tmp_path / "app", source))

    order = client.function("shop/order").options(id="x" * 128).start()

    assert client.job(order.result(LONG_S)).info().started_by == f"job/{order.id}"
    assert order.info().has_started_work


def test_a_function_that_fails_only_after_the_verdict_is_repeated_too(new_shop, tmp_path: Path):
    _, shop = new_shop()
    source = """
import time
@tiflow.task
def slow(gate="/"):
    while not os.path.exists(gate):
        time.sleep(0.05)
    return work()
"""
    shop.good = shop.client.apps.deploy(shop.edition("good", source)).version
    with shop.traffic("mail", "slow"):
        pass
    shop.settle()
    with ThreadPoolExecutor(1) as threads:
        guarded = threads.submit(shop.client.apps.deploy, shop.edition("bad", source), guard="10m", retry_failed=True)
        eventually(lambda: shop.client.apps.get("shop").version != shop.good, LONG_S)
        slow = shop.start("slow", str(tmp_path / "gate"))
        eventually(lambda: slow.info().state == "running", LONG_S)
        with shop.traffic("mail"):
            eventually(lambda: shop.client.apps.get("shop").version == shop.good, LONG_S)
            (tmp_path / "gate").touch()
            guarded.result(2 * LONG_S)

    assert slow.result(LONG_S) == 0
