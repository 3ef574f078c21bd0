"""The pid and mount namespaces of containers."""

import os
import subprocess
import sys

import pytest

#: restricts /proc like systemd or a container runtime, and then enters a pid namespace
PROGRAM = """
import os
from tiflow.exec.supervisor.isolation import container, namespaces

namespaces.create(with_user=False)
namespaces.mount("proc", "/proc", "proc", 0, "hidepid=2")
namespaces.mount("/proc/sys", "/proc/sys", "", namespaces.BIND)
namespaces.restrict("/proc/sys", namespaces.READ_ONLY)
namespaces.isolate(container.watch_parent())
print("can write:", os.access("/proc/sys/kernel/hostname", os.W_OK))
os.setgid(65534)
os.setuid(65534)
print("sees others:", os.path.exists("/proc/1/status"))
"""


@pytest.mark.tier(2)
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_the_new_proc_has_the_restrictions_of_the_old_one():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, start_new_session=True)

    assert printed == "can write: False\nsees others: False\n"
