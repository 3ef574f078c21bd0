"""Keeps a repeated `start` from creating a second job. `jobs.start` answers the repeat from a receipt."""

from msgspec import Struct
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import Call, CallRequest
from tiflow.sched.state.cluster import Receipt, TakenId
from tiflow.sched.state.state import State
from tiflow.spec.idempotency_keys import key_was_reused
from tiflow.spec.model import Millis


class Token(Struct, frozen=True):
    """Identifies one `start`, which a client repeats until it gets an answer.

    A client has one unanswered `start` at a time under each of its names, and numbers them in ascending order. For
    a request with an idempotency key, `client` is that key, and `number` is a digest of the request.
    """

    client: str  #: includes the project, so that one project cannot make the starts of another look repeated
    number: int
    at_ms: Millis  #: log time at which the client first sent the request
    is_idempotency_key: bool = False
    is_of_outbox: bool = False  #: whether that key identifies a row of an outbox; see `Receipt.is_of_outbox`
    derives_id: bool = False  #: whether the job's id comes from that key and the name of its sender


def check_not_forgotten(state: State, request: CallRequest, token: Token, receipt: Receipt | None) -> None:
    """Refuse a request that may have been answered before, if its receipt no longer exists."""
    if receipt is not None and (token.is_idempotency_key or receipt.is_of_outbox):
        raise key_was_reused(receipt.job_id)
    if receipt is not None and token.number < receipt.number:
        raise FailedPrecondition(
            f"job {request.id}: the request is outdated; its client has started a newer job since"
        )
    if receipt is not None:
        return
    if token.is_of_outbox:
        _check_row_not_forgotten(state, token)
        return
    age_ms = state.clock.now_ms - token.at_ms
    if age_ms > state.bounds.repeat_window_ms or token.at_ms < state.cluster_row.receipts_from_ms:
        raise FailedPrecondition(
            f"job {request.id}: the request is {age_ms // 1_000} s old, so the cluster cannot tell whether the job "
            "has already run; check that the clocks of the client and the masters agree"
        )


def _check_row_not_forgotten(state: State, token: Token) -> None:
    if token.at_ms < state.cluster_row.outbox_receipts_from_ms:
        raise InvalidArgument(
            "the row was sent too long ago for the cluster to remember it, so the job may have run already; if so, "
            "delete the row, and otherwise retry with allow_old=true"
        )


def take_id(state: State, request: CallRequest, joined: Call, level: Level) -> None:
    """Reserve the id of a request that has joined another job, so that it can safely be repeated after a timeout."""
    if request.id not in state.index.jobs and request.id not in state.taken_ids:
        check_quota(state, request.project, min(level, Level.RUNNING), sizes.ROW_BYTES)
        check_at_ms = state.clock.now_ms + state.bounds.repeat_window_ms
        by = request.by if state.is_upgraded else ""
        state.taken_ids.put(TakenId(request.id, joined.uid, check_at_ms, request.project, by))


def make_room(state: State, token: Token) -> None:
    """Drop the oldest receipt of a start if there is no room for another. Receipts of outboxes count separately."""
    receipts = state.index.outbox_receipts if token.is_of_outbox else state.index.receipts
    if receipts.size < state.bounds.receipts_max:
        return
    check_at_ms, _, client = receipts.first
    state.receipts.delete(client)

    cluster = state.cluster_row
    written_before_ms = min(check_at_ms - state.bounds.repeat_window_ms, state.clock.now_ms + 1)
    if token.is_of_outbox:
        if written_before_ms > cluster.outbox_receipts_from_ms:
            state.cluster.put(replace(cluster, outbox_receipts_from_ms=written_before_ms))
    elif written_before_ms > cluster.receipts_from_ms:
        state.cluster.put(replace(cluster, receipts_from_ms=written_before_ms))
