"""Middleware, headers and retries in eager mode. tests/system/web_apps has them on a cluster."""

import logging
from contextlib import asynccontextmanager, contextmanager

import pytest

import tiflow
from tiflow.errors import InvalidArgument
from tiflow.spec.deployed.call_options import check_caller_options
from tiflow.testing import eager

seen: list[dict[str, str]] = []  #: the headers that middleware has received


class Recorder(tiflow.Middleware):
    def __init__(self, name: str, events: list[str]) -> None:
        self.name, self.events = name, events

    def before_call(self, call) -> None:
        call.headers[self.name] = call.method

    @contextmanager
    def around(self, attempt):
        seen.append(attempt.headers)
        self.events.append(f"{self.name} enters {attempt.name}{attempt.args}")
        try:
            yield
        finally:
            self.events.append(f"{self.name} leaves")


class AsyncRecorder(Recorder):
    @asynccontextmanager
    async def around_async(self, attempt):
        self.events.append("async")
        yield


@tiflow.task
def headers(_=None):
    return dict(tiflow.current().headers)


@tiflow.task
async def async_headers():
    return dict(tiflow.current().headers)


@tiflow.workflow
def flow():
    tiflow.sleep(0)
    return headers(1)


@tiflow.task(retries=2, retry_on=lambda error: error.temporary)
def flaky(error):
    if not tiflow.current().is_last_attempt:
        raise error
    return tiflow.current().attempt


def test_middleware_surrounds_tasks_and_steps_in_the_order_of_its_installation(request: pytest.FixtureRequest):
    events: list[str] = []
    seen.clear()
    request.addfinalizer(tiflow.use(Recorder("a", events)))
    request.addfinalizer(tiflow.use(AsyncRecorder("b", events)))
    with eager():
        assert headers() == {}
        assert flow.start().result() == {"a": "start", "b": "start"}
        assert events == ["a enters headers(1,)", "b enters headers(1,)", "b leaves", "a leaves"]
        assert seen == [{"a": "start", "b": "start"}] * 2
        events.clear()
        with_own = async_headers.options(headers={"c": "own"})
        assert with_own.submit().result() == {"a": "submit", "b": "submit", "c": "own"}
        assert events == ["a enters async_headers()", "async", "a leaves"]
        assert headers.start_map([1]).result() == [{"a": "start_map", "b": "start_map"}]


def test_only_the_last_failure_is_logged_as_an_error(caplog: pytest.LogCaptureFixture):
    with eager():
        assert flaky.start(tiflow.Retry(after="1d")).result() == 3
        with pytest.raises(KeyError, match="the function in retry_on raised AttributeError"):
            flaky.start(KeyError("order")).result()

    records = [
        (one.levelno, one.getMessage(), one.exc_info[0]) for one in caplog.records if one.name == "tiflow.task"
    ]
    retried = logging.WARNING, "flaky failed, and will be retried", tiflow.Retry
    assert records == [retried, retried, (logging.ERROR, "flaky failed", KeyError)]


def test_only_the_own_retry_on_and_the_own_retry_of_a_call_count():
    attempts = []

    @tiflow.task(retries=1, retry_on=lambda error: True)
    def fail(error):
        attempts.append(error)
        raise error

    @tiflow.task(retries=1, retry_on=OSError)
    def parent():
        attempts.append("parent")
        fail.submit(tiflow.Retry()).result()

    with eager():
        fail.options(retry_on=OSError).start(KeyError()).wait()
        assert len(attempts) == 1
        parent.start().wait()
        assert attempts.count("parent") == 1


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: tiflow.task(abs, headers={"a": "b"}), "belong to a single call"),
        (lambda: headers.options(headers={"a": 1}), "headers"),
        (lambda: headers.options(headers={"a": "\0"}), "must be printable"),
        (lambda: headers.options(headers={"a": "b" * 9_000}), "8192 characters"),
        (lambda: headers.options(headers=dict.fromkeys(map(str, range(33)), "")), "32"),
        (lambda: tiflow.Retry(after="soon"), "after"),
        (lambda: check_caller_options({"retry_on": [KeyError, abs]}), "cannot send a function"),
    ],
)
def test_mistakes_are_refused(make, message: str):
    with pytest.raises(InvalidArgument, match=message):
        make()
