"""Where `start`, `start_many` and `start_map` hand over their calls."""

from collections.abc import Iterable, Sequence
from typing import Any

from tiflow.client.cluster.services import AnyClient
from tiflow.client.starting import by_name, new_jobs, workflows
from tiflow.client.starting.batches import StartBatch, start_many, start_one
from tiflow.python import middleware
from tiflow.python.identity import with_filled_key
from tiflow.python.runner import Function, options_for
from tiflow.python.scheduled import check_has_times
from tiflow.python.workflows import follow_ups_of
from tiflow.spec.options import FOLLOW_UPS, START


class ClusterStarter:
    """Starts the jobs of one client. Thread-safe. See `tiflow.python.runner.Starter`."""

    def __init__(self, client: AnyClient) -> None:
        self._client = client
        self._deployed = by_name.DeployedFunctions(client)

    def start(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if not function._explicit_options.keys().isdisjoint(FOLLOW_UPS) and self._must_send_follow_ups(function):
            with workflows.sending_follow_ups(self._client, function) as complete:
                return self.start(complete, args, kwargs)
        return start_one(self._client, self._add, function, args, kwargs)

    def start_many(self, function: Function, rows: Iterable[tuple[Any, ...]], kwargs: dict[str, Any]) -> list[Any]:
        if self._must_send_follow_ups(function):
            with workflows.sending_follow_ups(self._client, function) as complete:
                return self.start_many(complete, rows, kwargs)
        return start_many(self._client, lambda batch, args: self._add(batch, function, args, dict(kwargs)), rows)

    def _add(self, batch: StartBatch, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if "unique" in function._explicit_options and self._must_fill_key(function):
            function = with_filled_key(function, args, kwargs)
        if function.is_command:
            new_jobs.add_command(batch, function, args, kwargs)
            return
        named = self._deployed.find(function)
        if named is not None:
            named._add(batch, args, kwargs)
            return
        check_has_times(function.function, args, kwargs)
        if middleware.installed:
            function = middleware.prepared(function, "start", (args, kwargs))
        if function.is_workflow:
            workflows.add_run(batch, function, args, kwargs)
            return
        options = options_for(function, START)
        new_jobs.add_call(batch, function._target, args, kwargs, options, function._caller_options)

    def start_map(self, function: Function, iterables: Sequence[Iterable[Any]], kwargs: dict[str, Any]) -> Any:
        if self._must_send_follow_ups(function):
            with workflows.sending_follow_ups(self._client, function) as complete:
                return self.start_map(complete, iterables, kwargs)
        if "unique" in function._explicit_options and self._must_fill_key(function):
            function = with_filled_key(function, iterables, kwargs, is_map=True)
        if function.is_command:
            return new_jobs.start_command_map(self._client, function, iterables, kwargs)
        named = self._deployed.find(function)
        if named is not None:
            return named.start_map(*iterables, **kwargs)
        check_has_times(function.function, iterables, kwargs)
        if middleware.installed:
            function = middleware.prepared(function, "start_map")
        options, of_caller = options_for(function, START), function._caller_options
        return new_jobs.start_map(self._client, function._target, iterables, kwargs, options, of_caller=of_caller)

    def _must_fill_key(self, function: Function) -> bool:
        """Whether this process fills in a `unique` key. The leader fills in the key of a deployed decorator."""
        if "unique" in function._caller_options:
            return False
        is_redecorated = function._explicit_options["unique"] != function._origin._explicit_options.get("unique")
        if function.is_command or is_redecorated:
            return True
        named = self._deployed.find(function)
        return named is None or "unique" in named._options

    def _must_send_follow_ups(self, function: Function) -> bool:
        """Whether a job's follow-ups must be sent with it. A deployed function's follow-ups are deployed too."""
        if not follow_ups_of(function):
            return False
        return function.is_command or self._deployed.find(function) is None
