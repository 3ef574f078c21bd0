"""The declarations in `schema` drive drafts, commits, snapshots and the digest."""

from typing import Any

import pytest
from msgspec import NODEFAULT, structs

from tiflow.sched.state.commit import State
from tiflow.sched.state.digest import next_digest
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Bucket
from tiflow.sched.state.schema import PLAIN_TABLES, Values
from tiflow.sched.state.snapshot import decode_head, decode_state, encode_state
from tiflow.spec.limits import LimitSpec
from tiflow.spec.model import JobSpec

each_table = pytest.mark.parametrize("table", PLAIN_TABLES)


def a_row(table: str, number: int) -> Any:
    """Return a row whose required fields are made from the number."""
    record = PLAIN_TABLES[table].record
    samples = {int: number, bool: True, str: f"name-{number}", JobSpec: JobSpec("", ())}
    samples |= {LimitSpec: LimitSpec("a"), Bucket: ("p:a", str(number)), tuple[int, str]: (number, "g")}
    samples[tuple[str, str, str]] = ("job", str(number), "failed")
    required = [one for one in structs.fields(record) if one.default is NODEFAULT is one.default_factory]
    return record(**{one.name: samples.get(one.type, ()) for one in required})


def key_of(table: str, row: Any) -> Any:
    return getattr(row, PLAIN_TABLES[table].key)


def write(state: State, table: str, rows: dict[Any, Any]) -> Draft:
    draft = Draft(state)
    getattr(draft, table).update(rows)
    state.commit(draft)
    return draft


def restored(state: State) -> State:
    return decode_state(b"".join(encode_state(state)))


@each_table
def test_rows_are_committed_and_restored_in_order_and_can_be_deleted(table: str):
    state, rows = State(), [a_row(table, number) for number in (2, 1, 3)]
    write(state, table, {key_of(table, row): row for row in rows})
    assert list(getattr(restored(state), table).values()) == rows

    write(state, table, {key_of(table, rows[1]): None})
    assert list(getattr(restored(state), table).values()) == [rows[0], rows[2]]


@each_table
def test_the_digest_covers_a_write(table: str):
    state, row = State(), a_row(table, 1)
    without_row = next_digest(state, write(state, table, {}))

    assert next_digest(state, write(state, table, {key_of(table, row): row})) != without_row


def test_values_reach_the_state_only_with_a_commit_and_are_in_snapshots():
    state = State()
    draft = Draft(state)
    draft.next_placement, draft.revision = 7, 9
    assert state.next_placement == Values().next_placement

    state.commit(draft)

    assert (restored(state).next_placement, restored(state).revision) == (7, 9)
    assert decode_head(b"".join(encode_state(state))).revision == 9


def test_each_undeclared_attribute_of_the_state_is_encoded_by_hand_or_is_an_index():
    """If this fails, declare the new attribute in `schema`, or add it to `snapshot` and to this list."""
    by_hand = {"jobs", "groups", "placements", "ended", "retries", "results", "steps"}
    by_hand |= {"archived_jobs", "unarchiving", "deferred"}
    indexes = State.__new__(State)
    indexes.deferred = State().deferred
    indexes._clear_indexes()
    del indexes.deferred

    assert vars(State()).keys() - vars(indexes).keys() == by_hand
