"""The memory that a master needs to pass on 1 GiB of log."""

import re
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

from tests.support.calls import start_command
from tests.support.cluster import Cluster
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.read_relay import ReadExecutor

LOG_BYTES = 1 << 30
PAUSE_S = 1  #: of each reader, in which a relay without back pressure would fill its memory


def growth_mb(pid: int, download: Callable[[], int], size_bytes: int) -> float:
    """Return how far the resident memory of a process rises during a download."""

    def peak_mb() -> float:
        return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) * 1024 / 1e6

    Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    before_mb = peak_mb()
    assert download() == size_bytes
    return peak_mb() - before_mb


def measure() -> list[tuple[str, float, float]]:
    with Cluster(masters=1, executors=1, executor_config={"log-size-max": f"{2 * LOG_BYTES}B"}) as cluster:
        client = cluster.client()
        job = start_command(client, ["sh", "-c", f"yes a line of a log | head -c {LOG_BYTES}"])

        def http(query: str) -> int:
            with closing(HTTPConnection(cluster.http_addresses["m1"])) as connection:
                connection.request("GET", f"/api/v1/jobs/{job.id}/logs?{query}", headers=dict(cluster.metadata()))
                response = connection.getresponse()
                time.sleep(PAUSE_S)
                return sum(map(len, iter(partial(response.read, 1 << 20), b"")))

        def grpc() -> int:
            logs = pb.LogsRequest(job_uid=job.uid).SerializeToString()
            request = ReadExecutor(client.admin.executors()[0].uid, "Logs", logs)
            replies = client._masters.stream(lambda: request, limit_s=None)
            sizes = (len(pb.LogChunk.FromString(reply).data) for reply in replies)
            first = next(sizes)
            time.sleep(PAUSE_S)
            return first + sum(sizes)

        ways = {"followed": partial(http, "follow=true"), "downloaded": partial(http, ""), "relayed by gRPC": grpc}
        return [
            (f"1 GiB of log {name}: more memory in the master, MB", growth_mb(cluster.pid("m1"), way, LOG_BYTES), 8)
            for name, way in ways.items()
        ]
