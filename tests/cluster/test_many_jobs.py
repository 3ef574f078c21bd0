"""Lists, status and metrics do not block the event loop of a master whose state is full of jobs."""

from collections.abc import Callable
from urllib.request import ProxyHandler, build_opener

from tests.cluster.many_jobs import COPIES
from tests.hostile import probe

STEP_S_MAX = 0.025  #: CPU time, with a margin for slow machines; one pass over all jobs takes ten times as long
PATCH = """
from tests.cluster import many_jobs; many_jobs.install()
from tests.hostile import probe; probe.install("step")
"""


def test_reads_take_short_steps(new_cluster):
    cluster = new_cluster(masters=1, executors=1, patches={"m1": PATCH}, master_config={"keepalive-ttl": "60s"})
    client = cluster.client(timeout_s=120)
    client.run_command(["false"], id="failed", retries_max=0).wait()
    client.run_command(["true"], id="original").wait()
    fill = client.run_command(["true"], id="fill", selectors=["nowhere"])

    def ids(**options: object) -> list[str]:
        return [job.id for job in client.list(**options)]

    def metrics() -> set[str]:
        with build_opener(ProxyHandler({})).open(f"http://{cluster.http_addresses['m1']}/metrics") as answer:
            return set(answer.read().decode().splitlines())

    def longest_step_s(read: Callable[[], object], expected: object) -> float:
        probe.take(cluster.directory / "step")
        assert read() == expected
        client.get("fill")  # the probe records a step in the next one
        return probe.take(cluster.directory / "step")

    lines = {f'tiflow_jobs{{state="Finished"}} {COPIES + 1}.0', 'tiflow_tasks_ended_total{outcome="failed"} 1.0'}
    reads = {
        "first page": (lambda: ids(limit=1_000), [f"copy-{COPIES - back}" for back in range(1, 1_001)]),
        "last page": (lambda: ids(before_uid=fill.uid + 2), ["copy-0", "fill", "original", "failed"]),
        "by state": (lambda: ids(state="failed"), ["failed"]),
        "status": (lambda: client.cluster_status().jobs, {"Created": 1, "Failed": 1, "Finished": COPIES + 1}),
        "metrics": (lambda: metrics() & lines, lines),
    }
    steps_s = {name: min(longest_step_s(*read) for _ in range(3)) for name, read in reads.items()}
    assert max(steps_s.values()) < STEP_S_MAX, steps_s
