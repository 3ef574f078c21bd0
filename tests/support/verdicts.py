"""Compares what `tiflow status`, `tiflow doctor` and the dashboard's data say about a cluster."""

from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http


def assert_verdict(cluster: Cluster, level: str, summary: str, alert: str = "") -> None:
    """Wait for a verdict, and check that all three show it, with an alert that contains the text `alert`."""
    http = Http.of(cluster)

    def check() -> bool:
        overview = http("GET", "overview?consistency=available")
        assert overview["health"] == {"level": level, "summary": summary}, overview["alerts"]
        assert alert in " ".join(one["text"] for one in overview["alerts"])
        for command in ("status", "doctor"):
            done = cluster.cli(command)
            assert f"The cluster {summary}." in done.stdout.replace("is healthy", "healthy"), done.stdout
            assert alert in done.stdout
            assert done.returncode == int(level == "critical")
        return True

    eventually(check, every_s=0.5)
