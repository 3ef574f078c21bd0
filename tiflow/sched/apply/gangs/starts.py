"""Handlers that place gangs as a whole, and that record which executors are ready to start their members."""

from collections.abc import Iterable

from msgspec.structs import replace

from tiflow.base.values import parse_address
from tiflow.sched.apply.tasks import place_tasks, with_uid
from tiflow.sched.state.commands import JoinGang, PlaceTasks
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Placement
from tiflow.sched.state.rounds import Round
from tiflow.sched.state.tables import GroupKey, Tables


def place_with_gangs(draft: Draft, command: PlaceTasks) -> tuple[Placement, ...]:
    """Apply a plan like `place_tasks`, but skip any gang for which the plan does not place every member."""
    state = draft.state
    places = with_uid(state, command)
    gangs = {(place.uid, place.group) for place in places if state.is_gang((place.uid, place.group))}
    if not gangs:
        return place_tasks(draft, command)
    # Once a gang is dropped, other places may fit and take the room of a later gang, so the trial is repeated.
    while dropped := gangs - _whole_gangs(state, place_tasks(Draft(state), command)).keys():
        gangs -= dropped
        places = tuple(place for place in places if (place.uid, place.group) not in dropped)
        command = replace(command, places=places)
    placed = place_tasks(draft, command)
    for key, placements in _whole_gangs(state, placed).items():
        first, ids = placements[0], tuple(placement.id for placement in placements)
        draft.rounds[key] = Round(key, first.attempt, first.failures, first.lost_on, unready=ids)
    return placed


def _whole_gangs(state: Tables, placed: Iterable[Placement]) -> dict[GroupKey, list[Placement]]:
    """Return the placements of each gang whose members are all in `placed`."""
    found: dict[GroupKey, list[Placement]] = {}
    for placement in placed:
        found.setdefault((placement.uid, placement.group), []).append(placement)
    return {
        key: placements
        for key, placements in found.items()
        if state.is_gang(key) and sum(one.left.bit_count() for one in placements) == state.groups[key].count
    }


def join_gang(draft: Draft, command: JoinGang) -> None:
    state = draft.state
    placement = state.placements.get(command.placement)
    if placement is None:
        return
    key = (placement.uid, placement.group)
    round = state.rounds.get(key)
    if round is None or placement.id not in round.unready:
        return
    if placement.start == 0:
        host, _ = parse_address(state.executors[placement.executor].address, "address")
        round = replace(round, host=host, port=command.port)
    draft.rounds[key] = replace(round, unready=tuple(id for id in round.unready if id != placement.id))
    draft.groups[key] = state.groups[key]  # mark the job as changed, which wakes the requests that wait for the round
