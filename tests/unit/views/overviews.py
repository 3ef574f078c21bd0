"""The overview of a healthy cluster, which tests change to provoke alerts."""

from tiflow.security.principal import Principal
from tiflow.views.overview import ClusterOverview, Throughput
from tiflow.views.records import MasterInfo, MetadataInfo

MASTERS = tuple(
    MasterInfo(f"m{at}", f"h{at}:1", role="follower" if at else "leader", version="2.0", format=5) for at in range(5)
)
HEALTHY = ClusterOverview(
    *(0, (), (), Throughput(0, 1, (), (), None), {}, {"alive": 1}, {}, 0, MetadataInfo("available"), ""),
    format=5,
    versions={"2.0": 1},
    masters=MASTERS,
    answered_by="m0",
    caller=Principal("user", "ada", "viewer"),
    stale=False,
    age_ms=0,
)
NOBODY = {"alive": 0, "draining": 0, "drained": 0}
