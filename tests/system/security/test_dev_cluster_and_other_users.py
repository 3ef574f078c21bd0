"""`tiflow dev` has no certificates, and is closed to the other users of its machine."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import eventually
from tests.system.security.rights import FORGED, PATHS
from tiflow.security.local_key import LocalKey
from tiflow.security.tokens import saved_token_path


def test_another_user_can_neither_call_nor_read_nor_replace_a_master(
    popen: Callable[..., subprocess.Popen], tmp_path: Path
):
    options = ["--masters=1", "--executors=0", "--port-base=0", f"--data-dir={tmp_path}/dev", "--json"]
    dev = popen([sys.executable, "-m", "tiflow", "dev", *options], stdout=subprocess.PIPE)
    (master,) = json.loads(dev.stdout.readline())["masters"]
    address, own = master["addr"], LocalKey.load("master", "m1")
    (tmp_path / "key").write_bytes(os.urandom(32))
    other = LocalKey(f"{tmp_path}/key", "master", "m1")

    def codes(options: list[tuple[str, str]]) -> set[str]:
        with grpc.insecure_channel(address, options) as channel:
            calls = (channel.unary_unary(path).future(b"\xc1", 60, FORGED) for path in PATHS.values())
            return {call.code().name for call in calls}

    with tiflow.connect(address) as client:
        assert client.admin.whoami().role == "admin"
    assert "UNAUTHENTICATED" not in codes(own.channel_options(address))
    for proof in ([], other.channel_options(address), own.channel_options("127.0.0.1:1")):
        assert codes(proof) == {"UNAUTHENTICATED"}
    for path in (own.path, saved_token_path(address), tmp_path / "dev", tmp_path / "dev/m0/admin-token"):
        assert Path(path).stat().st_mode & 0o077 == 0, path

    os.kill(master["pid"], signal.SIGKILL)
    eventually(lambda: not Path(f"/proc/{master['pid']}").exists())
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("127.0.0.1", int(address.rpartition(":")[2])))
    dev.terminate()
    dev.wait()
    assert not saved_token_path(address).exists()


def test_an_executor_restarts_on_its_port_which_no_other_process_can_take(
    popen: Callable[..., subprocess.Popen], tmp_path: Path
):
    options = ["--masters=1", "--executors=1", "--port-base=0", f"--data-dir={tmp_path}/dev", "--json"]
    dev = popen([sys.executable, "-m", "tiflow", "dev", *options], stdout=subprocess.PIPE)
    cluster = json.loads(dev.stdout.readline())
    (executor,) = cluster["executors"]

    def reapers() -> list[str]:
        return re.findall(r"supervisor=(\d+)", (tmp_path / "dev/e0.log").read_text())

    for starts in (2, 3):
        reaper = eventually(reapers)[-1]
        os.kill(int(Path(f"/proc/{reaper}/task/{reaper}/children").read_text()), signal.SIGKILL)
        eventually(lambda starts=starts: len(reapers()) == starts)
    with tiflow.connect(cluster["master_addrs"]) as client:
        assert start_command(client, ["true"]).wait(timeout=60).state == "succeeded"

    os.kill(executor["pid"], signal.SIGKILL)
    eventually(lambda: not Path(f"/proc/{executor['pid']}").exists())
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("127.0.0.1", int(executor["addr"].rpartition(":")[2])))
