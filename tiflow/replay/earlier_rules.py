"""The rules by which earlier releases have recorded steps.

`tiflow.compat` converts stored data to today's types. A digest or an order of steps cannot be converted, so a replay
asks this module whether a recorded step follows an earlier rule. Nothing here may be deleted or changed, because a
workflow may wait for years.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import product
from typing import Any

from tiflow.compat.pickled_names import RENAMED
from tiflow.python.pickling.digests import Digest, DigestOfPython
from tiflow.spec.model import FILLED_KEYS, Python, TaskSpec
from tiflow.spec.steps import END, RecordedStep

ASYNC_ADVICE = (
    "tiflow 0.1 has recorded that step, so the cause may be that async workflows now cancel as asyncio does, or that "
    "loop.time() now includes the time of all steps; continue the run with `tiflow job retry --from STEP`"
)


def has_first_rules(task: TaskSpec) -> bool:
    """Whether a workflow has the code of 0.1, whose `unique` keys are literal, and whose steps may lack files."""
    assert isinstance(task.work, Python)
    return task.work.rules < FILLED_KEYS


def cancels_in_steps(step: RecordedStep | None) -> bool:
    """Whether 0.1 has recorded a step of an async function. That release took a step for each canceled `await`,
    unless the job's cancellation had stopped the call, and paused all branches until the canceled calls had stopped.
    """
    return step is not None and not step.spec.is_async and step.spec.kind != END


def other_digests(values: list[Any], skipped: Collection[str], root: str) -> Iterator[Digest]:
    """Yield the digests that another Python, a worker in another directory, or 0.1 computes for the same values."""
    for kind, minor, directory in product((DigestOfPython, _DigestOfOldNames), DigestOfPython.MINORS, {root, ""}):
        yield kind(minor, values, skipped, directory)


class _DigestOfOldNames(DigestOfPython):
    """A digest includes the names of classes. A value of 0.1 loads under today's name, and so a step has recorded
    either name, depending on whether the workflow has passed the value on before or after its upgrade."""

    def _read(self, value: Any) -> tuple[str, Iterable[Any]]:
        label, (*parts,) = super()._read(value)
        kind, at = (value, -1) if isinstance(value, type) else (type(value), 0)
        if kind.__name__ in RENAMED and kind.__module__.startswith("tiflow."):
            parts[at] = RENAMED[kind.__name__]
        return label, parts
