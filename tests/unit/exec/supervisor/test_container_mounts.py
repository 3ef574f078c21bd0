"""The links of a hostile image must not lead a mount out of the container."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import production

pytestmark = pytest.mark.skipif(not production.is_possible(), reason="needs root")

ENTER = """
import sys
from tiflow.exec.agent.actions import Container
from tiflow.exec.supervisor.isolation.entry import Isolator, SandboxSpec
from tiflow.exec.supervisor.isolation.policy import measure

try:
    Isolator(measure()).enter(SandboxSpec(sys.argv[1]), Container(sys.argv[2]))
except OSError as error:
    print(error)
"""


def test_a_mount_follows_no_link_in_the_sandbox(tmp_path: Path):
    sandbox, image = tmp_path / "work/7", tmp_path / "image"
    sandbox.mkdir(parents=True)
    (image / "etc").mkdir(parents=True)
    (image / "etc/hosts").symlink_to(sandbox / "hosts")
    (sandbox / "hosts").symlink_to("/etc/resolv.conf")

    done = subprocess.run([sys.executable, "-c", ENTER, sandbox, image], capture_output=True, text=True, check=True)

    assert "leads /etc/hosts out of the container" in done.stdout
