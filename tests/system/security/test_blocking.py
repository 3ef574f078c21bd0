"""Tasks with their own uids cannot block their executor, or pass their uid on."""

import errno
import os
from contextlib import ExitStack
from tempfile import TemporaryDirectory

import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

SPLICE = """
import os, socket
ours, theirs = socket.socketpair()
theirs.send(b"x")  # without data it would hold the lock of the pipe
try: os.splice(ours.fileno(), 1, 1)
except OSError as error: raise SystemExit(f"errno {error.errno}")
"""


def test_own_uids_are_not_reused_and_cannot_splice_into_their_output():
    settings = {"sandbox": {"level": "user"}}
    # not in /tmp: the way to a sandbox there is a part of its private /tmp, so that it is never reused anyway
    with TemporaryDirectory(dir="/var/tmp") as directory, ExitStack() as stack:
        os.chmod(directory, 0o755)
        cluster = stack.enter_context(Cluster(masters=1, executors=1, data_dir=directory, executor_config=settings))
        client = cluster.client()
        uids = start_command(client, ["id", "-u"], count=3, result="stdout").results()
        (spliced,) = start_map(client, "builtins:exec", [SPLICE], retries=0).results(details=True)

        assert len(set(uids)) == 3
        assert f"errno {errno.EINVAL}" in spliced.error
