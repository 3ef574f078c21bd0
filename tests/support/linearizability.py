"""A linearizability checker for recorded histories: Wing and Gong's search with Lowe's cache, as in Porcupine.

Keys are independent, so a history is linearizable if the history of each key is (P-compositionality, Horn and
Kroening). The search takes exponential time in the worst case: use less than a hundred operations per key.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Final

from msgspec import Struct

UNKNOWN: Final = float("inf")
STATES_MAX: Final = 200_000


class Operation(Struct):
    """A request of a client and its response. Times are from a common clock of the test; only their order matters.

    `returned` is UNKNOWN if there was no response, or one with an unknown outcome. The operation may then have taken
    effect at any time after `called`, or never. Omit operations that certainly failed from the history.
    """

    key: Hashable
    called: float
    input: Any
    returned: float = UNKNOWN
    output: Any = None


#: (state, input, output) → the next state, or None if the output is impossible; an unknown `output` is None
Step = Callable[[Any, Any, Any], Hashable | None]
#: the operations of a key → its initial state and the step function
Model = Callable[[Sequence[Operation]], tuple[Hashable, Step]]


def growing_list(operations: Sequence[Operation]) -> tuple[Hashable, Step]:
    """Model of a list of unique values. ("append", value) returns the new length, ("read",) a tuple of all values."""
    reads = [one.output for one in operations if one.input[0] == "read" and one.returned != UNKNOWN]
    longest = max(reads, key=len, default=())
    lengths = [one.output for one in operations if one.input[0] == "append" and one.returned != UNKNOWN]
    seen = max([len(longest), *lengths])

    def step(state: Any, asked: Any, answer: Any) -> Hashable | None:
        if asked[0] == "read":
            return state if answer == state else None
        length = len(state) + 1
        if answer not in (None, length):
            return None
        # without these two checks, the search would be exponential in the number of unknown outcomes
        if length > seen:
            return None  # no response depends on this append
        if length <= len(longest) and longest[length - 1] != asked[1]:
            return None  # contradicts a later read
        return (*state, asked[1])

    return (), step


def register(_: Sequence[Operation]) -> tuple[Hashable, Step]:
    """Model of a register with the initial value 0. ("write", value) returns anything, ("read",) the value."""

    def step(state: Any, asked: Any, answer: Any) -> Hashable | None:
        if asked[0] == "write":
            return asked[1]
        return state if answer == state else None

    return 0, step


def find_anomaly(history: Iterable[Operation], model: Model) -> list[Operation] | None:
    """Return the operations of a key whose history is not linearizable, sorted by `called`, or None if there is none.

    Raises RuntimeError if the search for a key exceeds STATES_MAX states.
    """
    by_key: dict[Hashable, list[Operation]] = defaultdict(list)
    for operation in history:
        if operation.returned != UNKNOWN or operation.input[0] != "read":  # a read without a response proves nothing
            by_key[operation.key].append(operation)
    for _, operations in sorted(by_key.items(), key=lambda item: str(item[0])):
        operations.sort(key=lambda operation: operation.called)
        if not _is_linearizable(operations, *model(operations)):
            return operations
    return None


def picture(operations: list[Operation]) -> str:
    """Format operations for an error message, with one line each: start, end, input and output."""
    lines = []
    for one in operations:
        end = "?" if one.returned == UNKNOWN else f"{one.returned:g}"
        lines.append(f"  {one.called:>8g} … {end:<8} {one.input} → {one.output}")
    return "\n".join(lines)


def _is_linearizable(operations: list[Operation], initial: Hashable, step: Step) -> bool:
    count = len(operations)
    must = sum(1 << place for place, one in enumerate(operations) if one.returned != UNKNOWN)
    visited: set[tuple[int, Hashable]] = set()
    stack: list[tuple[int, Hashable]] = [(0, initial)]
    while stack:
        done, state = stack.pop()
        if done & must == must:
            return True
        left = [place for place in range(count) if not done >> place & 1]
        # an operation that was called after another one had returned must come after it
        horizon = min(operations[place].returned for place in left)
        next_ones = [place for place in left if operations[place].called <= horizon]
        for place in sorted(next_ones, key=lambda place: -operations[place].returned):
            one = operations[place]
            after = step(state, one.input, one.output)
            node = (done | 1 << place, after)
            if after is not None and node not in visited:
                visited.add(node)
                stack.append(node)
        if len(visited) > STATES_MAX:
            raise RuntimeError(f"the history of a key is too long to check: {count} operations")
    return False
