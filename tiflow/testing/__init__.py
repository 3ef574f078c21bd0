"""Helpers for tests that need no cluster.

`eager` runs tasks and workflows in this process. Each name is loaded when it is first used, so importing this package
costs nothing.
"""

# eager_client    `eager`: the client that takes the place of all others, and its runner
# eager_masters   starts jobs, skips time, and answers the requests of ordinary `Job` objects with the masters' views
# eager_scheduler the real scheduler (`tiflow.sched`), with a simulated clock and without Raft
# eager_executor  runs the calls that the scheduler grants, and passes on the requests of workflows
# eager_caller    the encoding and the checks of the role `caller`
# eager_calls     one attempt of a call
# eager_loops     the event loops of async calls
# eager_stack     the thread in which the function of a workflow can wait
# recordings      `record` and `replay`: try new code on the steps of a real run

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tiflow.testing.eager_client import EagerClient, eager
    from tiflow.testing.recordings import record, replay

__all__ = ["EagerClient", "eager", "record", "replay"]

_MODULES = {
    "EagerClient": "eager_client",
    "eager": "eager_client",
    "record": "recordings",
    "replay": "recordings",
}

if not TYPE_CHECKING:  # type checkers must not accept misspelled names

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module 'tiflow.testing' has no attribute {name!r}")
        return getattr(import_module(f"tiflow.testing.{_MODULES[name]}"), name)
