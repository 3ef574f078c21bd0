"""Requests, the option `signal`, and signals between workflows, on a cluster and in eager mode."""

import asyncio
import threading
from datetime import date
from uuid import uuid4

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import SLOWDOWN, eventually
from tests.support.rest import Http
from tests.support.work.durable import run, same
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound
from tiflow.master.auth.rate_limits import CALLS_MAX
from tiflow.rpc.channel import Channel

LONG_S = 60 * SLOWDOWN
CLUSTER = pytest.param("cluster", marks=pytest.mark.tier(2))


@pytest.fixture(params=["eager", CLUSTER], autouse=True)
def client(client: tiflow.Client) -> tiflow.Client:
    """Pass each parameter to the fixture in conftest.py."""
    return client


@pytest.fixture
def key() -> str:
    return uuid4().hex


def test_a_repeated_request_is_answered_once_even_after_the_job_has_ended():
    def count():
        for number in (1, 2):
            request = tiflow.request("next").result()
            tiflow.sleep(0.01)
            request.reply((same(request.value), number))

    job = run.start(count)

    assert job.ask("next", "a", key="first") == job.ask("next", "b", key="first") == ("a", 1)
    assert asyncio.run(job.aask("next", date.max, timeout=LONG_S)) == (date.max, 2)
    assert job.wait(LONG_S).state == "succeeded"
    assert job.ask("next", key="first") == ("a", 1)
    with pytest.raises(FailedPrecondition, match="has ended"):
        job.ask("next")


@pytest.mark.parametrize("client", [CLUSTER], indirect=True)
def test_more_senders_can_wait_at_once_than_a_caller_has_permits():
    count = 2 * CALLS_MAX

    def collect():
        for request in tiflow.gather(tiflow.request("vote") for _ in range(count)):
            request.reply(request.value)

    async def ask_all():
        return await asyncio.gather(*(job.aask("vote", number, timeout=LONG_S) for number in range(count)))

    job = run.start(collect)

    assert asyncio.run(ask_all()) == list(range(count))


async def test_the_async_forms_do_what_the_blocking_forms_do(client: tiflow.Client):
    def wait():
        return tiflow.signal("day").result(), tiflow.signal("day").result()

    started, unwanted = run.start(wait), run.start(wait)

    job = await tiflow.ajob(started.id)
    assert job == started
    for day, key in ((date.min, "first"), (date.min, "first"), (date.max, "second")):
        await job.asignal("day", day, key=key)
    assert await job == (date.min, date.max)
    assert (await job.ainfo()).state == "succeeded"
    assert [one.id for one in await client.ajobs(state="succeeded", search=job.id)] == [job.id]
    await unwanted.acancel(force=True)
    assert unwanted.wait(LONG_S).state == "canceled"
    with pytest.raises(FailedPrecondition, match="has ended"):
        await job.asignal("day")
    with pytest.raises(NotFound):
        await tiflow.ajob("missing")


@pytest.mark.parametrize("client", [CLUSTER], indirect=True)
async def test_the_async_forms_neither_block_nor_start_a_thread(client: tiflow.Client, monkeypatch):
    started = run.start(lambda: tiflow.signal("never").result())
    eventually(lambda: steps_of(started).steps)
    monkeypatch.setattr("tiflow.rpc.to_masters.LEADER_SEARCH_CALLS", 1_000)  # a rare search has a thread

    with monkeypatch.context() as patch:
        patch.delattr(threading.Thread, "start")
        patch.delattr(Channel, "unary_unary")
        client.function("shop/order")
        job = await tiflow.ajob(started.id)
        await job.asignal("day", date.max)  # for a pickle, the client first asks for its role
        details = await job.ainfo(details=True, steps_from=-1)
        await client.ajobs()
        await job.acancel()

    assert [step.name for step in details.steps.steps] == ["never"]


def test_a_workflow_cannot_use_the_async_forms():
    @tiflow.workflow
    async def meddle():
        await tiflow.ajob("other")

    with pytest.raises(FailedPrecondition, match="a workflow cannot use a client"):
        meddle.start().result(LONG_S)


def test_a_start_with_the_same_id_signals_once_even_from_two_workflows(key: str):
    def inbox():
        return tiflow.signal("message").result(), tiflow.signal("end").result()

    def send(value):
        return run.options(id=f"{key}-{value}", unique=key, signal=("message", value))

    def sender():
        send("b").start(inbox)

    job = send("a").start(inbox)
    for _ in range(2):
        run.start(sender).result(LONG_S)
    job.signal("end")
    assert job.result(LONG_S) == ("a", None)

    successor = run.options(unique=key, signal=("end", 1)).start(inbox)
    assert successor.result(LONG_S) == ("b", 1)
    assert not any("passed its remaining" in event.message for event in successor.history().events)


