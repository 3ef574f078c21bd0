"""Decides from a task's options whether its steps may run in the workflow's process. `Replay.call` runs them."""

from collections.abc import Mapping
from typing import Any

from tiflow.python import previews
from tiflow.python.pickling.closures import binds_nothing
from tiflow.python.runner import Function, options_for
from tiflow.python.workflows import name_of
from tiflow.spec.model import RetryPolicy
from tiflow.spec.option_kinds import KINDS, Steps
from tiflow.spec.options import STEP, check_options, parsed, retry_policy

#: if a task has any option other than these, a plain call of it runs in a separate task
_LOCAL_OPTIONS = frozenset(name for name, kind in KINDS.items() if Steps.LOCAL in kind.steps)


class StepTraits:
    """What all steps that call one task have in common. The task keeps this object for its next call.

    Attributes:
        options: The checked options if the task may run in the workflow's process, and otherwise None.
    """

    def __init__(self, task: Function) -> None:
        self.given = task._explicit_options.copy()
        self.has_files = bool(self.given.get("inputs") or self.given.get("outputs"))
        self.function = task.function
        self.name: str = task._caller_options.get("name") or name_of(task)  # never the name in the decorator
        self.binds_nothing = binds_nothing(self.function)
        self.parameters = previews.parameter_names(self.function)
        self.options: Mapping[str, Any] | None = None
        self.retry: RetryPolicy | None = None
        self.timeout_ms = 0
        options = options_for(task, STEP)
        self.show_values: bool | None = options.get("show_values")
        if not (task.is_command or task.is_workflow) and _LOCAL_OPTIONS.issuperset(options):
            self.options = check_options(options, STEP)
            if self.options.get("retries"):
                self.retry = retry_policy(self.options)
            if "timeout" in self.options:
                self.timeout_ms = parsed(self.options, "timeout")


def traits_of(task: Function) -> StepTraits:
    traits: StepTraits | None = task._as_step
    if traits is None or traits.given != task._explicit_options:
        traits = task._as_step = StepTraits(task)
    return traits
