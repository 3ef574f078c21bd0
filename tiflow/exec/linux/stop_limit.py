"""Finds out how long after SIGTERM the service manager kills this executor.

A killed executor can neither give its tasks their grace periods nor report them, so its shutdown must end earlier.
"""

import math
import os
import re
import subprocess
from pathlib import Path

#: The chart sets this variable, because a container cannot see the grace period of its pod.
VARIABLE = "TIFLOW_STOP_LIMIT_SECONDS"
CGROUP_FILE = Path("/proc/self/cgroup")
QUERY_S_MAX = 3.0
#: the units in which systemd prints a time span; see systemd.time(7)
_UNITS_S = {
    "ms": 0.001,
    "s": 1,
    "min": 60,
    "h": 3_600,
    "d": 86_400,
    "w": 604_800,
    "month": 2_629_800,
    "y": 31_557_600,
}


def stop_limit_s() -> float:
    """Return the time between SIGTERM and SIGKILL; infinite if it is unknown. This may block for QUERY_S_MAX."""
    declared = os.environ.get(VARIABLE, "")
    if declared.isdecimal():
        return float(declared)
    try:
        properties = _unit_properties()
    except (OSError, subprocess.SubprocessError):  # there is no systemd, or it does not answer
        return math.inf
    if properties.get("ActiveState") != "deactivating":  # someone else has sent the signal
        return math.inf
    parts = re.findall(r"(\d+(?:\.\d+)?)([a-z]+)", properties.get("TimeoutStopUSec", ""))
    return sum(float(number) * _UNITS_S.get(unit, 0) for number, unit in parts) or math.inf


def _unit_properties() -> dict[str, str]:
    """Ask systemd about the service of this process. The result is empty outside a service."""
    units = re.findall(r"/([^/\n]+\.service)(?=/|$)", CGROUP_FILE.read_text(), re.MULTILINE)
    if not units:
        return {}
    argv = ["systemctl", "show", "--property=ActiveState,TimeoutStopUSec", "--", units[-1]]
    output = subprocess.run(argv, capture_output=True, text=True, check=True, timeout=QUERY_S_MAX).stdout
    return dict(re.findall(r"(\w+)=(.*)", output))
