"""No leader expires a lease that a hold has extended, whatever its clock says."""

from random import Random

from tests.unit.sched.support import Cluster
from tiflow.master.executors.hold import HoldTimer
from tiflow.master.executors.lease_deadlines import Leases, margin_s
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.admin.cluster import extend_hold


def test_long_leases_end_before_any_leader_expires_them_and_holds_end_despite_elections():
    for seed in range(30):
        random, cluster = Random(seed), Cluster(checks=False)
        now_s = safe_s = 0.0
        for term in range(30):
            cluster.elect()
            cluster.now_ms += 60_000
            leases, offset_s = Leases(1), random.uniform(-1e4, 1e4)
            timer = HoldTimer(leases)
            leases.grant("cut off", 1, now_s + offset_s)
            for _ in range(random.randint(1, 12)):
                progress = timer.progress(cluster.state, now_s + offset_s)
                assert leases.next_s() - offset_s >= safe_s - 1e-6
                if term < 10 and random.random() < 0.2:  # overtakes the countdown
                    cluster.run(extend_hold, random.choice((2_000, 30_000)))
                grant = pb.LeaseGrant()
                timer.extend(grant, cluster.state, now_s + offset_s)
                if ttl_s := grant.long_ttl_ms / 1_000:
                    safe_s = max(safe_s, now_s + ttl_s + margin_s(ttl_s))
                if progress:
                    cluster.run(progress)
                now_s += random.uniform(0, 4)
        assert safe_s
        assert cluster.state.cluster_row.hold is None
