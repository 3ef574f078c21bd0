"""What the processes of a cluster have in their stores of blobs."""

import os
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

from tests.support.cluster import Cluster
from tiflow import Client


def files(cluster: Cluster, name: str, least_bytes: int = 0) -> list[Path]:
    root = cluster.data_dir(name) / ("blobs" if name in cluster.masters else "public/blobs")
    found = []
    for path in root.glob("*/" + "?" * 64):
        with suppress(FileNotFoundError):
            if path.stat().st_size >= least_bytes:
                found.append(path)
    return found


def holders(cluster: Cluster, least_bytes: int = 0) -> list[str]:
    """Return the running processes that have a blob."""
    names = (*cluster.masters, *cluster.executors)
    return [name for name in names if cluster.running(name) and files(cluster, name, least_bytes)]


def log_bytes(cluster: Cluster) -> int:
    """Return the size of the Raft log of a master, without the space that is preallocated."""
    segments = (path for path in (cluster.data_dir("m1") / "raft").rglob("*") if path.is_file())
    return sum(len(path.read_bytes().rstrip(b"\0")) for path in segments if "journal" in str(path))


def use_only_relays(client: Client) -> None:
    """Let a client behave as if it could reach only the masters."""
    silent_probe = SimpleNamespace(finds=lambda uid, within_s: False)
    client.services.executors._router._probe = lambda target, ticket: silent_probe  # type: ignore[assignment,method-assign,return-value]


def blobs(cluster: Cluster, name: str) -> list[Path]:
    """Return the blobs anywhere in a data directory. Unlike `Path.glob`, this allows directories to vanish."""
    found = (Path(parent, one) for parent, _, names in os.walk(cluster.data_dir(name)) for one in names)
    return [path for path in found if path.parents[1].name == "blobs"]
