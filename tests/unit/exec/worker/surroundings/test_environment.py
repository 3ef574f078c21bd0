"""The variables of a worker process. Each test runs in a process of its own, because it changes the environment."""

import subprocess
import sys


def printed(script: str) -> list[str]:
    imports = "import os, resource\nfrom tiflow.exec.worker.surroundings.environment import set_for_task\n"
    return subprocess.check_output([sys.executable, "-c", imports + script], text=True).split()


def test_child_processes_see_the_newest_value():
    script = """
for value in ("first", "x" * 5_000, "2"):
    set_for_task({"TIFLOW_JOB_ID": value})
    os.system("echo $TIFLOW_JOB_ID")
os.unsetenv("TIFLOW_JOB_ID")
set_for_task({"TIFLOW_JOB_ID": "third"})
os.system("echo $TIFLOW_JOB_ID")
print(os.environ["TIFLOW_JOB_ID"])
"""
    assert printed(script) == ["first", "x" * 5_000, "2", "third", "third"]


def test_the_values_of_earlier_calls_take_no_memory():
    script = """
def resident_bytes():
    return int(open("/proc/self/statm").read().split()[1]) * resource.getpagesize()

before = resident_bytes()
for number in range(20_000):
    set_for_task({"TIFLOW_JOB_KEY": f"{number:{number // 4}}"})
print(resident_bytes() - before)
"""
    (grown_bytes,) = printed(script)
    assert int(grown_bytes) < 1 << 20
