"""The CPU time of a leader for lists and metrics, with 100,000 jobs."""

from bench.processes import cpu_s
from bench.scale import history
from tests.support.cluster import Cluster

REQUESTS = 40
GOALS_MS = {"/api/v1/jobs": 10, "/api/v1/jobs?state=failed": 25, "/api/v1/jobs?q=nothing": 25, "/metrics": 5}


def measure() -> list[tuple[str, float, float]]:
    cluster, rows = Cluster(masters=3, executors=0), []
    history.write({address: cluster.data_dir(name) / "raft" for name, address in cluster.addresses.items()}, 100_000)
    with cluster:
        leader = cluster.wait_leader()
        for path, most in GOALS_MS.items():
            before_s = cpu_s([cluster.pid(leader)])
            for _ in range(REQUESTS):
                cluster.get(leader, path)
            each_ms = (cpu_s([cluster.pid(leader)]) - before_s) / REQUESTS * 1_000
            rows.append((f"GET {path}, 100,000 jobs: ms of CPU", each_ms, most))
    return rows
