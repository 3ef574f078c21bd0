"""Masters and executors work while their log cannot be written."""

import os
import re
import signal
from collections.abc import Callable

from tests.support.calls import start_command
from tests.support.cluster import EARLY, Cluster, eventually

NewCluster = Callable[..., Cluster]

#: stderr becomes a full pipe. Its read end is stdin, so that it stays open in all children. SIGUSR1 causes a warning
BLOCKED_STDERR = f"""{EARLY}
import fcntl, os, signal, warnings
read_end, write_end = os.pipe()
os.write(write_end, bytes(fcntl.fcntl(write_end, fcntl.F_GETPIPE_SZ)))
os.dup2(read_end, 0)
os.dup2(write_end, 2)
signal.signal(signal.SIGUSR1, lambda *_: warnings.warn("of a library"))
"""
#: the last lines are only written if the process waits for them
SLOW_LOG = """
import threading
from tiflow.daemon.log import background, queued, sinks
waiting, drain = threading.Event(), queued.QueuedStream.drain
def write(fd, data):
    if b"supervisor_died" in data or b"executor_stopped" in data:
        waiting.wait()
    return sinks.write_blocking(fd, data)
background.write_blocking = write
queued.QueuedStream.drain = lambda self, _: waiting.set() or drain(self, 60)
"""


def runs_a_job(cluster: Cluster) -> bool:
    return start_command(cluster.client(), ["true"]).wait(timeout=60).state == "succeeded"


def test_a_full_disk_under_the_log_file_ends_no_process(new_cluster: NewCluster):
    config = {"log": {"file": "/dev/full"}}
    cluster = new_cluster(masters=1, executors=1, master_config=config, executor_config=config)

    assert runs_a_job(cluster)
    assert re.search(r"\ntiflow_log_lines_dropped_total [1-9]", cluster.get("m1"))


def test_a_hanging_reader_of_stderr_blocks_no_process(new_cluster: NewCluster):
    verbose = BLOCKED_STDERR + "os.environ.update(GRPC_VERBOSITY='DEBUG', GRPC_TRACE='api')"
    cluster = new_cluster(masters=1, executors=1, patches={"m1": verbose, "e1": BLOCKED_STDERR})
    for name in ("m1", "e1"):
        cluster.signal(name, signal.SIGUSR1)
    assert runs_a_job(cluster)

    cluster.kill("e1")  # the fixture fails if its reporter stays, or if the master ignores SIGTERM


def test_the_last_lines_before_a_restart_and_an_exit_are_written(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=1, patches={"e1": SLOW_LOG})
    eventually(lambda: "executor_registered" in cluster.log("e1"))  # the leader knows the executor a moment earlier
    reaper = eventually(lambda: re.search(r"supervisor=(\d+)", cluster.log("e1")))[1]
    with open(f"/proc/{reaper}/task/{reaper}/children") as children:
        os.kill(int(children.read()), signal.SIGKILL)
    eventually(lambda: cluster.log("e1").count("executor_registered") == 2)
    cluster.kill("e1", signal.SIGTERM)

    assert "supervisor_died" in cluster.log("e1")
    assert "executor_stopped" in cluster.log("e1")
