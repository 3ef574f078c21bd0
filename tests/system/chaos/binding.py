"""Checks that no fault brings the work or the data of another project to the bound executor."""

import os
from pathlib import Path

from tests.support import stores
from tests.support.cluster import Cluster
from tests.system.chaos import record, team
from tests.system.chaos.faults import BOUND

#: how the ids of the project's jobs begin
PREFIXES = tuple(
    f"{name}-" for name in (team.PROJECT, team.Batches.name, team.Rollbacks.name, team.UnloadableVersions.name)
)


class Binding:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._host = os.readlink(f"/proc/{cluster.pid(BOUND)}/ns/net")

    def check_files(self) -> list[str]:
        """Call this after each fault, because a copy may exist only until the other executors are back."""
        blobs = stores.blobs(self._cluster, BOUND)
        return [f"{BOUND} holds {path}" for path in blobs if path.parent.name.partition(".")[0] != team.PROJECT]

    def check_runs(self, file: Path) -> list[str]:
        with file.open() as lines:
            attempts = [attempt for attempt in record.read_attempts(lines) if attempt.host == self._host]
        print(f"the bound executor has run {len(attempts)} attempts", flush=True)
        if not attempts:
            return [f"{BOUND} has run nothing"]
        return [f"{BOUND} has run {attempt}" for attempt in attempts if not attempt.job.startswith(PREFIXES)]
