"""The origin and the format of the cluster, its holds, its last backup, and the acknowledgements of failures."""

from msgspec.structs import replace

from tiflow.compat import releases
from tiflow.errors import FailedPrecondition
from tiflow.sched.state import cluster
from tiflow.sched.state.cluster import Acknowledgement, Hold, LastBackup, Subject
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis


def set_origin(state: State, origin: str) -> None:
    """Set the value from which all idempotency keys of a new cluster derive, unless it is already set."""
    if not state.cluster_row.origin:
        state.cluster.put(replace(state.cluster_row, origin=origin))


def name_history(state: State) -> None:
    """Give an id to the cluster's `History` that a restore has begun. This must precede the first lease."""
    histories = state.cluster_row.histories
    if not histories or histories[-1].id:
        return
    clock = state.clock
    named = replace(
        histories[-1],
        id=f"{clock.wall_ms:x}",
        first_fence=state.next_uid,
        named_at_measured_ms=clock.measured_ms,
    )
    state.cluster.put(replace(state.cluster_row, histories=(*histories[:-1], named)))


def begin_cluster(state: State, format: int, cluster_id: str) -> None:
    """Write the first entry of a cluster, in the newest format that all its masters support."""
    if state.revision == 0:
        state.cluster.put(replace(state.cluster_row, format=format))
    set_origin(state, cluster_id)


def raise_format(state: State, format: int) -> None:
    """Finalize an upgrade, and allow rows up to this format. A lower format is ignored.

    A master that does not know the format stops, so the caller must first check the releases of all masters.
    """
    if format > cluster.FORMAT:
        raise FailedPrecondition(f"format = {format}: the leader supports only up to {cluster.FORMAT}; upgrade it")
    if old := old_executors(state, format):  # one has registered since the caller's check
        raise FailedPrecondition(f"executor {old[0]} runs an older release; upgrade it, then try again")
    if format > state.cluster_row.format:
        state.cluster.put(replace(state.cluster_row, format=format))


def old_executors(state: State, format: int = cluster.FORMAT) -> tuple[str, ...]:
    """Return the names of the live executors whose release lacks a format. An executor that is only reconnecting
    counts too, because a new leader has no sessions at first."""
    if format <= state.cluster_row.format:
        return ()
    alive = (state.executors[uid] for uid in state.index.executors.values())
    return tuple(sorted(executor.name for executor in alive if releases.is_older(executor.version, format)))


def extend_hold(state: State, left_ms: Millis, masters: tuple[str, ...] = ()) -> Hold:
    """Begin or extend the period in which executors keep their calls without a leader, and return it. It never
    shrinks, because executors have leases for its full length. Without `masters`, it keeps its addresses."""
    old = state.cluster_row.hold or Hold(0, 0)
    hold = Hold(state.revision + 1, max(old.left_ms, left_ms), masters or old.masters)
    state.cluster.put(replace(state.cluster_row, hold=hold))
    return hold


def count_down_hold(state: State, revision: int, left_ms: Millis) -> None:
    """Record the time left in which executors keep calls without a leader; 0 ends it. A newer revision is kept."""
    hold = state.cluster_row.hold
    if hold is None or hold.revision != revision:
        return
    if left_ms:
        state.cluster.put(replace(state.cluster_row, hold=replace(hold, left_ms=min(hold.left_ms, left_ms))))
    else:
        state.cluster.put(replace(state.cluster_row, hold=None))


def record_backup(state: State, last: LastBackup) -> None:
    state.cluster.put(replace(state.cluster_row, last_backup=last))


def acknowledge(state: State, subject: Subject, revision: int, by: str = "") -> None:
    """Record that a user has seen the failures of a subject up to a revision. The higher revision wins."""
    revision = min(revision, state.revision)  # nobody can have seen a failure that is not committed
    known = state.acknowledgements.get(subject)
    if known is not None and known.revision >= revision:
        return
    if known is None and len(state.acknowledgements) >= state.bounds.acknowledgements_max:
        oldest = min(state.acknowledgements.values(), key=lambda row: row.at_ms)
        state.acknowledgements.delete(oldest.subject)
    state.acknowledgements.put(Acknowledgement(subject, revision, by, state.clock.wall_ms))
