"""Tests of the helpers of `make test-all ONLY=docker`."""

from unittest.mock import Mock

import pytest

from tests.system.deploy import live
from tests.system.deploy.engine import Impossible
from tests.system.deploy.pods import SCRATCH, Cluster, check_marks


def test_a_trial_cluster_is_left_alone():
    docker = Mock(**{"run.return_value": "3f2a\n"})
    Cluster(docker, "mysql").compose("up")

    assert docker.run.call_args.kwargs["env"]["TIFLOW_DATA"] == str(SCRATCH / "master")
    assert not SCRATCH.is_relative_to("/tmp/df")
    with pytest.raises(Impossible, match="has a tiflow cluster"):
        live.check_no_cluster_is_deployed(docker)


@pytest.mark.parametrize(
    ("marks", "verdict"),
    [
        ("b 0\ne 400000000", (0, 0, 0)),
        ("b 0\nb 500000000\ne 900000000", (1, 0, 0)),
        ("b 0\nb 300000000\ne 400000000\ne 700000000", (1, 1, 0)),
        ("b 0", (0, 0, 1)),
        ("", (-1, 0, 1)),
    ],
    ids=["once", "killed, then again", "two at once", "no end", "no begin"],
)
def test_overlapping_and_unended_attempts_are_counted(marks: str, verdict: tuple[int, int, int]):
    assert check_marks(marks) == verdict
