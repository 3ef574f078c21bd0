"""Patches for masters, with which a test decides when jobs are archived and when they expire."""

from tests.support.cluster import Cluster, eventually, leader_overview
from tiflow.client.client import Client

FAST_EXPIRY = "import tiflow.master.archive.archive as archive; archive.EXPIRE_INTERVAL_S = 0.1"
#: Jobs are archived while a file exists. Archives have several parts, and the state soon forgets archived ids.
ARCHIVE_ON_DEMAND = """
import os, tiflow.sched.actions.archive as actions, tiflow.master.archive.copy as copy
import tiflow.meta.job_records as records
has_room = copy.ArchiveCopy.has_room
copy.ArchiveCopy.has_room = lambda self: os.path.exists("archive-now") and has_room(self)
records.PART_BYTES = 5_000
actions.ID_KEPT_MS = 500
"""


def archive(cluster: Cluster, client: Client, jobs: int) -> None:
    total = leader_overview(client).pruned + jobs
    (cluster.directory / "archive-now").touch()
    eventually(lambda: leader_overview(client).pruned == total, within_s=20)
    (cluster.directory / "archive-now").unlink()
