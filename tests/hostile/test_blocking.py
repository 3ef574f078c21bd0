"""Tasks with their own uids cannot block their executor, or pass their uid on."""

import errno
import os

import pytest

from tests.cluster.harness import Cluster

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

SPLICE = """
import os, socket
ours, theirs = socket.socketpair()
theirs.send(b"x")  # without data it would hold the lock of the pipe
try: os.splice(ours.fileno(), 1, 1)
except OSError as error: raise SystemExit(f"errno {error.errno}")
"""


def test_own_uids_are_not_reused_and_cannot_splice_into_their_output():
    cluster = Cluster(masters=1, executors=1, executor_config={"sandbox": {"level": "user"}})
    cluster.directory.chmod(0o755)
    with cluster:
        client = cluster.client()
        uids = client.run_command(["id", "-u"], count=3, result="stdout").results()
        (spliced,) = client.run_python("builtins:exec", [SPLICE], retries_max=0).results(outcomes=True)

        assert len({one.value for one in uids}) == 3
        assert f"errno {errno.EINVAL}" in spliced.error
