"""A job with a large value, and the faults that threaten its blob."""

import hashlib
import shutil
from typing import Any

import tiflow
from tests.support.calls import start_map
from tests.support.cluster import SLOWDOWN, Cluster

MIB = 1 << 20
LONG_S = 60 * SLOWDOWN
BLOB_CONFIG = {"data": {"lease": "2s"}, "keepalive-ttl": "3s", "keepalive-interval": "200ms"}
DATA = hashlib.shake_128().digest(3 * MIB)
#: the disk of a process is full while a file exists
FULL_DISK = """
import os
from tiflow.store.files import BlobFiles
BlobFiles.room_bytes = lambda self: 1_000 if os.path.exists({path!r}) else 1 << 40
"""


def submit(client: tiflow.Client, **options: object) -> tiflow.Job[Any]:
    """Submit a job with DATA that waits for an executor with the label `later`."""
    return start_map(client, lambda data: hashlib.sha256(data).digest(), [DATA], selectors=["later"], **options)


def is_right(job: tiflow.Job[Any]) -> bool:
    return list(job.results()) == [hashlib.sha256(DATA).digest()]


def lose(cluster: Cluster, name: str) -> None:
    cluster.kill_host(name) if name in cluster.executors else cluster.kill(name)
    shutil.rmtree(cluster.data_dir(name))
