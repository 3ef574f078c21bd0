"""The memory of a tree of processes is measured again only when it may have changed."""

import os
import signal
import subprocess
import sys
from unittest.mock import Mock

import pytest

from tests.support.cluster import eventually
from tiflow.exec.linux import usage

GROWING = """
import os
kept = []
while command := input("ready\\n"):
    if command == "grow":
        kept.append(bytearray(os.urandom(20 << 20)))
    elif command == "write":
        kept[0][::4096] = bytes(5 << 10)
    elif command == "fork" and not os.fork():
        os.read(os.pipe()[0], 1)
"""


def test_only_changes_are_measured_and_shared_pages_count_once(monkeypatch: pytest.MonkeyPatch):
    measure = Mock(wraps=usage._proportional_bytes)
    monkeypatch.setattr(usage, "_proportional_bytes", measure)
    monkeypatch.setattr(usage, "SHARE_AGE_S_MAX", 3_600)
    shares: dict[int, usage.Share] = {}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", GROWING], text=True, start_new_session=True, **pipes) as process:

        def mib_after(command: str) -> float:
            print(command, file=process.stdin, flush=True)
            assert process.stdout.readline() == "ready\n"
            return usage.read_trees(process.pid, shares)[process.pid].memory_bytes / (1 << 20)

        try:
            process.stdout.readline()
            small, large = mib_after("nothing"), mib_after("grow")
            assert large - small > 15

            eventually(lambda: measure.reset_mock() or (mib_after("nothing") and not measure.called))

            assert mib_after("fork") - large < 8
            assert len(shares) == 2
            assert mib_after("write") - large > 7  # the share of the idle child follows later
        finally:
            os.killpg(process.pid, signal.SIGKILL)
