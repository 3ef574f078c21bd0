"""Cleanup after a test has killed an executor together with its supervisor and reaper."""

import json
import time
from pathlib import Path

from tiflow.exec.data.copy_detection import location
from tiflow.exec.linux import capacity, cgroups

REMOVE_S_MAX = 30.0  #: time limit; on a busy machine the kernel needs a while to end killed processes


def remove_cgroup(data_dir: Path) -> None:
    """Remove the cgroup of the executor with this data directory, if it had one."""
    own, identity = capacity.own_cgroup(), data_dir / "executor.json"
    if own is None or not identity.exists() or not (data_dir / "lock").exists():
        return
    path = own / f"tiflow-{json.loads(identity.read_text())['uid']}-{location(str(data_dir))}"
    until_s = time.monotonic() + REMOVE_S_MAX
    while path.exists() and time.monotonic() < until_s:
        cgroups.clear(str(path))
