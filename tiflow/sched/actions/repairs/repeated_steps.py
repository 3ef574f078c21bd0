"""Decides which steps a retry repeats, and which of them get new idempotency keys.

A plain retry keeps all outcomes, except for the failures and timeouts to which the function has not reacted with
further steps. The END step lists those to which it has reacted. Steps that were interrupted are repeated too, and all
repeated steps keep their keys. A step that an async function has canceled is repeated together with the likely cause:
the cancellation of the job, or a failure or a timeout that is repeated.

A retry from a step also repeats that step and all later steps, and the earlier steps that these have canceled. Among
the later steps, those that have succeeded get new keys. If the step is in a child, each ancestor has a plain
retry that also continues that child.
"""

from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from tiflow.errors import ResourceExhausted
from tiflow.sched.actions.lookup import newest_step
from tiflow.sched.state.calls import Code
from tiflow.sched.state.parts import Rewind, Step, WorkflowRow
from tiflow.sched.state.state import State
from tiflow.spec.steps import AWAIT, CALL, CANCELED, END, JOB, SEND, SLEEP, Renewal, StepSpec

RENEWALS_MAX = 1_000  #: a replay compares each step with all renewals of its workflow
USED_KEYS_MAX = 2_000  #: they must fit into one reply
_LAST_STEPS = 3  #: enough for END, the position of a cancellation, and the newest step that the function has taken


def last_steps(state: State, uid: int) -> list[Step]:
    """Return the last few steps of a workflow, in ascending order. They tell how its function has ended."""
    steps: list[Step] = []
    step = newest_step(state, uid)
    while step is not None and len(steps) < _LAST_STEPS:
        steps.insert(0, step)
        step = newest_step(state, uid, below=step.number)
    return steps


def cleanup_step(state: State, uid: int) -> StepSpec | None:
    """Return the newest step that a function began after `Canceled`. Such a step may have undone earlier steps."""
    # A step that was cut short in the workflow's own process has no row, but may have had its effect.
    for step in (newest_taken(last_steps(state, uid)), state.workflows[uid].local_step):
        if step is not None and step.spec.is_cleanup:
            return step.spec
    return None


def newest_taken(last: Sequence[Step]) -> Step | None:
    """Return the newest of a workflow's last steps that is not the marker of its end or of its cancellation."""
    return next((step for step in reversed(last) if step.spec.kind not in (END, CANCELED)), None)


class Selection:
    """Decides which steps the retry of a workflow repeats, step by step, so that a chore can work in slices."""

    def __init__(self, rewind: Rewind, last: Sequence[Step]) -> None:
        self._rewind = rewind
        self._newest_number = last[-1].number if last else 0
        self._newest_taken = newest_taken(last)
        self._unclaimed: frozenset[int] = frozenset()
        self._reacted_to: frozenset[int] | None = None  #: None if the function may have reacted to any step
        if last and last[-1].spec.kind == END:
            end = last[-1]
            self._unclaimed = frozenset(end.spec.unclaimed)
            if not _has_succeeded(end) and not end.spec.is_full:
                self._reacted_to = frozenset(end.spec.needs)

    def repeats(self, step: Step, *, has_lost_input: bool) -> bool:
        """Whether the retry deletes and repeats a step. `has_lost_input` says that a step it needs is deleted."""
        spec, outcome = step.spec, step.outcome
        if self.is_later(step.number):
            return not spec.begins_round  # that step holds the arguments
        if step.number == self._rewind.child_step or spec.kind in (END, CANCELED):
            return True
        if outcome is None:
            return spec.kind != SLEEP or spec.is_timeout  # a sleep continues, but a timeout starts again
        if outcome.code is Code.OWNER_CANCELED and spec.kind != AWAIT:
            return True
        if outcome.is_failed_cleanup and spec.kind == CALL and not step.canceled_by:  # it was stopped with its job
            return True
        if step.is_abandoned and outcome.code is not Code.SUCCEEDED:
            return self.is_later(step.canceled_by) or self._may_lose_its_cause(step)
        was_canceled = outcome.code is Code.FUTURE_CANCELED or (outcome.is_failed_cleanup and step.canceled_by)
        if was_canceled and spec.kind != AWAIT:
            # this time, the function may not cancel it or its input
            return self.is_later(step.canceled_by) or (has_lost_input and not step.canceled_by)
        if outcome.code is Code.SUCCEEDED:
            return spec.is_timeout and (step == self._newest_taken or self._is_ignored(step))
        return self._is_ignored(step) or (has_lost_input and not step.attempts)

    def renews(self, step: Step) -> bool:
        """Whether a repeated step gets a new idempotency key. A call that has failed may still have had its effect,
        which must not be repeated, so such a call keeps its key."""
        if not self.is_later(step.number) or step.spec.kind == AWAIT:
            return False
        return bool(step.job_id) or (step.spec.kind in (CALL, SEND) and _has_succeeded(step))

    def is_unclaimed(self, step: Step) -> bool:
        """Whether the function has not seen the signal of a step, so that the signal must be delivered again."""
        return step.number in self._unclaimed or step.newest_at_end >= self._newest_number

    def is_later(self, number: int) -> bool:
        return 0 < self._rewind.from_step <= number

    def _may_lose_its_cause(self, abandoned: Step) -> bool:
        """Whether a retry may remove the reason, such as a timeout, for which an async workflow has canceled a step.

        The replay might then need the step's result. The answer is False if a later step may rely on the
        cancellation.
        """
        newest = self._newest_taken
        if newest is None or abandoned.canceled_by > newest.number:  # the job was canceled
            return True
        if abandoned.canceled_by < newest.number:
            return False
        return newest.spec.is_timeout or self._reacted_to is None or self._is_ignored(abandoned)

    def _is_ignored(self, step: Step) -> bool:
        return self._reacted_to is not None and step.number not in self._reacted_to


