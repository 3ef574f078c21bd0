"""Destroys the masters of a cluster, and restores them from the metadata database or from backups."""

import shutil
import signal
from typing import Any

from tests.support.cluster import Cluster, leader_overview
from tiflow.client.client import Client


def metadata(client: Client) -> Any:
    return leader_overview(client).metadata


def lose_all_disks(cluster: Cluster) -> None:
    for name in cluster.masters:
        cluster.signal(name, signal.SIGSTOP)  # so that the others do not elect a new leader
    for name in cluster.masters:
        cluster.kill(name)
        shutil.rmtree(cluster.data_dir(name))


def restore(cluster: Cluster) -> None:
    for name in cluster.masters:
        cluster._processes[name].argv = [*cluster._processes[name].argv, "--restore-from-metadata"]
        cluster.restart(name)
    cluster.wait_leader(within_s=40)


def logs(cluster: Cluster) -> str:
    return "".join(cluster.log(name) for name in cluster.masters)


def move(old: Cluster, new: Cluster, backed_up: list[str], **cli: bool) -> None:
    """Back up the given masters of the old cluster, and create the masters of the new cluster from the files."""
    files = [str(old.directory / f"{name}.backup") for name in backed_up]
    for name, file in zip(backed_up, files, strict=True):
        # a single backup may be incomplete; the restore checks all of them together
        old.cli("cluster", "backup", "--offline", str(old.data_dir(name)), file)
    for name, address in new.addresses.items():
        where = ["--data-dir", str(new.data_dir(name)), "--advertise-addr", address, "--peers", new.master_addrs]
        new.cli("cluster", "restore", *files, *where, check=True)
