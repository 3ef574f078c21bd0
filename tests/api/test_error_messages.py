"""Errors say which value cannot be pickled, which name was given, and what a wait was waiting for."""

import re
import threading
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

import tiflow
from tests.support.cluster import Cluster
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from tiflow.testing import eager

LOCK = "of type lock, cannot be pickled"


def order_with_lock() -> SimpleNamespace:
    return SimpleNamespace(id=1, rows=[{"price": 1}, {"db": threading.Lock()}])


@tiflow.task
def ship(count, order=None):
    return order_with_lock()


def with_closure():
    order = order_with_lock()
    return tiflow.task(lambda: order.id)


@tiflow.workflow
def flow(how, order=None):
    if how == "call":
        ship(1, order_with_lock())
    elif how == "submit":
        ship.submit(1, order_with_lock()).result()
    elif how == "start":
        ship.start(1, order_with_lock())
    elif how == "step":
        ship(1)
    elif how == "wait":
        tiflow.gather([tiflow.timer("1d"), tiflow.signal("paid")], timeout=0)
    elif how == "closure":
        with_closure().submit().result()
    elif how == "continue":
        tiflow.continue_as_new("nothing", order_with_lock())
    elif how == "return":
        return order_with_lock()
    return None


@pytest.fixture(params=["cluster", "eager"])
def anywhere(request: pytest.FixtureRequest) -> Iterator[None]:
    with eager() if request.param == "eager" else tiflow.connect(request.getfixturevalue("cluster").master_addrs):
        yield


def raises(kind: type[Exception], text: str):
    return pytest.raises(kind, match=re.escape(text))


@pytest.mark.usefixtures("anywhere")
def test_an_error_names_the_part_that_cannot_be_pickled():
    order, argument = order_with_lock(), "the argument order.rows[1]['db']"

    with raises(TypeError, f"{argument}, {LOCK}"):
        ship.submit(1, order).result()
    with raises(TypeError, f"{argument}, {LOCK}"):
        ship.map([1], order=order)[0].result()
    with raises(InvalidArgument, f"{argument}, {LOCK}"):
        ship.start(1, order)
    with raises(InvalidArgument, argument):
        ship.start_map([1, 2], [None, order])
    with raises(InvalidArgument, f"{argument}, {LOCK}"):
        flow.start("nothing", order)
    with raises(InvalidArgument, "the argument count contains an object of type lock, which cannot be pickled"):
        ship.start({threading.Lock()})
    for how in ("call", "submit", "start", "continue"):
        with raises(TypeError, f"{argument}, {LOCK}"):
            flow.start(how).result()
    for outcome in (ship.submit(1), ship.start(1), flow.start("step"), flow.start("return")):
        with raises(TypeError, f"the result.rows[1]['db'], {LOCK}"):
            outcome.result()


def test_an_error_names_the_variable_that_keeps_a_function_from_being_pickled(cluster: Cluster):
    variable = f"the variable order.rows[1]['db'], {LOCK}"
    uses_global = eval("lambda: DATABASE", {"DATABASE": order_with_lock()})

    with tiflow.connect(cluster.master_addrs):
        with raises(InvalidArgument, variable):
            with_closure().start()
        with raises(TypeError, variable):
            with_closure().submit().result()
        with raises(TypeError, variable):
            flow.start("closure").result()
        with raises(InvalidArgument, f"the global DATABASE.rows[1]['db'], {LOCK}"):
            ship.start(uses_global)


def test_a_call_by_name_names_the_argument(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    class Local:
        pass

    with tiflow.connect(cluster.master_addrs) as client:
        with raises(InvalidArgument, "the argument args[1][0], of type Local, cannot be pickled"):
            client.function("shop/ship").start(1, [Local()])
        monkeypatch.setenv("TIFLOW_APP", "shop")
        with raises(InvalidArgument, f"the argument order, {LOCK}"):
            ship.start(1, threading.Lock())


def test_a_timeout_says_what_it_waited_for(cluster: Cluster):
    with tiflow.connect(cluster.master_addrs):
        job = ship.options(delay="1d").start(1)
        futures = ship.options(selectors=["nowhere"]).map([1, 2, 3])
        try:
            with raises(TimeoutError, "timed out after 0.01 s waiting for a call of ship"):
                futures[0].exception("10ms")
            with raises(TimeoutError, f"timed out after 0 s waiting for job {job.id}, a call of ship and 2 more"):
                tiflow.gather([job, *futures], timeout=0)
        finally:
            job.cancel()
            for future in futures:
                future.cancel(force=True)
        with raises(TimeoutError, "timed out after 0 s waiting for signal paid, step 1 (sleep)"):
            flow.start("wait").result()


def test_a_silent_job_has_an_empty_log(cluster: Cluster):
    with tiflow.connect(cluster.master_addrs):
        job = flow.start("nothing")
        job.result()

        assert list(job.logs()) == []
        with raises(tiflow.NotFound, "has no step 7"):
            list(job.logs(7))


@pytest.mark.usefixtures("admin")
def test_an_error_quotes_a_name_as_it_was_given(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    cluster.client().projects.set("quoted")
    monkeypatch.setenv("TIFLOW_PROJECT", "quoted")
    with tiflow.connect(cluster.master_addrs) as client:
        for name in ("No-Such", "quoted:No-Such", "default:not"):
            with raises(tiflow.NotFound, f"job {name} not found; `tiflow job list`"):
                client.job(name)
            with raises(tiflow.NotFound, f"app {name.lower()} not found"):
                client.function(f"{name.lower()}/ship").start(1)
        later = tiflow.command(["true"], delay="1d").options(id="taken")
        job = later.start()
        with raises(AlreadyExists, "job taken already exists"):
            later.start()
        with raises(FailedPrecondition, "job taken has not ended"):
            job.delete()
        job.cancel()
