"""The function of a workflow must never see that its executor has died: it would undo its work."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tiflow.exec.worker.protocol.messages import LENGTH

SCRIPT = """
import sys
from tiflow.exec.worker.connection import AgentConnection
connection = AgentConnection(int(sys.argv[1]))
try:
    connection.ask(b"request")
finally:
    open(sys.argv[2] + "/finally", "w")
"""


@pytest.mark.tier(2)
@pytest.mark.parametrize("when", ["before the request", "before it has read it", "in the reply"])
def test_a_process_leaves_if_its_agent_dies(popen, tmp_path: Path, when: str):
    agent, theirs = socket.socketpair()
    with agent, theirs:
        if when == "before the request":
            agent.close()
        argv = [sys.executable, "-c", SCRIPT, str(theirs.fileno()), str(tmp_path)]
        process: subprocess.Popen[bytes] = popen(argv, pass_fds=[theirs.fileno()])
        theirs.close()
        if when != "before the request":
            assert agent.recv(100, socket.MSG_PEEK if when == "before it has read it" else 0)
        if when == "in the reply":
            agent.sendall(LENGTH.pack(100) + b"half")

    assert process.wait() == 0
    assert not (tmp_path / "finally").exists()
