"""How long a master takes to restart."""

import time

from tests.support.cluster import Cluster, eventually

RESTART_S_MAX = 120


def restart_leader_s(cluster: Cluster) -> float:
    """Kill the leader, wait for the next leader, and return `restart_s` of the killed master."""
    name = cluster.wait_leader()
    applied_index = cluster.status_of(name).applied_index
    cluster.kill(name)
    cluster.wait_leader(other_than=name)
    return restart_s(cluster, name, applied_index)


def restart_s(cluster: Cluster, name: str, applied_index: int) -> float:
    """Start a stopped master. Return the seconds until it has applied the log up to this index."""
    began_s = time.monotonic()
    cluster.restart(name)
    eventually(lambda: cluster.status()[name].applied_index >= applied_index, RESTART_S_MAX, retry=(KeyError,))
    return time.monotonic() - began_s
