"""Idempotency keys and fencing tokens, which other systems store. See decisions/jobs.md.

A key is a hash of its parent key and a path. If a restored cluster may create a job a second time, the job's path
contains no uid, revision or submission time, because these values would differ. The paths are part of the format:

    origin of the cluster ─┬─ uid                              a submitted job, or a run that was started by hand
                           ├─ idempotency key, digest          the same, if its request has an idempotency key
                           └─ project, "run", schedule, time   a run of a schedule
    key of a job ──────────┬─ `StepSpec.path`                  a step; a child job has the key of its step
                           ├─ "task", index                    a task of an ordinary job
                           ├─ "task", `item_key`               the same, with `TaskSpec.keys_by_item`
                           └─ outcome, count                   a follow-up

The fencing token of an attempt is the fence of its lease. Fences increase in the replicated state. Because the
state may have lost its newest changes, each new leader first raises the counter to its wall clock in microseconds.
"""

from hashlib import sha256

from msgspec import Raw, msgpack

from tiflow.errors import AlreadyExists, FailedPrecondition

KEY_CHARS = 32
#: Reached in the year 2246. It leaves room for 2^48 leases below 2^53, up to which JavaScript counts exactly.
FIRST_FENCE_MAX = (1 << 53) - (1 << 48)
FENCES_PER_MS = 1_000


def derive_key(above: str, *path: str | int) -> str:
    """Return a key of KEY_CHARS hexadecimal digits."""
    return sha256(msgpack.encode((above, *path))).hexdigest()[:KEY_CHARS]


def keyed_token(key: str, digest: int) -> str:
    """Return the token of a start that has an idempotency key of KEY_CHARS hexadecimal digits."""
    return f"{key}={digest}"


def keyed_id(prefix: str, token: str) -> str:
    """Return the id by which the job of a `keyed_token` is found after the receipt of its start has been dropped."""
    return f"{prefix}-{token[:20]}"


def outbox_token(row_id: str) -> str:
    """Return the token of a start whose idempotency key is a row of an outbox."""
    return f"{derive_key('outbox', row_id)}@0"


def item_key(item: bytes | Raw) -> str:
    """Return the identifier of an encoded item. The item's task receives it in TIFLOW_ITEM_KEY."""
    return sha256(item).hexdigest()[:KEY_CHARS]


def first_fence(wall_ms: int) -> int:
    """Return a number above all fencing tokens that any cluster has issued before this time."""
    return min(wall_ms * FENCES_PER_MS, FIRST_FENCE_MAX)


def key_was_reused(job_id: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"this idempotency key was already used for job {job_id} with a different request, so nothing was started; "
        "repeat that request unchanged, or use a new key for new work"
    )


def id_is_taken(job_id: str, difference: str = "") -> AlreadyExists:
    return AlreadyExists(
        f'job {job_id} already exists{difference}; get it with client.job("{job_id}") or `tiflow job get {job_id}`. '
        "To start a second job, use another id, or delete the first job after it has ended"
    )


def id_was_canceled(job_id: str) -> AlreadyExists:
    return id_is_taken(job_id, ", and was canceled or is being stopped")
