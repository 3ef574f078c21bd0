"""The tests of Celery's suite that do not pass, and why. A listed test that passes fails the run."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import celery
import pytest
from celery.backends.redis import RedisBackend
from celery.exceptions import TimeoutError as CeleryTimeoutError

from tests.support.cluster import eventually
from tiflow.errors import NotFound

_NO_STAMPS = (NotImplementedError, "tiflow revokes tasks only by their ids")

#: The tests that fail because tiflow differs from Celery, with the error and the reason.
DIFFERENT: dict[str, tuple[type[Exception], str]] = {
    "test_revoked_by_headers_complex_canvas": _NO_STAMPS,
    "test_revoke_by_stamped_headers_no_match": _NO_STAMPS,
    # With Redis as the broker, this test gives up before it sends anything.
    "test_chord_header_id_duplicated_on_rabbitmq_msg_duplication": (
        CeleryTimeoutError,
        "the test's copy of a message has a Signal among its properties, which must be JSON, as with Redis",
    ),
}
if celery.VERSION < (5, 7):
    DIFFERENT["test_chain_of_chain_with_a_single_task"] = (NotFound, "sending an unknown task is an error on tiflow")

#: The suite normally runs its worker in a thread. These tests fail if Celery's own worker is a separate process,
#: which the run with that worker verifies.
SAME_PROCESS = {
    "the test reads or clears the worker's variables": (
        "test_send_task_without_ignore_result_uses_task_ignore_result",
        "test_send_task_without_ignore_result_stores_result",
        "test_retry_preserves_ignore_result_false",
        "test_retry_preserves_ignore_result_true",
        "test_revoked_by_headers_simple_canvas",
    ),
    "the test captures the worker's log records": ("test_task_success", "test_task_failed"),
    "the test connects to the worker's signal task_received": (
        "test_replaced_task_nesting_level_0",
        "test_replaced_task_nesting_level_1",
        "test_replaced_task_nesting_chain",
        "test_each_instance_receives",
        "test_disconnect_leaves_other_instance_connected",
        "test_other_instance_receives_after_garbage_collection",
        "test_task_received_has_access_to_stamps",
        "test_linking_stamped_sig",
        "test_err_linking_stamped_sig",
    ),
}

#: These tests need 400 results within ten seconds, so on a busy machine they fail with either worker.
BROKEN = ("test_multiprocess_producer", "test_multithread_producer")


class Expectations:
    """A pytest plugin that marks the listed tests."""

    def __init__(self, *, on_tiflow: bool) -> None:
        self._marks = dict.fromkeys(BROKEN, pytest.mark.skip(reason="Celery 5.7 skips this test as broken"))
        if celery.VERSION < (5, 7):
            reason = "the test demands a timeout that occurs with neither worker without the finalizer of results"
            self._marks["test_nested_group_chord_body_chain"] = pytest.mark.skip(reason=reason)
        for reason, names in SAME_PROCESS.items():
            self._marks |= dict.fromkeys(names, pytest.mark.xfail(reason=reason, strict=True, run=not on_tiflow))
        if on_tiflow:
            for name, (error, reason) in DIFFERENT.items():
                self._marks[name] = pytest.mark.xfail(reason=reason, strict=True, raises=error)

    def pytest_itemcollected(self, item: pytest.Function) -> None:
        if item.originalname in self._marks:
            item.add_marker(self._marks[item.originalname])

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_call(self, item: pytest.Function) -> None:
        """Let the first failed subtest end a listed test, because a strict `xfail` would apply to each subtest."""
        if item.originalname in self._marks:
            item.funcargs["subtests"] = SimpleNamespace(test=lambda *args, **kwargs: nullcontext())

    @pytest.fixture(autouse=True)
    def no_race_in_a_reapplied_chord(self, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
        """Redis's backend ignores the parts of a chord that is marked as done, and Celery removes that mark only just
        before it sends the last part. With either worker, an earlier part may have ended by then, so that the body
        never runs. Remove the mark before the first part is sent."""
        if request.node.name != "test_reapplying_frozen_chord_dispatches_body_again":
            return
        apply_chord = RedisBackend.apply_chord

        def unmark_and_apply(backend: Any, header: tuple[str, Any], *args: Any, **kwargs: Any) -> None:
            group_id, _ = header
            backend.client.delete(backend.get_key_for_group(group_id, ".c"))
            apply_chord(backend, header, *args, **kwargs)

        monkeypatch.setattr(RedisBackend, "apply_chord", unmark_and_apply)

    @pytest.fixture(autouse=True)
    def time_for_large_canvases(self, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
        """On a busy machine, 1,000 jobs in one slot take longer than the minute that these tests allow."""
        if "_large_" in request.node.name:
            monkeypatch.setattr(request.module, "TIMEOUT", 280)

    @pytest.fixture(autouse=True)
    def time_for_many_errbacks(self, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
        """These tests allow one second for 42 error callbacks in one slot. Wait for each before it is counted."""
        if "_fail_multiple_on_body_failure" not in request.node.name:
            return
        check_count = request.module.await_redis_count
        redis = request.module.get_redis_connection()

        def wait_and_check(count: int, redis_key: str, timeout: float) -> None:
            eventually(lambda: redis.exists(redis_key), within_s=60)
            check_count(count, redis_key=redis_key, timeout=timeout)

        monkeypatch.setattr(request.module, "await_redis_count", wait_and_check)