def _has_succeeded(step: Step) -> bool:
    return step.outcome is not None and step.outcome.code is Code.SUCCEEDED


def with_renewals(renewals: Sequence[Renewal], steps: Iterable[Step]) -> tuple[Renewal, ...]:
    """Return the ranges of steps that get new idempotency keys, extended by these steps. Adjacent ranges merge."""
    result = list(renewals)
    positions = {(renewal.series, renewal.stop): position for position, renewal in enumerate(result)}
    for step in steps:
        series, ordinal = step.spec.series, step.spec.ordinal
        position = positions.pop((series, ordinal), len(result))
        if position == len(result):
            result.append(Renewal(series, ordinal, ordinal))
        result[position] = replace(result[position], stop=ordinal + 1)
        positions[series, ordinal + 1] = position
    return tuple(result)


def note_keys(state: State, uid: int, rewind: Rewind, specs: Sequence[StepSpec]) -> None:
    """Remember the arguments with which calls have first had their keys, so that no others get these keys."""
    if not specs or not state.is_upgraded:
        return
    progress = state.workflows[uid]
    used = {spec.path: spec for spec in progress.used_keys}
    for spec in specs:
        short = replace(spec, line="", needs=(), arguments=None)
        if 0 < rewind.from_step <= max(spec.needs, default=0):  # a digest lacks the values of futures
            used[spec.path] = replace(short, digest=0, argument_digests=b"")
        used.setdefault(spec.path, short)
    state.workflows.put(replace(progress, used_keys=tuple(used.values())[:USED_KEYS_MAX]))


class Preview(Struct, frozen=True):
    """What a retry will do with the steps of one workflow. All lists are sorted by the numbers of the steps."""

    kept: list[Step]
    repeated: list[Step]
    renewed: list[Step]  #: the repeated steps that get new keys
    #: The repeated steps whose children continue. New code must take these steps as well as `kept`, and the leader
    #: previews each child in turn.
    continued: list[Step]


def preview(progress: WorkflowRow, steps: Sequence[Step], rewind: Rewind) -> Preview:
    """Return which steps of a workflow a retry would keep and repeat. The steps must be sorted by number.

    This takes time in proportion to the number of steps. It reads only frozen rows, from the state or the archive, so
    the leader can call it in a thread.

    Raises:
        ResourceExhausted: Too many steps would get new keys.
    """
    chosen = Selection(rewind, steps[-_LAST_STEPS:])
    kept: dict[int, Step] = {}
    repeated = []
    for step in steps:
        if chosen.repeats(step, has_lost_input=any(number not in kept for number in step.spec.needs)):
            repeated.append(step)
        else:
            kept[step.number] = step
    renewed = [step for step in repeated if chosen.renews(step)]
    if len(with_renewals(progress.renewals, renewed)) > RENEWALS_MAX:
        raise ResourceExhausted(
            f"a workflow cannot repeat more than {RENEWALS_MAX} ranges of steps with new keys; start a new job"
        )
    children = [step for step in repeated if step.spec.kind == JOB and step.job_id]
    continued = [step for step in children if not chosen.is_later(step.number)]
    return Preview(list(kept.values()), repeated, renewed, continued)
