"""Limits as users declare, use and change them."""

import os
import time
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.spec.job_file import parse_job
from tiflow.spec.limit_option import key_of
from tiflow.spec.limits import Rate

LONG_S = 120


def assert_one_at_a_time(spans):
    times = [at for span in sorted(spans) for at in span[:2]]
    assert times == sorted(times)


def test_equal_values_have_equal_keys():
    noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
    equal = [
        (42, 42.0, Decimal("42.00"), "42"),
        (1.5, Decimal("1.50")),
        (UUID(int=1), str(UUID(int=1))),
        (noon, noon.astimezone(timezone(timedelta(hours=2))), "2026-01-01T12:00:00Z"),
        (("a", 1), ["a", 1]),
    ]
    keys = [{key_of(value) for value in values} for values in equal]
    assert [len(one) for one in keys] == [1] * len(equal)
    assert len(set().union(*keys)) == len(equal)
    with pytest.raises(InvalidArgument, match="type object cannot be the key"):
        key_of(object())


def test_mistakes_are_reported_where_they_are_written():
    with pytest.raises(InvalidArgument, match=r'Limit\.rate = "fast"'):
        tiflow.Limit("mail", rate="fast")
    with pytest.raises(InvalidArgument, match=r"is not a parameter of .*: customer"):
        tiflow.task(lambda customer: None, limit=tiflow.Limit("mail", concurrency=1, key="client"))
    for key in "{order}-{client}", "{order.customer}", "{order!r}", "{order", "{{order}}":
        with pytest.raises(InvalidArgument, match=r"imit\.key = "):
            tiflow.task(lambda order: None, limit=tiflow.Limit("mail", concurrency=1, key=key))


def test_job_files_take_keys_from_their_items():
    limit = {"name": "host", "rate": "5/10s", "key": "{item.host}"}
    tree = {"argv": ["true"], "items": [{"host": "a"}, {"host": "b"}], "limit": limit}

    (use,) = parse_job(tree, "job.toml", None).task.limits

    assert (use.keys, use.limit.rate) == (("a", "b"), Rate(5, 10_000))
    with pytest.raises(InvalidArgument, match=r"items\[0\]: has no field host"):
        parse_job(tree | {"items": ["a"]}, "job.toml", None)
    combined = {"items": [{"host": "a", "port": 80}], "limit": limit | {"key": "{item.host}:{item.port}"}}
    assert parse_job(tree | combined, "job.toml", None).task.limits[0].keys == ("a:80",)


TENANTS = """
tenants = tiflow.Limit("tenants", rate="1000/s", key="{customer}-{region}")

@tiflow.task(limit=tenants)
def sync(customer, region="eu"):
    pass

@tiflow.workflow
def flow(method):
    return getattr(sync, method)("a-b", "c").result()
"""


def test_a_key_of_several_arguments_is_the_same_in_all_ways_to_call(client, cluster: Cluster, tmp_path):
    @tiflow.task(limit=tiflow.Limit("tenants", key="{first}-{second}"))
    def local(first, second="c"):
        pass

    client.apps.deploy(write_app(tmp_path, TENANTS))
    named = client.function("shop/sync")
    for key in '"a-b"-c', "default-eu":
        client.limits.set("tenants", key=key, paused=True)
    cluster.cli("job", "run", "-d", "shop/sync", "a-b", "c", check=True)
    Http.of(cluster)("POST", "apps/shop/functions/sync/start", {"args": ["a-b"], "kwargs": {"region": "c"}})
    held = [local.start("a-b"), local.submit("a-b"), *local.map(["a-b"]), named.start(region="c", customer="a-b")]
    held += [named.start("default"), *client.function("shop/flow").start_many(["submit", "start"])]
    maps = [local.start_map(["a-b", "free"]), named.start_map(["free", "a-b"], region="c")]

    tiflow.gather([local.start("a", "b-c"), named.start("a", "b-c")], timeout=60)
    eventually(lambda: [job.info().succeeded for job in maps] == [1, 1], within_s=60)
    eventually(lambda: client.limits.list("tenants")[0].waiting == 11, within_s=60)
    with pytest.raises(InvalidArgument, match="argument region: is the key of the limit"):
        named.start("a", {"not": "a key"})

    for key in '"a-b"-c', "default-eu":
        client.limits.set("tenants", key=key, paused=False)
    tiflow.gather([*held, *maps], timeout=60)


