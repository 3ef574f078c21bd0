"""A digest of all applied commands, which masters use to compare their states.

The digest of a command includes the previous digest, so a difference stays visible until the state is replaced. The
digest is computed from numbers that the handlers changed, and not from the encoded state, which may differ between
releases. The choice of these numbers is part of the format.
"""

from zlib import crc32

from msgspec import msgpack

from tiflow.sched.state.commit import State
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.schema import PLAIN_TABLES

_encode = msgpack.Encoder().encode


def next_digest(state: State, draft: Draft | None) -> int:
    """Return the digest after a command. `draft` holds its committed changes, or is None if the command was
    rejected."""
    if draft is None:
        return crc32(b"refused", state.digest)
    numbers: list[int] = [
        state.revision,
        state.next_placement,
        state.memory_bytes,
        state.attempt_log_chars,
        len(state.jobs),
        len(state.deferred),
        len(state.placements),
        len(state.retries),
        len(state.results),
    ]
    for job in draft.jobs.values():
        numbers += (job.uid, job.started_at_ms, job.ended_at_ms, job.result_rows, job.paused)
    for group in draft.groups.values():
        numbers += (group.uid, group.position, group.cursor, group.running, group.blocked, group.attempts)
        numbers += (group.succeeded, group.failed, group.revoked, group.held)
    for table in draft.changed_tables():
        rows = getattr(draft, table)
        numbers += (len(rows), len(getattr(state, table)))
        for name in PLAIN_TABLES[table].digest:
            numbers += [getattr(row, name) for row in rows.values() if row is not None]
    numbers += draft.orders.values()
    if draft.archived:
        numbers.append(state.archived)
    return crc32(_encode(numbers), state.digest)
