"""The leader's loop that sends alerts."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import structlog

from tiflow.daemon.eventloop import next_round
from tiflow.daemon.pacing import in_slices
from tiflow.daemon.tasks import Scope
from tiflow.errors import TiflowError
from tiflow.master.alerts import delivery, messages
from tiflow.master.alerts.destinations import send_to
from tiflow.master.alerts.findings import Finding, findings_of
from tiflow.master.alerts.rules import Announcements
from tiflow.master.context import Context
from tiflow.sched.state.access import Destination
from tiflow.views.overview import ClusterOverview

READ_S = 5.0  #: interval at which the leader reads its status, if there are destinations

log = structlog.get_logger()


class Announcer:
    """Sends the alerts of one term. It only logs its bugs, because they would stop each new leader in turn."""

    def __init__(self, context: Context, read_status: Callable[[], Awaitable[ClusterOverview]]) -> None:
        self._context = context
        self._read_status = read_status
        self._announcements: dict[Destination, Announcements] = {}
        self._sending: set[Destination] = set()
        self._now_s = asyncio.get_running_loop().time

    async def run(self) -> None:
        async with Scope("alerts") as deliveries:
            while True:
                await next_round(READ_S)
                if not self._context.state.destinations and not self._announcements:
                    continue
                try:
                    await self._review(deliveries)
                except TiflowError as error:
                    log.info("alerts_not_checked", throttle="alerts_not_checked", reason=str(error))
                except Exception:
                    log.exception("alerts_failed", throttle="alerts_failed")

    async def _review(self, deliveries: Scope) -> None:
        findings = await findings_of(await self._read_status())
        self._follow_destinations()
        async for destination, announcements in in_slices(list(self._announcements.items())):
            now_s = self._now_s()
            announcements.observe((one for one in findings if destination.project in ("", one.project)), now_s)
            if destination not in self._sending and (due := announcements.due(now_s)):
                self._sending.add(destination)
                deliveries.spawn_contained(self._send(destination, announcements, due), expected=(TiflowError,))

    def _follow_destinations(self) -> None:
        current, known = self._context.state.destinations.values(), self._announcements
        self._announcements = {one: known.get(one) or Announcements() for one in current}
        errors = self._context.leader.delivery_errors
        for removed in errors.keys() - self._announcements.keys():
            del errors[removed]

    async def _send(self, destination: Destination, announcements: Announcements, due: Sequence[Finding]) -> None:
        is_delivered = False
        try:
            message = await messages.announcement(self._context, due)
            is_delivered = await send_to(self._context, destination, message, delivery.DELIVERY_S_MAX)
        finally:
            self._sending.remove(destination)
            if is_delivered:
                announcements.delivered(due, self._now_s())
            else:
                announcements.failed(self._now_s())