def test_the_sender_learns_that_its_request_will_not_be_answered():
    def first_round():
        tiflow.request("price").result()
        tiflow.continue_as_new(second_round)

    def second_round():
        tiflow.signal("open").result()
        tiflow.request("price").result().reply(7)
        tiflow.request("price").result()

    job = run.start(first_round)

    with pytest.raises(FailedPrecondition, match="has received the request price, and has continued as new"):
        job.ask("price", timeout=LONG_S)
    with pytest.raises(TimeoutError, match="has not answered the request price after 0 s"):
        job.ask("price", key="patient", timeout=0)
    job.signal("open")
    assert job.ask("price", key="patient", timeout=LONG_S) == 7
    with pytest.raises(FailedPrecondition, match="has ended without answering the request price"):
        job.ask("price", timeout=LONG_S)


def test_the_mistakes_of_a_replying_workflow_are_errors_that_it_can_handle():
    def careless():
        future = tiflow.request("price")
        request = future.result()
        with pytest.raises(InvalidArgument, match="must have at most 65536 bytes"):
            request.reply(bytes(70_000))
        for argument in (request, future):
            with pytest.raises(TypeError, match=r"pass request\.value"):
                same(argument)
        request.reply(1)
        with pytest.raises(FailedPrecondition, match="already has a reply"):
            future.result().reply(2)
        tiflow.sleep(0.1)  # so that a replay meets the same errors

    job = run.start(careless)

    assert job.ask("price", timeout=LONG_S) == 1
    job.result(LONG_S)


def test_each_signal_of_a_start_is_received_by_this_run_or_by_a_later_one(client: tiflow.Client, key: str):
    def take_one():
        message = tiflow.signal("message").result()
        tiflow.signal("finish").result()
        return message

    def start(day: int, **options):
        return run.options(unique=key, labels={"inbox": key}, signal=("message", date(2030, 1, day)), **options)

    jobs = [start(day).start(take_one) for day in (1, 2)]
    jobs += [start(3, id=f"third-{jobs[0].uid}").start(take_one) for _ in range(2)]
    assert [job.is_new for job in jobs] == [True, False, False, False]

    for day in (1, 2, 3):
        (newest, *_) = client.jobs(labels={"inbox": key})
        job = client.job(newest.id)
        job.signal("finish")
        assert (job.result(LONG_S), job.info().warnings) == (date(2030, 1, day), ())
    assert len(client.jobs(labels={"inbox": key})) == 3


def test_the_option_signal_is_refused_where_it_cannot_apply():
    with pytest.raises(InvalidArgument, match="needs the option unique"):
        run.options(signal=("go", 1)).start(int)
    with pytest.raises(InvalidArgument, match="must be a name and a value"):
        run.options(unique="key", signal=("go",))
    with pytest.raises(InvalidArgument, match="only a workflow receives signals"):
        same.options(unique="key", signal=("go", 1))
    with pytest.raises(InvalidArgument, match="belongs to a single start"):
        tiflow.workflow(signal=("go", 1))(lambda: None)


def test_a_workflow_signals_its_child_its_parent_and_a_started_job_exactly_once(key: str):
    def child(parent_id):
        tiflow.signal("up", tiflow.signal("down").result() + 1, to=parent_id)

    def collect():
        return [tiflow.signal("item").result() for _ in range(3)]

    def parent():
        future = run.submit(child, tiflow.current().job_id)
        tiflow.signal("down", 1, to=future)
        job = run.options(unique=key, signal=("item", "started")).start(collect)
        job.signal("item", tiflow.signal("up").result())
        tiflow.sleep(0.1)
        tiflow.signal("item", "last", to=job.id)
        items = job.result()
        for to, error in ((job, "has ended"), ("nobody", "does not exist"), ("other:job", "project other than")):
            with pytest.raises(FailedPrecondition, match=error):
                tiflow.signal("item", to=to)
        tiflow.sleep(0.1)
        return items

    assert run.start(parent).result(LONG_S) == ["started", 2, "last"]


@pytest.mark.parametrize("client", [CLUSTER], indirect=True)
def test_rest_and_the_command_line_ask_and_the_steps_show_the_replies(cluster):
    def double():
        while True:
            request = tiflow.request("double").result()
            request.reply({"twice": 2 * request.value})

    job = run.start(double)
    job.pause()
    eventually(lambda: not job.info().running)
    http, path, body = Http.of(cluster), f"jobs/{job.id}/ask", {"name": "double", "value": 4}

    assert http("POST", f"{path}?wait=0s", body, idempotency_key="four") == {"answered": False, "value": None}
    job.resume()
    assert http("POST", path, body, idempotency_key="four") == {"answered": True, "value": {"twice": 8}}
    assert cluster.cli("job", "signal", job.id, "double", "5", "--ask").stdout == '{"twice":10}\n'
    replies = [(step.name, step.arguments) for step in steps_of(job).steps if step.kind == "reply"]
    assert replies == [("double", "{'twice': 8}"), ("double", "{'twice': 10}")]
    job.cancel(force=True)
