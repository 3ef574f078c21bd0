"""Sends messages to the stored destinations, and reports which destinations do not work."""

import structlog

from tiflow.master.alerts.delivery import Courier
from tiflow.master.alerts.messages import Message
from tiflow.master.context import Context
from tiflow.sched.actions.admin.secrets import is_usable
from tiflow.sched.state.access import Destination
from tiflow.security.principal import Principal
from tiflow.views.overview import DestinationInfo

KEY_IS_LOST = "no master has the key of its URL; restore secret-keys/, or remove the destination and add it again"

log = structlog.get_logger()


async def send_to(
    context: Context, courier: Courier, destination: Destination, message: Message, timeout_s: float
) -> bool:
    """Send an alert to a destination, and return whether it was delivered. Raises NotLeader."""
    errors = context.leader.delivery_errors
    url = await context.secrets.url_of(destination)
    if url is None:
        return False
    error = errors[destination.key] = await courier.send(url, message, timeout_s)
    if error:
        log.warning("alert_not_delivered", destination=destination.name, reason=error)
    else:
        log.info("alert_delivered", destination=destination.name, title=message.title)
    return not error


def info_of(context: Context, destination: Destination) -> DestinationInfo:
    leader = context.reading_leader
    error = leader.delivery_errors.get(destination.key, "") if leader else ""
    if not is_usable(context.state, context.secrets.key_ids, destination.secret_name):
        error = KEY_IS_LOST
    ongoing = tuple(one.summary for one in destination.told if one.summary)
    return DestinationInfo(
        destination.name,
        destination.scheme,
        destination.project,
        destination.by,
        destination.added_at_ms,
        error,
        ongoing,
    )


def errors_of(context: Context, principal: Principal) -> dict[str, str]:
    """Return the delivery errors of the alert destinations that a principal may see, by destination name."""
    infos = (info_of(context, one) for one in context.state.destinations.values() if principal.sees(one.project))
    return {info.name: info.error for info in infos if info.error}
