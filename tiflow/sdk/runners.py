"""Chooses the runner of a call."""

import inspect
from collections.abc import Iterable
from typing import Any, cast

from tiflow.python import running
from tiflow.python.runner import Arguments, Function, Runner, callable_of, workflow_runner
from tiflow.spec.options import STEP, check_options


def current_runner() -> Runner:
    """Return the replay of the running workflow, or else the runner of the current client."""
    runner = replay_runner()
    if runner is not None:
        return runner
    from tiflow.client.connect import current_client  # most worker processes never need the client

    return current_client()._calls.runner


def replay_runner() -> Runner | None:
    if running.job is not None:
        return cast("Runner", _Steps())
    return workflow_runner.get()


class _Steps:
    def call(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        options = function.explicit_options
        if inspect.iscoroutinefunction(function):

            async def result() -> Any:
                return self.submit(function, [(args, kwargs)])[0].result()

            return result()
        given = check_options(options, STEP)
        return running.job.call(callable_of(function), given, args, kwargs)

    def submit(self, function: Function, calls: Iterable[Arguments]) -> list[Any]:
        options = function.explicit_options
        given = check_options(options, STEP)
        return [running.job.submit(callable_of(function), given, *call) for call in calls]
