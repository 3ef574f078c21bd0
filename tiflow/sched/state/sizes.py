"""How much each row counts against the memory quota of its project: its data, and about what its objects take."""

from tiflow.sched.state.access import Secret
from tiflow.sched.state.calls import Call, Outcome
from tiflow.sched.state.parts import Chunk, Input, KeptLog, Page, Published, Signal, Step

CALL_BYTES = 1_000
#: CALL_BYTES includes one attempt with a message of this length, so a call costs the same while it waits for a retry.
INCLUDED_MESSAGE_CHARS = 200
ROW_BYTES = 500  #: any other row
RECORD_BYTES = 200  #: an attempt, a note, an outcome or a blob within a row
VALUE_BYTES = 40


def history_bytes(call: Call) -> int:
    """Return the memory that a call's past attempts, notes and outcome count against its project's quota."""
    size = 0
    for attempt in call.attempts:
        size += RECORD_BYTES + len(attempt.message)
    size = max(0, size - RECORD_BYTES - INCLUDED_MESSAGE_CHARS)
    for note in call.notes:
        size += RECORD_BYTES + len(note.text) + outcome_bytes(note.failure)
    return size + outcome_bytes(call.outcome)


def outcome_bytes(outcome: Outcome | None) -> int:
    if outcome is None:
        return 0
    size = RECORD_BYTES * (1 + len(outcome.blobs)) + len(outcome.message)
    return size + VALUE_BYTES * len(outcome.values) + sum(map(len, outcome.values))


def step_bytes(step: Step) -> int:
    spec = step.spec
    size = ROW_BYTES + len(spec.name) + len(spec.line) + len(spec.arguments or "") + len(spec.argument_digests)
    size += VALUE_BYTES * (len(spec.needs) + len(spec.unclaimed))
    if spec.round_arguments is not None:
        names = [*spec.round_arguments.keywords, *(name for name, _ in spec.round_arguments.classes)]
        size += RECORD_BYTES + VALUE_BYTES * len(names) + sum(map(len, names))
    for attempt in step.attempts:
        size += RECORD_BYTES + len(attempt.message)
    return size + outcome_bytes(step.outcome)


def signal_bytes(signal: Signal) -> int:
    return ROW_BYTES + len(signal.value) + len(signal.reply)


def published_bytes(row: Published) -> int:
    return ROW_BYTES + VALUE_BYTES * len(row.values) + sum(map(len, row.values))


def log_bytes(row: KeptLog) -> int:
    return ROW_BYTES + sum(RECORD_BYTES + len(end.data) for end in row.streams)


def secret_bytes(secret: Secret) -> int:
    return ROW_BYTES + len(secret.sealed)


def input_bytes(row: Input) -> int:
    return ROW_BYTES + outcome_bytes(row.outcome)


def chunk_bytes(chunk: Chunk) -> int:
    return ROW_BYTES + len(chunk.succeeded) + len(chunk.failed) + VALUE_BYTES * len(chunk.pages)


def page_bytes(page: Page) -> int:
    size = ROW_BYTES + RECORD_BYTES * (len(page.blobs) + len(page.copies))
    return size + VALUE_BYTES * len(page.results) + sum(map(len, page.results))
