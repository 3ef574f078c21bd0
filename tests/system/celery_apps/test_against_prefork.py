"""Takes one application through the life of a real prefork worker, and through the same life on tiflow.

The outcomes of the tasks must be equal. So must the count of every signal in every phase, except for `DIFFERENCES`.
"""

import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import closing

import pytest

from tests.support.cluster import eventually
from tests.system.celery_apps.life_cycle import SOURCE, WAIT_S, Sender, deploy

pytestmark = pytest.mark.tier(3)

_OF_IMPORT = (
    *("import_modules", "celeryd_init", "worker_init", "after_setup_logger", "after_setup_task_logger"),
    *("celeryd_after_setup", "worker_before_create_process"),
)
_OF_SHUTDOWN = ("worker_shutting_down", "worker_shutdown")
_IMPORTED_TWICE = "the check of a deploy imports the app before the fork server does, and both need these effects"
_NO_MAIN_PROCESS = "no process stands for the whole worker; a fork server also exits while other processes run tasks"
_IDLE_FORK_SERVER = "a fork server runs no code of the app between forks, so it sends this signal before the first"

#: the phase, the signals, how much more often tiflow sends each of them, and the reason
DIFFERENCES = [
    ("start_up", _OF_IMPORT, +1, _IMPORTED_TWICE),
    ("replace_process", ("worker_before_create_process",), -1, _IDLE_FORK_SERVER),
    ("redeploy", _OF_IMPORT, +1, _IMPORTED_TWICE),
    ("redeploy", _OF_SHUTDOWN, -1, _NO_MAIN_PROCESS),
    ("terminate", _OF_SHUTDOWN, -1, _NO_MAIN_PROCESS),
]


class PreforkWorker:
    def __init__(self, redis_url):
        self.sender = Sender(redis_url)
        self._redis_url = redis_url
        self._process = None

    def deploy(self, version):
        if self._process is not None:
            self.send_sigterm()
            self.wait()
        command = [sys.executable, "-B", "-m", "celery", "--quiet", "--app=life", "worker", "--concurrency=1"]
        command += ["--without-gossip", "--without-mingle", "--without-heartbeat"]
        env = os.environ | {"REDIS_URL": self._redis_url, "VERSION": version}
        self._process = subprocess.Popen(command, cwd=SOURCE, env=env, start_new_session=True)

    def send_sigterm(self):
        before = self.sender.signals()["worker_shutting_down"]
        self._process.terminate()
        eventually(lambda: self.sender.signals()["worker_shutting_down"] > before, WAIT_S)

    def wait(self):
        assert self._process.wait(WAIT_S) == 0

    def close(self):
        if self._process is not None and self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self.sender.close()


class Executor:
    def __init__(self, redis_url, cluster, directory):
        self.sender = Sender(redis_url, cluster)
        self._redis_url = redis_url
        self._cluster = cluster
        self._directory = directory

    def deploy(self, version):
        deploy(self._cluster, self._directory, {"REDIS_URL": self._redis_url, "VERSION": version})
        # The process of the check would serve tasks until the fork server is ready, so the counts would vary. Each
        # later deploy also ends the previous fork server.
        exits = 2 * int(version) - 1
        eventually(lambda: self.sender.redis.get("exits") == str(exits), WAIT_S)

    def send_sigterm(self):
        self._cluster.signal("e1", signal.SIGTERM)
        eventually(lambda: "executor_draining" in self._cluster.log("e1"), WAIT_S)

    def wait(self):
        assert self._cluster.wait("e1") == 0

    def close(self):
        self.sender.close()


def start_up(worker):
    worker.deploy("1")
    return [worker.sender.run(name) for name in ("signals_before_task", "version", "fail")]


def replace_process(worker):
    return [worker.sender.run(name) for name in ("crash", "version")]


def redeploy(worker):
    worker.deploy("2")
    return [worker.sender.run("version")]


def terminate(worker):
    celery_id = worker.sender.send("blocked")
    eventually(lambda: worker.sender.redis.exists("has-begun"), WAIT_S)
    worker.send_sigterm()
    worker.sender.redis.set("may-end", 1)
    worker.wait()
    return [worker.sender.outcome(celery_id)]


def live(worker):
    """Return the outcomes and the counts of the signals, both by phase."""
    outcomes, signals, start = {}, {}, 0
    with closing(worker):
        for phase in (start_up, replace_process, redeploy, terminate):
            outcomes[phase.__name__] = phase(worker)
            signals[phase.__name__] = counts = worker.sender.signals(start)
            start += counts.total()
    return outcomes, signals


def differences(expected: dict[str, Counter], seen: dict[str, Counter]):
    return {
        (phase, name): seen[phase][name] - expected[phase][name]
        for phase in expected
        for name in expected[phase] | seen[phase]
        if seen[phase][name] != expected[phase][name]
    }


def test_only_the_listed_signals_differ_from_a_prefork_worker(new_cluster, redis_url, tmp_path):
    celery_outcomes, celery_signals = live(PreforkWorker(redis_url))
    cluster = new_cluster(masters=1, executors=1, slots=1, executor_config={"drain-timeout": f"{WAIT_S}s"})
    outcomes, signals = live(Executor(redis_url, cluster, tmp_path))

    assert outcomes == celery_outcomes
    assert outcomes["replace_process"] == ["WorkerLostError", "1"]
    assert outcomes["terminate"] == ["finished"]
    assert [counts["worker_ready"] for counts in signals.values()] == [1, 0, 1, 0]
    listed = {(phase, name): more for phase, names, more, _ in DIFFERENCES for name in names}
    assert differences(celery_signals, signals) == listed
