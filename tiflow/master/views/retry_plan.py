"""Describes the retry of a workflow: which steps it keeps, and which steps it repeats with which keys.

Nothing here or elsewhere proposes a step from which to repeat. Only the user knows which steps undo other steps.
"""

from collections import Counter

from tiflow.master.translation.outcomes import TASK_FAILURES
from tiflow.master.workflows.repairs import Plan, WorkflowRepair, path_text, version_of
from tiflow.sched.actions.repairs import repeated_steps
from tiflow.sched.state.calls import Phase
from tiflow.sched.state.parts import Step
from tiflow.sched.state.state import State
from tiflow.spec.steps import CALL, CANCELED, CONTINUE, END, JOB
from tiflow.views.records import Repair

LISTED_MAX = 10  #: of the steps in one line; more steps are counted by name
ARGUMENT_CHARS_MAX = 60
CAUTION = (
    "A step is repeated only if the workflow reaches it again, and then with the arguments of that time. "
    "Nothing is rolled back. If a repeated step has undone a kept step, repeat from that kept step instead."
)


def describe_retry(state: State, plan: Plan) -> Repair:
    lines: list[str] = []
    new_keys = 0
    signals: set[str] = set()
    for position, change in enumerate(plan):
        assert change.preview is not None
        rewind = change.move.rewind
        renewed = _renewed(state, change)
        new_keys += len(renewed)
        chosen = repeated_steps.Selection(rewind, repeated_steps.last_steps(state, change.move.job.uid))
        signals |= {row.spec.name for row in change.preview.repeated if row.signal and not chosen.is_unclaimed(row)}
        if position == 0 or rewind.from_step or rewind.child_step:  # other children only repeat their failures
            lines += _lines(state, change, renewed)
    if any(change.move.rewind.from_step for change in plan):
        lines.append(CAUTION)

    move = plan[0].move
    previous = version_of(state, move.job)
    first = move.rewind.child_step or move.rewind.from_step
    return Repair(
        move.version or previous, previous, first, new_keys, tuple(sorted(signals)), tuple(lines), move.digest
    )


def _renewed(state: State, change: WorkflowRepair) -> set[int]:
    """Return the numbers of the steps that a retry repeats with new idempotency keys."""
    assert change.preview is not None
    job = change.move.job
    renewals = state.workflows[job.uid].renewals
    numbers = {row.number for row in change.preview.renewed}
    for row in change.preview.repeated:
        if row.spec.kind != CALL or row.number in numbers:
            continue
        generation = sum(renewal.includes(row.spec) for renewal in renewals)
        if job.phase is Phase.SUCCEEDED or generation > row.spec.generation:
            numbers.add(row.number)
    return numbers


def _lines(state: State, change: WorkflowRepair, renewed: set[int]) -> list[str]:
    assert change.preview is not None
    repeated = change.preview.repeated
    groups = {
        "Kept": change.preview.kept,
        "Repeated with the same idempotency keys": [row for row in repeated if row.number not in renewed],
        "Repeated with new idempotency keys": [row for row in repeated if row.number in renewed],
    }
    lines = []
    for title, rows in groups.items():
        shown = [row for row in rows if row.spec.kind not in (END, CANCELED, CONTINUE)]
        if len(shown) > LISTED_MAX:
            first, last = (path_text(state, change.move.job, row.number) for row in (shown[0], shown[-1]))
            lines.append(f"{title}: {len(shown):,} steps between {first} and {last}: {_counts(shown)}")
        elif shown:
            lines.append(f"{title}: {', '.join(_label(state, change, row, renewed) for row in shown)}")
    return lines


def _label(state: State, change: WorkflowRepair, row: Step, renewed: set[int]) -> str:
    label = f"{path_text(state, change.move.job, row.number)} {_call(row)}"
    if row.spec.kind == JOB and row.number in renewed:
        return f"{label} (from its beginning)"
    if row.outcome is not None and row.outcome.code in TASK_FAILURES:
        return f"{label} (failed)"
    return label


def _name(row: Step) -> str:
    if row.spec.kind == CALL:
        return row.spec.name
    return f"{row.spec.kind} {row.spec.name}".rstrip()


def _call(row: Step) -> str:
    arguments = row.spec.arguments
    if not arguments:
        return _name(row)
    if len(arguments) > ARGUMENT_CHARS_MAX:
        arguments = arguments[:ARGUMENT_CHARS_MAX] + "…"
    return f"{_name(row)}({arguments})"


def _counts(rows: list[Step]) -> str:
    counts = Counter(map(_name, rows))
    listed = [f"{name} ({count:,})" for name, count in counts.most_common(LISTED_MAX)]
    if len(counts) > LISTED_MAX:
        listed.append("others")
    return ", ".join(listed)
