"""The leader's loop that sends alerts."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from hashlib import sha256

import structlog
from msgspec.structs import replace

from tiflow.daemon.eventloop import next_round
from tiflow.daemon.pacing import in_slices
from tiflow.daemon.tasks import Scope
from tiflow.errors import TiflowError
from tiflow.master.alerts import delivery, messages, rules
from tiflow.master.alerts.destinations import send_to
from tiflow.master.alerts.findings import Finding, Key, blind_spots, findings_of, owner_of
from tiflow.master.alerts.rules import Announcements
from tiflow.master.context import Context
from tiflow.master.views.problems import acknowledged_revision
from tiflow.sched.actions.admin.destinations import record_told
from tiflow.sched.state.access import Destination, Told
from tiflow.views.health import leader_of
from tiflow.views.overview import ClusterOverview

READ_S = 5.0  #: interval at which the leader reads its status, if there are destinations
STORED_MAX = 1_000  #: problems that are replicated for each destination, infrastructure first

log = structlog.get_logger()


class Announcer:
    """Sends the alerts of one term. It only logs its bugs, because they would stop each new leader in turn."""

    def __init__(
        self, context: Context, courier: delivery.Courier, read_status: Callable[[], Awaitable[ClusterOverview]]
    ) -> None:
        self._context = context
        self._read_status = read_status
        self._courier = courier
        #: by `Destination.key`, and then by whether the lane is for infrastructure
        self._lanes: dict[tuple[str, int], dict[bool, Announcements]] = {}
        self._sending: set[Announcements] = set()
        self._has_news = asyncio.Event()
        self._now_s = asyncio.get_running_loop().time

    async def run(self) -> None:
        async with Scope("alerts") as deliveries:
            deliveries.spawn_contained(self._replicate(), expected=())
            while True:
                await next_round(READ_S)
                if not self._context.state.destinations and not self._lanes:
                    continue
                try:
                    await self._review(deliveries)
                except TiflowError as error:
                    log.info("alerts_not_checked", throttle="alerts_not_checked", reason=str(error))
                except Exception:
                    log.exception("alerts_failed", throttle="alerts_failed")

    async def _review(self, deliveries: Scope) -> None:
        status = await self._read_status()
        unknown = set(blind_spots(self._context, status))
        is_blind = status.stale or leader_of(status.masters) is None

        def is_unknown(key: Key) -> bool:
            return is_blind or key[1] in unknown or owner_of(key) in unknown

        findings = await findings_of(status)
        async for destination in in_slices(self._follow_destinations()):
            visible = [one for one in findings if destination.project in ("", one.project)]
            for is_infrastructure, lane in self._lanes[destination.key].items():
                own = (one for one in visible if one.is_infrastructure == is_infrastructure)
                lane.observe(own, self._now_s(), is_unknown, self._acknowledged)
                due, ended = lane.due(self._now_s())
                if lane not in self._sending and (due or ended):
                    self._sending.add(lane)
                    deliveries.spawn_contained(self._send(destination, lane, due, ended), expected=(TiflowError,))
        self._has_news.set()
        if self._lanes:
            with suppress(OSError):  # the next delivery reports it
                await self._courier.start()  # now, because the machine may be overloaded when a message is due
        else:
            self._courier.stop()

    def _acknowledged(self, finding: Finding) -> int:
        if finding.is_event and finding.problem is not None and finding.problem.revision:
            return acknowledged_revision(self._context.state, finding.problem)
        return 0

    def _follow_destinations(self) -> list[Destination]:
        current = list(self._context.state.destinations.values())
        self._lanes = {one.key: self._lanes.get(one.key) or self._new_lanes(one) for one in current}
        errors = self._context.leader.delivery_errors
        for removed in errors.keys() - self._lanes.keys():
            del errors[removed]
        return current

    def _new_lanes(self, destination: Destination) -> dict[bool, Announcements]:
        lanes = {}
        for is_infrastructure, pace_s in ((True, rules.INFRASTRUCTURE_PACE_S), (False, rules.PACE_S)):
            inherited = (one for one in destination.told if one.is_infrastructure == is_infrastructure)
            lanes[is_infrastructure] = Announcements(pace_s, inherited, self._now_s())
        return lanes

    async def _send(
        self, destination: Destination, lane: Announcements, due: Sequence[Finding], ended: Sequence[Told]
    ) -> None:
        is_delivered, incident = False, self._incident(destination, due)
        closes = tuple(lane.closed_by(due, ended) - {incident})
        try:
            message = replace(await messages.announcement(self._context, due, ended), opens=incident, closes=closes)
            is_delivered = await send_to(self._context, self._courier, destination, message, delivery.DELIVERY_S_MAX)
        finally:
            self._sending.remove(lane)
            if is_delivered:
                lane.delivered(due, ended, self._now_s(), incident)
                self._has_news.set()
            else:
                lane.failed(self._now_s())

    def _incident(self, destination: Destination, due: Sequence[Finding]) -> str:
        """Return `Message.opens`, which is the same for a repeated delivery. Only a person can close a failure."""
        if not due or any(one.is_event for one in due) or not self._context.state.is_upgraded:
            return ""
        problems = sorted((one.key, one.is_critical, one.growth) for one in due)
        return sha256(repr((destination.key, problems)).encode()).hexdigest()[:32]

    async def _replicate(self) -> None:
        """Keep `Destination.told` up to date. No message waits for this, because the log may be full."""
        while await self._has_news.wait():
            self._has_news.clear()
            state = self._context.state
            async for destination in in_slices(list(state.destinations.values())):
                if destination.key not in self._lanes:
                    continue
                told = [one for lane in self._lanes[destination.key].values() for one in lane.told()]
                told.sort(key=lambda one: (not one.is_infrastructure, not one.summary, one.key))
                stored = tuple(told[:STORED_MAX])
                if stored != destination.told:
                    with suppress(TiflowError):  # it is tried again after the next reading
                        await self._context.proposer.propose_internal(record_told, destination, stored)
