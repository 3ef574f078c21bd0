"""The attempt log of a job: a record of what happened to each attempt of its tasks, on which executor, and why.

A step describes a range of tasks. Adjacent tasks with the same event within MERGED_MS share one step, so ten thousand
short tasks have a few hundred steps. Older steps are stored encoded, which takes a fifth of the memory. The oldest
steps are dropped when one log, or all logs together, become too large.
"""

from collections.abc import Iterable, Iterator

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.sched.state.model import AttemptLog, TaskStep
from tiflow.spec.model import Millis

STEPS_PER_BLOCK = 64
MERGED_MS: Millis = 1_000
#: number of recent steps that a new step may merge into, because the events of several executors interleave
MERGED_AMONG = 16
STEP_CHARS = 40  #: approximate size of the numbers of a step

_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(tuple[TaskStep, ...]).decode


def size(steps: Iterable[TaskStep]) -> int:
    """Return the approximate size of steps. It decides which steps are dropped, so it must not depend on their
    encoding, which may differ between releases."""
    return sum(STEP_CHARS + len(one.group) + len(one.executor) + len(one.reason) for one in steps)


def add_steps(log: AttemptLog, steps: Iterable[TaskStep], chars_max: int, *, ended: bool) -> AttemptLog:
    """Add steps to a log, and drop the oldest steps beyond `chars_max`. If the job has `ended`, encode all steps."""
    newest = list(log.newest)
    blocks, omitted, chars = log.blocks, log.omitted, log.chars
    for step in steps:
        if not _merge(newest, step):
            newest.append(step)
    while len(newest) >= 2 * STEPS_PER_BLOCK or (ended and newest):
        blocks = (*blocks, _encode(newest[:STEPS_PER_BLOCK]))
        chars += size(newest[:STEPS_PER_BLOCK])
        del newest[:STEPS_PER_BLOCK]
        while chars > chars_max:
            oldest = _decode(blocks[0])
            omitted, chars, blocks = omitted + len(oldest), chars - size(oldest), blocks[1:]
    return AttemptLog(log.uid, blocks, tuple(newest), omitted, chars)


def without_steps(log: AttemptLog) -> AttemptLog:
    """Return the attempt log with all its steps dropped and counted as omitted."""
    return AttemptLog(log.uid, omitted=log.omitted + sum(1 for _ in steps_of(log)))


def steps_of(log: AttemptLog) -> Iterator[TaskStep]:
    """Yield all steps, oldest first."""
    for block in log.blocks:
        yield from _decode(block)
    yield from log.newest


def steps_of_task(log: AttemptLog, group: str, index: int) -> Iterator[TaskStep]:
    """Yield the steps of a task, oldest first, each narrowed to that one task."""
    for step in steps_of(log):
        if step.group == group and step.start <= index < step.stop:
            yield replace(step, start=index, stop=index + 1)


def last_steps(log: AttemptLog, tasks: Iterable[tuple[str, int]]) -> dict[tuple[str, int], TaskStep]:
    """Return the newest step of each of these tasks (group, index), if it was not dropped. For a task that was
    canceled while it waited, this is the newest step of its last attempt, if it had one."""
    wanted: dict[str, set[int]] = {}
    for group, index in tasks:
        wanted.setdefault(group, set()).add(index)
    found: dict[tuple[str, int], TaskStep] = {}
    for step in steps_of(log):
        if indexes := wanted.get(step.group):
            few = range(step.start, step.stop) if step.stop - step.start < len(indexes) else sorted(indexes)
            keys = ((step.group, i) for i in few if i in indexes and step.start <= i < step.stop)
            found |= {key: step for key in keys if step.executor or key not in found}
    return found


def _merge(newest: list[TaskStep], step: TaskStep) -> bool:
    """Merge a step into one of the newest steps if both describe the same event of adjacent tasks. Return whether it
    was merged."""
    for at in range(len(newest) - 1, max(-1, len(newest) - 1 - MERGED_AMONG), -1):
        old = newest[at]
        if (
            old.stop == step.start
            and (old.kind, old.attempt, old.executor, old.group)
            == (step.kind, step.attempt, step.executor, step.group)
            and (old.reason, old.again) == (step.reason, step.again)
            and step.at_ms - old.at_ms <= MERGED_MS
        ):
            newest[at] = replace(old, stop=step.stop)
            return True
        if old.group == step.group and old.start < step.stop and step.start < old.stop:
            return False  # the steps of a task must remain in order
    return False
