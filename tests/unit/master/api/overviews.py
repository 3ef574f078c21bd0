"""The service of the overview, on a cluster without I/O."""

from unittest.mock import Mock

from tests.unit.master.views.support import Viewed
from tiflow.master.api.overview import OverviewService
from tiflow.master.context import Context, reads_stale
from tiflow.master.monitoring.activity import Activity
from tiflow.master.monitoring.wait_reasons import WaitReasons
from tiflow.security.principal import USER, Principal

CALLER = Mock(principal=Principal(USER, "ada", "admin"))


def explaining_service(cluster: Viewed, context: Context) -> OverviewService:
    reads_stale.set(True)
    leader = Mock(conditions=cluster.conditions, waits=Mock(stalled_jobs=set, stall_reason=lambda uid: ""))
    leader.term.state, leader.term.proposer = cluster.state, Mock(now_ms=int, wall_ms=int)
    jobs = Mock(wait_reasons=lambda infos: WaitReasons().of(leader, infos))
    return OverviewService(context, jobs, Activity(), Mock(status=dict), Mock())
