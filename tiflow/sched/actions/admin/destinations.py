"""Stores the destinations of alerts."""

from msgspec.structs import replace

from tiflow.errors import AlreadyExists, NotFound, ResourceExhausted
from tiflow.sched.actions.admin.secrets import put_secret
from tiflow.sched.state.access import Destination, Secret, Told
from tiflow.sched.state.state import State

DESTINATIONS_MAX = 16


def add_destination(state: State, destination: Destination, url: Secret) -> Destination | None:
    """Store a destination with its sealed URL, and return it. Return None if the key of the URL was retired.

    Raises:
        AlreadyExists: A destination has this name.
        NotFound: The project does not exist.
        ResourceExhausted: There are too many destinations, or the project has no room for the URL.
    """
    if destination.name in state.destinations:
        raise AlreadyExists(
            f"destination {destination.name} already exists with another URL or project; choose another name "
            f"(`--name`), or first run `tiflow alert remove {destination.name}`"
        )
    if len(state.destinations) >= DESTINATIONS_MAX:
        raise ResourceExhausted(f"at most {DESTINATIONS_MAX} destinations can exist; remove some")
    if put_secret(state, url) is None:
        return None
    return state.destinations.put(replace(destination, added_at_ms=state.clock.wall_ms))


def record_told(state: State, destination: Destination, told: tuple[Told, ...]) -> None:
    """Store which problems a destination knows of, unless it was removed."""
    current = state.destinations.get(destination.name)
    if current is not None and current.key == destination.key:
        state.destinations.put(replace(current, told=told))


def remove_destination(state: State, name: str) -> None:
    """Delete a destination of alerts, and the secret with its URL. Raises NotFound."""
    destination = find_destination(state, name)
    state.destinations.delete(name)
    state.secrets.delete(destination.secret_name)


def find_destination(state: State, name: str) -> Destination:
    """Return the destination of alerts that has this name. Raises NotFound."""
    if name not in state.destinations:
        raise NotFound(f"destination {name[:128]} not found; `tiflow alert list` lists them")
    return state.destinations[name]
