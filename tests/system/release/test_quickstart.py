"""The script that checks each file of a release also runs with the checkout, so that it stays up to date."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import REPOSITORY
from tiflow import __version__


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_the_quickstart_runs_without_a_network():
    offline = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    script = [sys.executable, Path(__file__).with_name("quickstart.py"), REPOSITORY / "README.md", __version__]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"

    subprocess.run([*offline, *script], env={"PATH": path}, check=True)
