"""The service that judges the health of the cluster. Each master answers, with or without a leader."""

import asyncio
from contextlib import suppress

import grpc
from msgspec.structs import asdict

from tiflow.master.api.cluster.masters import MasterService
from tiflow.master.api.overview import EACH_MAX, OverviewService
from tiflow.master.auth.forwarding import on_behalf
from tiflow.master.context import Context, reads_stale
from tiflow.master.views.naming import with_names
from tiflow.rpc.api.overview import GetOverview
from tiflow.rpc.api.status import GetStatus
from tiflow.security.principal import Caller
from tiflow.views.alerts import judge
from tiflow.views.overview import ClusterOverview, Overview

LEADER_S_MAX = 1.0


class StatusService:
    def __init__(self, context: Context, overview: OverviewService, masters: MasterService) -> None:
        self._name = context.config.name
        self._raft = context.raft
        self._channels = context.channels
        self._overview = overview
        self._masters = masters

    async def get_status(self, request: GetStatus, caller: Caller, each_max: int = EACH_MAX) -> ClusterOverview:
        question = GetOverview(request.project)
        # run both concurrently, because each may have to wait for an unresponsive master
        masters, of_leader = await asyncio.gather(self._masters.ask_masters(), self._ask_leader(question, caller))
        reads_stale.set(True)
        overview = of_leader
        if overview is None:
            overview = await self._overview.get_overview(question, caller, each_max)
            overview = with_names(overview, caller.current_project)  # the leader has done this for its own answer
        is_stale = of_leader is None and not self._raft.is_leader
        status = ClusterOverview(
            **asdict(overview),
            masters=tuple(masters),
            answered_by=self._name,
            caller=caller.principal,
            stale=is_stale,
            age_ms=self._raft.status().leader_contact_ms if is_stale else 0,
        )
        return judge(status)

    async def _ask_leader(self, question: GetOverview, caller: Caller) -> Overview | None:
        """Fetch the overview from the leader. Return None if this master leads, or the leader does not answer."""
        leader = self._raft.leader
        if leader is not None and not self._raft.is_leader:
            with suppress(grpc.RpcError):
                return await self._channels.ask(
                    leader.address, question, timeout_s=LEADER_S_MAX, metadata=on_behalf(self._name, caller)
                )
        return None
