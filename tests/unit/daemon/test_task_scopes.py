"""Scopes for background tasks: no exception is lost, and no task outlives its scope."""

import asyncio

import pytest
from structlog.testing import capture_logs

from tiflow.daemon.tasks import Scope, first, run_main


class Bug(Exception):
    pass


async def forever() -> None:
    await asyncio.Event().wait()


async def fail() -> None:
    raise Bug


async def fail_when_canceled() -> None:
    try:
        await forever()
    finally:
        raise Bug


async def hold(*works, **options) -> None:
    """Run `works` in a scope, and stay in it."""
    async with Scope("test") as scope:
        for work in works:
            scope.spawn(work, **options)
        await forever()


async def test_a_failure_is_logged_and_raised_in_the_owner_after_the_other_tasks_have_ended():
    before = asyncio.all_tasks()

    with capture_logs() as lines, pytest.raises(Bug):
        await hold(forever(), fail())

    assert [(line["event"], line["task"]) for line in lines] == [("background_task_failed", "fail")]
    assert asyncio.all_tasks() == before
    assert not asyncio.current_task().cancelling(), "later timeouts of the owner must still work"


async def test_a_failure_in_a_scope_that_nobody_has_entered_stops_the_process():
    async def main() -> None:
        Scope("test").spawn(fail())
        await forever()

    with pytest.raises(Bug):
        await run_main(main())


async def test_a_failure_during_a_cancellation_stops_the_process_and_the_cancellation_goes_on():
    owners = []

    async def main() -> None:
        owners.append(Scope("test").spawn(hold(fail_when_canceled()), expected=(Bug,)))
        for _ in range(3):
            await asyncio.sleep(0)
        owners[0].cancel()
        await forever()

    with pytest.raises(Bug):
        await run_main(main())
    await asyncio.wait(owners)
    assert owners[0].cancelled()


async def test_expected_and_contained_errors_stay_in_their_tasks():
    ended = []
    with capture_logs() as lines:
        async with Scope("test") as scope:
            tasks = [scope.spawn(fail(), expected=(Bug,)), scope.spawn(fail(), on_error=lambda: ended.append(1))]
            await asyncio.wait(tasks)

    assert [type(task.exception()) for task in tasks] == [Bug, Bug]
    assert (len(lines), ended) == (1, [1])


async def test_closing_waits_for_the_cleanup_of_tasks_even_if_the_caller_is_canceled():
    cleaning, cleaned = asyncio.Event(), []

    async def slow_to_end() -> None:
        try:
            await forever()
        finally:
            cleaning.set()
            try:
                await forever()
            finally:
                await asyncio.sleep(0)
                cleaned.append(1)

    scope = Scope("test")
    scope.spawn(slow_to_end())
    await asyncio.sleep(0)
    closing = asyncio.create_task(scope.close())
    await cleaning.wait()
    closing.cancel()

    with pytest.raises(asyncio.CancelledError):
        await closing
    assert cleaned == [1]


async def test_a_task_that_is_spawned_after_the_close_never_runs():
    scope = Scope("test")
    await scope.close()
    task = scope.spawn(fail())
    await asyncio.wait([task])

    assert task.cancelled()


async def test_first_returns_the_result_of_the_winner_but_hides_no_error():
    async def answer() -> int:
        await asyncio.sleep(0)
        return 42

    async def canceled() -> None:
        raise asyncio.CancelledError

    assert await first(forever(), answer()) == 42
    with pytest.raises(Bug):
        await first(answer(), fail_when_canceled())
    with pytest.raises(RuntimeError, match="canceled unexpectedly"):
        await first(forever(), canceled())
