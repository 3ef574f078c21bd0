"""A small version of `make test-all ONLY=replicate`: the target equals the source, whichever process is killed."""

from collections.abc import Callable
from random import Random

import pytest

from packages.replicate.tests.system import tables
from packages.replicate.tests.system.compare import differences
from packages.replicate.tests.system.faults import FAULTS
from packages.replicate.tests.system.job import Job, check_problems
from packages.replicate.tests.system.load import Load
from packages.replicate.tests.system.servers import start_servers
from tests.support.cluster import SLOWDOWN, Cluster
from tests.support.mysql import require_server

ROWS = 10_000
WITHIN_S = 30
FAST = {
    "keepalive-ttl": f"{3 * SLOWDOWN}s",
    "keepalive-interval": "200ms",
    "raft": {"heartbeat": "50ms", "election-timeout-min": "200ms", "election-timeout-max": "400ms"},
}
KILLS = [kind for kind in FAULTS if kind != "frozen-follower"]


@pytest.mark.mysql
def test_the_target_equals_the_source_whichever_process_is_killed(new_cluster: Callable[..., Cluster]):
    require_server()
    with start_servers() as servers:
        (source,), target = servers.sources, servers.target
        tables.create(source, ROWS)
        # The copy cannot end while the target rejects the row of this table.
        for server in source.server, target:
            server.execute("CREATE DATABASE IF NOT EXISTS shop CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci")
            server.execute("CREATE TABLE shop.gate (id INT PRIMARY KEY)")
        source.server.execute("INSERT INTO shop.gate VALUES (1)")
        target.execute("ALTER TABLE shop.gate ADD CONSTRAINT closed CHECK (id = 0)")

        cluster = new_cluster(executors=2, slots=4, master_config=FAST)
        # The copy ends only if the job applies changes faster than they are written.
        rate = 50 / SLOWDOWN
        with Load([source], ROWS, seed=1, rate=rate, large_every_s=10 * SLOWDOWN, ddl_every_s=0.5 * SLOWDOWN) as load:
            job = Job(cluster, servers, backoff=0.05)
            job.wait("the copy", lambda: job.running("chunks-"), WITHIN_S)
            for kind in "chunk-worker", *(kind for kind in KILLS if kind != "chunk-worker"):
                kill(job, kind)
            assert job.wait("a status", job.phase, WITHIN_S) == "copying"

            target.execute("ALTER TABLE shop.gate DROP CONSTRAINT closed")
            job.wait("the end of the copy", lambda: job.phase() == "following", WITHIN_S)
            for kind in "follower", "target":
                kill(job, kind)
        assert load.committed["DDL"]
        assert load.committed["swap unique values"]

        job.wait_caught_up(WITHIN_S)
        job.wait("equal databases", lambda: assert_equal(job), WITHIN_S)
        assert check_problems(job.check(WITHIN_S)) == []
        assert "shop.big" in cluster.cli("replicate", "status", job.handle.id).stdout
        assert "0 different" in cluster.cli("replicate", "check", job.handle.id).stdout

        job.cut_over()
        assert job.handle.result()["repaired"] == 0, "a repair has hidden an error"
        assert_equal(job)

        target.execute("UPDATE shop.big SET pad = UPPER(pad) LIMIT 1")
        assert [text.partition(":")[0] for text in differences(servers)] == ["shop.big"], "the comparison can fail"


def kill(job: Job, kind: str) -> None:
    hit = job.wait(f"a victim for the fault {kind}", lambda: FAULTS[kind](job, Random(1)), WITHIN_S)
    assert hit is not None
    job.wait(f"a restart after the fault {kind}", hit.is_over, WITHIN_S)
    job.wait_caught_up(WITHIN_S)


def assert_equal(job: Job) -> bool:
    assert differences(job.servers) == []
    return True