@pytest.mark.tier(2)
def test_a_limit_holds_across_jobs_and_all_ways_to_call(cluster: Cluster):
    @tiflow.task(limit=tiflow.Limit("per-customer", concurrency=1, key="customer"))
    def partner(order=0, customer="ada"):
        began = time.time()
        time.sleep(0.1)
        return began, time.time()

    @tiflow.workflow
    def order():
        return partner()

    with cluster.client() as client, client.executor() as executor:
        work = [order.start(), order.start(), partner.start(1, "ada"), partner.submit(customer="ada")]
        work += [*partner.map([1, 2]), executor.submit(partner, 3)]
        mapped = partner.start_map([1, 2])
        assert_one_at_a_time([*tiflow.gather(work, LONG_S), *mapped.result(LONG_S)])
        with pytest.raises(InvalidArgument, match="argument customer"):
            partner.submit(1, work[3])


@pytest.mark.tier(2)
def test_concurrency_holds_across_workflows(cluster: Cluster):
    @tiflow.task(concurrency=1)
    def call_api():
        began = time.time()
        time.sleep(0.2)
        return began, time.time()

    @tiflow.workflow
    def request():
        return call_api()

    with cluster.client():
        assert_one_at_a_time(tiflow.gather([request.start() for _ in range(4)], LONG_S))


@pytest.mark.tier(2)
def test_a_function_with_concurrency_1_returns_to_its_process(cluster: Cluster):
    @tiflow.task
    def prepare(n):
        return n

    @tiflow.task(concurrency=1)
    def score(n):
        return os.getpid()

    with cluster.client():
        assert len(set(tiflow.gather(score.map(prepare.map(range(40))), LONG_S))) == 1


@pytest.mark.tier(2)
def test_calls_cannot_escape_a_limit_or_wait_for_their_own(cluster: Cluster):
    database = tiflow.Limit("database", concurrency=1)

    @tiflow.task(limit=database)
    def query():
        return 1

    @tiflow.task
    def report():
        return query()

    @tiflow.workflow(limit=database)
    def nightly():
        return query()

    with cluster.client():
        with pytest.raises(FailedPrecondition, match="would bypass the limit database"):
            report.submit().result(LONG_S)
        assert report.options(limit=database).submit().result(LONG_S) == 1
        with pytest.raises(tiflow.TaskFailed, match="which its caller holds"):
            nightly.start().result(LONG_S)


@pytest.mark.tier(2)
def test_a_limit_is_paused_and_resumed_while_it_is_used(cluster: Cluster):
    client = cluster.client()
    with pytest.raises(tiflow.NotFound, match="limit gate not found"):
        start_command(client, ["true"], limit="gate")
    client.limits.set("gate", rate="100/m", paused=True)
    job = start_command(client, ["true"], count=3, limit="gate")

    eventually(lambda: "paused" in str(job.info().waiting))
    (gate,) = (one for one in client.limits.list() if one.name == "gate")
    assert (gate.running, gate.waiting, gate.rate) == (0, 3, "100/1m")

    client.limits.set("gate", paused=False)
    assert job.wait(LONG_S).state == "succeeded"
    assert client.limits.set("gate", reset=True).rate == ""


@pytest.mark.tier(2)
def test_a_task_cannot_wait_for_a_call_that_needs_its_own_key(cluster: Cluster):
    account = tiflow.Limit("account", concurrency=1, key="name")

    @tiflow.task(limit=account)
    def balance(name):
        return name

    @tiflow.task(limit=account)
    def transfer(name, other):
        return balance.submit(other).result()

    @tiflow.workflow(limit=account)
    def audit(name):
        return name

    @tiflow.workflow(limit=account)
    def merge(name, other):
        return audit.submit(other).result()

    with cluster.client():
        assert transfer.submit("ada", "bob").result(LONG_S) == "bob"
        assert merge.start("ada", "bob").result(LONG_S) == "bob"
        with pytest.raises(FailedPrecondition, match=r"\(per name\), which its caller holds"):
            transfer.submit("ada", "ada").result(LONG_S)
        with pytest.raises(tiflow.TaskFailed, match=r"\(per name\), which its caller holds"):
            merge.start("ada", "ada").result(LONG_S)
