"""Only the setting `insecure` lets a caller in without a token or a certificate."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tests.support.calls import start_command
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.rest import Http

ADMIN_TOKEN = {"name": "stranger", "role": "admin"}


def anonymous_statuses(cluster: Cluster) -> list[int]:
    stranger = Http(cluster.http_addresses["m1"])
    return [stranger.send("POST", "tokens", ADMIN_TOKEN)[0], stranger.send("GET", "/metrics")[0]]


def test_the_content_of_the_data_directory_does_not_open_a_master(tmp_path: Path):
    cluster = Cluster(masters=1, executors=0, data_dir=tmp_path)
    data_dir = cluster.data_dir("m1")
    data_dir.mkdir(0o700)
    (data_dir / "raft").mkdir(0o700)  # a mount point for a faster disk

    with cluster:
        assert anonymous_statuses(cluster) == [401, 401]

        cluster.kill("m1")
        for path in data_dir.iterdir():  # as in a copy that skips empty files
            if path.is_file() and path.stat().st_size == 0:
                path.unlink()
        cluster.restart("m1")
        cluster.wait_leader()
        assert anonymous_statuses(cluster) == [401, 401]


def test_an_insecure_cluster_accepts_any_caller_but_only_insecure_executors(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=1, insecure=True)
    assert anonymous_statuses(cluster) == [200, 200]
    job = start_command(cluster.client(), ["echo", "hello"])
    job.wait()
    assert [chunk.data for chunk in job.logs()] == [b"hello\n"]

    options = [f"--join={cluster.master_addrs}", f"--addr=127.0.0.1:{free_port()}", f"--data-dir={tmp_path}/e2"]
    secure = subprocess.run(
        [sys.executable, "-m", "tiflow", "executor", *options], capture_output=True, text=True, timeout=120
    )

    assert secure.returncode != 0
    assert "start the executor with --insecure" in secure.stderr
