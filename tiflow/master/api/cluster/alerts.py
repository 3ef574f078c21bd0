"""The service for the destinations of alerts."""

import sys

from tiflow.errors import InvalidArgument, Unavailable
from tiflow.master.alerts import delivery, messages
from tiflow.master.alerts.announcer import Announcer
from tiflow.master.alerts.destinations import info_of, send_to
from tiflow.master.api.status import StatusService
from tiflow.master.context import Context, reads_stale
from tiflow.rpc.api.alerts import AddDestination, ListDestinations, RemoveDestination, TestDestination
from tiflow.rpc.api.status import GetStatus
from tiflow.sched.actions.admin.destinations import add_destination, find_destination, remove_destination
from tiflow.sched.actions.lookup import find_project
from tiflow.sched.state.access import Destination
from tiflow.security.principal import MASTER, Caller, Principal
from tiflow.spec.rules import check_id
from tiflow.spec.secrets import scheme_of
from tiflow.views.overview import ClusterOverview, DestinationInfo


class AlertService:
    def __init__(self, context: Context, status: StatusService) -> None:
        self._context = context
        self._status = status
        self._courier = delivery.Courier()

    async def announce(self) -> None:
        """Send alerts until this is canceled at the end of a term."""
        try:
            await Announcer(self._context, self._courier, self._complete_status).run()
        finally:
            self._courier.stop()

    async def add_destination(self, request: AddDestination, caller: Caller) -> DestinationInfo:
        context, url = self._context, request.url
        check_id("name", request.name)
        destination = Destination(request.name, scheme_of(url), request.project, caller.name)
        state = await context.read()
        if request.project:
            find_project(state, request.project)
        if error := await self._courier.check(url):
            raise InvalidArgument(f"url: {error}; the documentation of Apprise shows the format for each service")

        sealed = await context.secrets.seal(destination.secret_name, url, caller.name)
        old = context.state.destinations.get(request.name)
        if old is not None and old.project == request.project and await context.secrets.url_of(old) == url:
            return info_of(context, old)
        added = await context.proposer.propose(add_destination, destination, sealed)
        if added is None:
            raise Unavailable("the encryption key for secrets was rotated during this call; try again")
        return info_of(context, added)

    async def list_destinations(self, request: ListDestinations, caller: Caller) -> list[DestinationInfo]:
        state = await self._context.read()
        return [info_of(self._context, state.destinations[name]) for name in sorted(state.destinations)]

    async def remove_destination(self, request: RemoveDestination, caller: Caller) -> None:
        await self._context.proposer.propose(remove_destination, request.name)

    async def test_destination(self, request: TestDestination, caller: Caller) -> DestinationInfo:
        context = self._context
        destination = find_destination(await context.read(), request.name)
        message = messages.trial(messages.origin_of(context), caller.name)
        await send_to(context, self._courier, destination, message, delivery.REQUEST_S_MAX)
        return info_of(context, destination)

    async def _complete_status(self) -> ClusterOverview:
        """Return the status as an administrator sees it, but with all problems. Raises NotLeader and Unavailable."""
        reads_stale.set(False)  # the previous call has set it
        await self._context.read()
        caller = Caller(Principal(MASTER, self._context.config.name))
        return await self._status.get_status(GetStatus(), caller, each_max=sys.maxsize)
