"""Constant submission of jobs, to check later that no acknowledged job was lost."""

import itertools
import threading

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tiflow.errors import TiflowError


class Submissions(threading.Thread):
    """Submits jobs until `stop` is called, and records the ids of those that were acknowledged."""

    def __init__(self, client: tiflow.Client) -> None:
        super().__init__(name="submissions", daemon=True)
        self._client = client
        self._stopping = threading.Event()
        self.acknowledged: list[str] = []
        self.start()

    def run(self) -> None:
        for number in itertools.count():
            if self._stopping.is_set():
                return
            self._stopping.wait(0.02)
            try:
                self.acknowledged.append(start_command(self._client, ["true"], id=f"job-{number}").id)
            except TiflowError:
                continue

    def wait_for_more(self, count: int = 20, within_s: float = 20.0) -> None:
        """Wait until `count` more jobs are acknowledged."""
        goal = len(self.acknowledged) + count
        eventually(lambda: len(self.acknowledged) >= goal, within_s)

    def stop(self) -> None:
        self._stopping.set()
        self.join()


def assert_no_job_was_lost(cluster: Cluster, submissions: Submissions) -> None:
    submissions.stop()
    cluster.wait_leader()
    client = cluster.client()
    for id in submissions.acknowledged:
        client.job(id).info()  # raises NotFound
