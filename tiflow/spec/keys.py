"""Idempotency keys and fencing tokens, which other systems store. Decision 55 has the reasons.

A key is a hash of the key above it and of one element of a path. It contains no uid, revision or time of submission,
because a restored cluster assigns those again. The paths are a part of the format:

    origin of the cluster ─┬─ project, "job", id, token        a submitted job
                           ├─ project, "run", schedule, time   a run of a schedule
                           └─ project, "trigger", schedule, token
    key of a job ──────────┬─ `StepSpec.path`                  a step; a child job has the key of its step
                           ├─ "task", group, index             a task of an ordinary job
                           ├─ "task", group, `item_key`        the same, with `GroupSpec.keys_by_item`
                           └─ outcome, count                   a follow-up

The fencing token of an attempt is the id of its placement. Ids count up in the replicated state. A state may have
lost its newest part, so each leader first raises the counter to its wall clock in microseconds.
"""

from hashlib import sha256

from msgspec import Raw, msgpack

KEY_CHARS = 32
#: Reached in the year 2246. It leaves room for 2^48 placements below 2^53, up to which JavaScript counts exactly.
FIRST_FENCE_MAX = (1 << 53) - (1 << 48)
FENCES_PER_MS = 1_000


def derive_key(above: str, *path: str | int) -> str:
    """Return a key of KEY_CHARS hexadecimal digits."""
    return sha256(msgpack.encode((above, *path))).hexdigest()[:KEY_CHARS]


def item_key(item: bytes | Raw) -> str:
    """Return what identifies an encoded item. Its task gets this in TIFLOW_ITEM_KEY."""
    return sha256(item).hexdigest()[:KEY_CHARS]


def first_fence(wall_ms: int) -> int:
    """Return a number above all fencing tokens that any cluster has issued before this time."""
    return min(wall_ms * FENCES_PER_MS, FIRST_FENCE_MAX)
