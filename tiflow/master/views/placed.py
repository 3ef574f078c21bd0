"""What occupies an executor: its placed tasks, and the reservations for waiting tasks."""

from collections import defaultdict
from collections.abc import Iterator

from tiflow.base import bitsets
from tiflow.master.sessions.session import Session
from tiflow.master.views.values import work_text
from tiflow.sched.plan.reservations import Reservations
from tiflow.sched.state.model import Placement
from tiflow.sched.state.room import UNLIMITED
from tiflow.sched.state.tables import Tables
from tiflow.security.principal import Principal
from tiflow.spec.model import Millis
from tiflow.views.attempts import PlacedTask
from tiflow.views.records import ReservedRoom


def placed_tasks(
    state: Tables, session: Session | None, ids: list[int], principal: Principal, start: tuple[int, int]
) -> Iterator[PlacedTask]:
    """Yield the visible tasks of these placements, from (placement, index) on. The state may change in between."""
    for id in ids:
        placement = state.placements.get(id)
        if placement and id >= start[0] and principal.sees(state.jobs[placement.job_id].spec.project):
            yield from _tasks_of(state, session, placement, start)


def _tasks_of(
    state: Tables, session: Session | None, placement: Placement, start: tuple[int, int]
) -> Iterator[PlacedTask]:
    spec = state.placed_spec(placement)
    work = work_text(spec.work)
    for index in (index for run in bitsets.runs(placement.left, placement.start) for index in range(*run)):
        if (placement.id, index) < start:
            continue
        usage = None
        if session is not None:
            usage = next(session.usage.of_tasks(placement, spec.resources, range(index, index + 1)), None)
        yield PlacedTask(
            job_id=placement.job_id,
            group=placement.group,
            index=index,
            attempt=placement.attempt,
            state="running" if bitsets.has_bit(placement.started, index - placement.start) else "placed",
            placed_at_ms=placement.placed_at_ms,
            placement=placement.id,
            work=work,
            requested=spec.resources,
            usage=usage,
            image=spec.image,
            gang_size=spec.count if spec.gang else 0,
            preemptible=spec.preemptible,
        )


def reserved_rooms(
    state: Tables, reservations: Reservations, principal: Principal, now_ms: Millis
) -> dict[str, list[ReservedRoom]]:
    """Return the reservations by the uid of their executor. `now_ms` is log time."""
    rooms = defaultdict(list)
    for reservation in reservations.held:
        job = next(filter(None, (state.job_of(uid) for uid, _ in reservation.groups)), None)
        if job is None:
            continue
        job_id = job.id if principal.sees(job.spec.project) else ""
        for uid, share in reservation.shares.items():
            resources = {name: need * share.tasks for name, need in reservation.shape.needs}
            free_in_ms = max(0, share.start_ms - now_ms) if share.start_ms < UNLIMITED else None
            rooms[uid].append(ReservedRoom(job_id, share.tasks, resources, free_in_ms))
    return rooms
