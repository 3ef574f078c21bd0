"""Stretched leases with real masters and executors. Simulated executors make the cluster large."""

import subprocess
import sys
from pathlib import Path

from tests.support.calls import start_command
from tests.support.cluster import REPOSITORY, SLOWDOWN, eventually

COUNT = 110
#: With this patch, fewer executors reach the limit.
PATCH = "from tiflow.master.executors import lease_deadlines; lease_deadlines.STRETCH_MS = 1_000"


def test_after_an_election_tasks_continue_and_none_runs_twice(new_cluster, tmp_path: Path):
    config = {"keepalive-ttl": "3s", "keepalive-stretch-max": f"{0.75 + SLOWDOWN / 2}s"}
    cluster = new_cluster(executors=0, master_config=config, patches=dict.fromkeys(("m1", "m2", "m3"), PATCH))
    argv = [sys.executable, "-m", "tests.support.simulated_executors"]
    argv += ["--join", cluster.master_addrs, f"--count={COUNT}"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, cwd=REPOSITORY):
        cluster.wait_executors(COUNT)
        client, marks = cluster.client(), tmp_path / "marks"
        script = f"exec 9> {tmp_path}/lock; (flock -n 9 && echo start || echo twice) >> {marks}; exec sleep 600"
        start_command(client, ["true"], count=COUNT, id="endless")
        eventually(lambda: all(one.running for one in client.admin.executors()))
        job = start_command(client, ["sh", "-c", script], selectors=["real"])
        cluster.add_executor("e1", labels={"real": "yes"})
        eventually(marks.exists)
        before = {(one.name, one.incarnation) for one in client.admin.executors() if one.name != "e1"}

        cluster.pause("e1")  # its task runs until the supervisor sees the end of the lease
        cluster.kill(cluster.wait_leader())
        cluster.add_executor("e2", labels={"real": "yes"})

        eventually(lambda: len(marks.read_text().split()) > 1, within_s=30)
        assert marks.read_text().split() == ["start", "start"]
        assert before < {(one.name, one.incarnation) for one in client.admin.executors() if one.running}
        job.cancel()
