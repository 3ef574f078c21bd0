"""What the agent does about the files and sockets of tasks."""

import os
import socket
from pathlib import Path

import pytest

from tiflow.exec.linux import procs, task_user


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_the_executor_takes_over_results_that_belong_to_another_user(tmp_path: Path):
    (old := tmp_path / "results" / "7").mkdir(parents=True)
    for path in (old, old.parent):
        os.chown(path, 65_534, -1)

    task_user._divide(str(tmp_path))

    assert (old.stat().st_uid, os.listdir(tmp_path)) == (0, ["results"])


def test_a_task_cannot_send_descriptors_to_the_agent():
    ours, theirs = procs.socket_to_task()
    with ours, theirs:
        try:
            ours.getsockopt(socket.SOL_SOCKET, procs.SO_PASSRIGHTS)
        except OSError:
            pytest.skip("not applicable: needs Linux 6.16")
        with pytest.raises(PermissionError):
            socket.send_fds(theirs, [b"."], [theirs.fileno()])
