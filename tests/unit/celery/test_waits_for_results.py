"""What a task tells the masters while it blocks in a result backend."""

import threading
from collections.abc import Iterator
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.backends.asynchronous import AsyncBackendMixin, Drainer
from celery.backends.base import SyncBackendMixin

from tiflow.celery import waits
from tiflow.client.cluster.job_waiter import JobWaiter
from tiflow.errors import PermissionDenied, ResourceExhausted
from tiflow.rpc.api.jobs import UNKNOWN_JOB, WaitJobs
from tiflow.rpc.api.request import CallingTask
from tiflow.views.records import JobInfo

TASK = CallingTask("here", 7, 0, 1)
WAIT_S = 60


class Masters:
    """Holds each request open until the test provides its answer."""

    def __init__(self) -> None:
        self.requests: list[tuple[tuple[int, ...], CallingTask | None]] = []
        self.answers: SimpleQueue[Any] = SimpleQueue()
        self.was_asked = threading.Event()

    def call(self, request: WaitJobs, **_: object) -> Any:
        self.requests.append((request.uids, request.waiter))
        self.thread = threading.current_thread()
        self.was_asked.set()
        answer = self.answers.get(timeout=WAIT_S)
        if isinstance(answer, Exception):
            raise answer
        return answer


@pytest.fixture
def masters(monkeypatch: pytest.MonkeyPatch) -> Iterator[Masters]:
    masters: Any = Masters()
    broker = SimpleNamespace(client=SimpleNamespace(services=SimpleNamespace(job_waiter=JobWaiter(masters))))
    monkeypatch.setattr(waits, "broker_for", lambda _: broker)
    for name, value in {"CLUSTER_ID": "here", "JOB_UID": "7", "INDEX": "0", "ATTEMPT": "1"}.items():
        monkeypatch.setenv(f"TIFLOW_{name}", value)
    for mixin in (SyncBackendMixin, AsyncBackendMixin):
        for name in ("wait_for_pending", "iter_native"):
            monkeypatch.setattr(mixin, name, getattr(mixin, name))  # so that the end of the test restores it
    waits.install("tiflow://shop")
    yield masters
    masters.answers.put(())  # a request may still be open


@pytest.fixture(params=["cache+memory://", "rpc://"])
def app(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    monkeypatch.setattr(Drainer, "wait_for", lambda _, promise, wait, timeout: wait(timeout=0.001))  # instead of 1 s
    with Celery(broker="memory://", backend=request.param, set_as_current=False, fixups=[]) as app:
        app.conf.broker_transport_options = {"polling_interval": 0.001}
        yield app


def join(app: Celery, masters: Masters, celery_id: str) -> list[int]:
    """Wait for a result that arrives once the masters have been asked."""

    def finish() -> None:
        if masters.was_asked.is_set():
            request = SimpleNamespace(reply_to=app.thread_oid, correlation_id=celery_id, children=[], group=None)
            app.backend.store_result(celery_id, 42, "SUCCESS", request=request)

    results = app.ResultSet([app.AsyncResult(celery_id)])
    return results.join_native(timeout=WAIT_S, interval=0.001, on_interval=finish)


def test_each_kind_of_backend_follows_the_unknown_job_only_while_it_blocks(app, masters, request):
    assert join(app, masters, request.node.name) == [42]

    masters.answers.put(())
    masters.thread.join(WAIT_S)
    assert masters.requests == [((UNKNOWN_JOB,), TASK)]
    assert not masters.thread.is_alive()


@pytest.mark.parametrize("answer", [(JobInfo(uid=UNKNOWN_JOB),), PermissionDenied()], ids=["release-0.2", "error"])
def test_a_wait_goes_on_if_the_masters_do_not_free_the_slot(app, masters, request, answer):
    masters.answers.put(answer)

    assert join(app, masters, request.node.name) == [42]


def test_a_deadlock_ends_the_wait(app, masters):
    masters.answers.put(ResourceExhausted("no slot is free"))

    with pytest.raises(ResourceExhausted, match=r"no slot is free.*concurrency"):
        app.AsyncResult("never").get(timeout=WAIT_S, interval=0.001)
