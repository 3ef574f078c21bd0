"""Ray."""

import os
from collections.abc import Sequence
from pathlib import Path

from bench import processes
from bench.peers.system import WORKERS, Client, System
from bench.peers.task import Item, work

# Ray reads these when it is imported
os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # listen on loopback only; works on Linux, too

import ray
from ray.cluster_utils import Cluster

remote_work = ray.remote(work)


class RayClient(Client):
    def submit(self, items: Sequence[Item]) -> list[ray.ObjectRef]:
        return [remote_work.remote(item) for item in items]

    def fetch(self, handle: list[ray.ObjectRef]) -> list[Item]:
        return ray.get(handle)


class Ray(System):
    """One node with two CPUs."""

    version = ray.__version__

    def __init__(self) -> None:
        ray.init("local", num_cpus=WORKERS, include_dashboard=False, log_to_driver=False, _temp_dir=os.getcwd())

    def connect(self) -> Client:
        ray.nodes()  # a process has only one driver; a new one would need the GCS, as this call does
        return RayClient()

    def replace_workers(self) -> None:
        """The node does this by itself."""

    def kill_scheduler(self) -> None:
        (gcs,) = (pid for pid in processes.descendants() if Path(f"/proc/{pid}/comm").read_text() == "gcs_server\n")
        processes.kill([gcs])


class Nodes(Ray):
    """A head without CPUs and two worker nodes, so that a node can be killed."""

    def __init__(self) -> None:
        head = {"num_cpus": 0, "include_dashboard": False}
        self._cluster = Cluster(initialize_head=True, head_node_args=head)
        self.replace_workers()
        ray.init(self._cluster.address, log_to_driver=False)

    def kill_node(self, task_pid: int) -> None:
        for node in list(self._cluster.worker_nodes):
            pids = []
            for _, process in node.live_processes():
                pids += processes.tree(process.pid)
            if task_pid in pids:
                processes.kill(pids)
                self._cluster.worker_nodes.remove(node)

    def replace_workers(self) -> None:
        while len(self._cluster.worker_nodes) < WORKERS:
            self._cluster.add_node(num_cpus=1)
