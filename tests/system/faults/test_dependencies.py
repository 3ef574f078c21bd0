"""Groups that depend on other groups, while executors and the leader die."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.api.test_dependencies import recorded_group
from tests.support.cluster import Cluster, eventually
from tests.support.work import marks
from tiflow.spec.model import JobSpec


@pytest.mark.tier(1)
def test_the_order_of_groups_is_kept_when_executors_and_the_leader_die(
    new_cluster: Callable[..., Cluster], tmp_path: Path
):
    cluster = new_cluster(executors=3)
    first, second, third = (tmp_path / name for name in ("first", "second", "third"))
    job = cluster.client().start(
        JobSpec(
            "",
            (
                recorded_group("third", third, 0.1, 4, "second"),
                recorded_group("second", second, 0.5, 6, "first"),
                recorded_group("first", first, 0.5, 6),
            ),
        )
    )

    eventually(lambda: len(marks.read(first)) > 3)
    cluster.kill("e1")
    eventually(lambda: any(mark["event"] == "start" for mark in marks.read(second)), within_s=30)
    cluster.kill("e2")
    cluster.kill(cluster.wait_leader())

    info = job.wait(timeout=60)
    assert (info.state, info.succeeded) == ("succeeded", 16)
    for earlier, later in ((first, second), (second, third)):
        ends = {mark["index"]: mark["at"] for mark in marks.read(earlier) if mark["event"] == "end"}
        starts = [mark["at"] for mark in marks.read(later) if mark["event"] == "start"]
        assert len(ends) == 6
        assert max(ends.values()) <= min(starts)
