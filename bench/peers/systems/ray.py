"""Ray, as one node with two CPUs."""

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

remote_work = ray.remote(work)


class RayClient(Client):
    def submit(self, items: Sequence[Item]) -> list[ray.ObjectRef]:
        return [remote_work.remote(item) for item in items]

    def fetch(self, handle: list[ray.ObjectRef]) -> list[Item]:
        return ray.get(handle)


class Ray(System):
    version = ray.__version__

    def __init__(self) -> None:
        ray.init("local", num_cpus=WORKERS, include_dashboard=False, log_to_driver=False, _temp_dir=os.getcwd())

    def connect(self) -> Client:
        ray.nodes()  # a process has only one driver; a new one would need the GCS, as this call does
        return RayClient()

    def kill_worker(self, task_pid: int) -> None:
        processes.kill([task_pid])

    def replace_workers(self) -> None:
        """The node does this by itself."""

    def kill_scheduler(self) -> None:
        (gcs,) = (pid for pid in processes.descendants() if Path(f"/proc/{pid}/comm").read_text() == "gcs_server\n")
        processes.kill([gcs])
