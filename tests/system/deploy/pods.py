"""A docker-compose cluster for `make test-all ONLY=docker`, and jobs whose tasks write marks."""

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from tests.system.deploy.engine import COMPOSE, IMAGE, Docker, Failed, log
from tests.system.deploy.tools import ENGINE, REPOSITORY

RUN_ENGINE: Final = str(ENGINE / "run-engine.sh")
#: holds all files of the test, which deletes it. /tmp/df is not used, because a trial cluster has its data there
SCRATCH: Final = Path("/tmp/tiflow-docker-test")
DATA: Final = SCRATCH / "master"  #: data of the masters of docker-compose
MARKS: Final = SCRATCH / "marks"  #: directory for the marks that tasks write when they start and end
CONFIG_HOME: Final = SCRATCH / "config"  #: replaces ~/.config for run-engine.sh and for clients on this machine
TASK_S: Final = 0.4


class Cluster:
    """A docker-compose cluster."""

    def __init__(self, docker: Docker, mysql: str) -> None:
        self._docker = docker
        self._environment = {
            "TIFLOW_MYSQL_IMAGE": mysql,
            "READY_S": "300",
            "XDG_CONFIG_HOME": str(CONFIG_HOME),
            "TIFLOW_DATA": str(DATA),
        }
        self._files: list[str] = []
        self.masters: list[str] = []

    @property
    def engine(self) -> Docker:
        return self._docker

    def deploy(self, file: str, *additions: Path, image: str = IMAGE, **variables: str) -> str:
        """Start the cluster, or change it to match the files. Its executors share MARKS.

        Returns:
            The output of run-engine.sh.
        """
        self.masters = [f"server-master-{number}" for number in range(int(file[0]))]
        executors = {f"executor-{number}": {"volumes": [f"{MARKS}:/marks"]} for number in range(int(file[2]))}
        override = MARKS / "override.yaml"
        override.write_text(json.dumps({"services": executors}))
        self._files = [str(COMPOSE / file), *map(str, additions), str(override)]
        started_s = time.monotonic()
        environment = self._environment | {"TIFLOW_IMAGE": image} | variables
        printed = self._docker.run("bash", RUN_ENGINE, "deploy", *self._files, env=environment)
        log(f"{file} is ready, {time.monotonic() - started_s:.1f} s after its start")
        return printed

    def start(self, file: Path, masters: list[str]) -> None:
        """Start the containers of any file, without run-engine.sh."""
        self.masters, self._files = masters, [str(file)]
        self.compose("up", "--detach")

    def rejection(self, *argv: str, **environment: str) -> str:
        """Return the error message of run-engine.sh, which must be one line. Raises Failed if there is none."""
        code, _, stderr = self._docker.try_run("bash", RUN_ENGINE, *argv, env=self._environment | environment)
        if code != 1 or not stderr.startswith("run-engine.sh: ") or len(stderr.splitlines()) != 1:
            raise Failed(f"run-engine.sh {' '.join(argv)} ended with {code}: {stderr}")
        return stderr

    def stop(self) -> None:
        if self._files:
            self._docker.run("bash", RUN_ENGINE, "stop", *self._files, env=self._environment)

    def compose(self, *argv: str, input: str | None = None, image: str = IMAGE) -> str:
        flags = [word for file in self._files for word in ("-f", file)]
        return self._docker.run(
            "docker-compose", *flags, *argv, input=input, env=self._environment | {"TIFLOW_IMAGE": image}
        )

    def docker(self, *argv: str) -> str:
        return self._docker.run("docker", *argv)

    def shell(self, service: str, command: str) -> str:
        """Run a command in a container, and return its stdout and stderr, even if it fails."""
        return self.compose("exec", "-T", service, "sh", "-c", f"({command}) 2>&1 || true")

    def tiflow_on_host(self, *argv: str) -> str:
        """Run `tiflow ARGV` outside the containers, and return its output."""
        environment = self._environment | {"PYTHONPATH": str(REPOSITORY)}
        return self._docker.run(sys.executable, "-m", "tiflow", *argv, env=environment)

    def shell_on_host(self, script: str) -> str:
        """Run a script that calls `tiflow` in MARKS outside the containers, and return its stdout and stderr."""
        environment = self._environment | {"PYTHONPATH": str(REPOSITORY)}
        prelude = f'exec 2>&1; cd {MARKS}; tiflow() {{ "$0" -m tiflow "$@"; }}'
        return self._docker.run("sh", "-ec", f"{prelude}\n{script}", sys.executable, env=environment)

    def container(self, service: str) -> str:
        return f"tiflow-{service}-1"

    def services(self) -> set[str]:
        """Return the names of all running services, from any file."""
        names = self.docker("ps", "--format", "{{.Names}}").split()
        return {name.removeprefix("tiflow-").removesuffix("-1") for name in names}

    def tiflow(self, *argv: str, input: str | None = None) -> str:
        """Run `tiflow ARGV` in the container of a running master, and return its output."""
        service = next(name for name in self.masters if self._running(name))
        peers = "TIFLOW_MASTER_ADDRS=" + ",".join(f"{name}:10240" for name in self.masters)
        return self.compose("exec", "-T", "-e", peers, service, "/tiflow", *argv, input=input)

    def shell_on_master(self, script: str) -> str:
        """Run a script in the container of the first master, and return its stdout. Raises Failed."""
        return self.compose("exec", "-T", self.masters[0], "sh", "-ec", script)

    def status(self) -> list[dict[str, Any]]:
        masters: list[dict[str, Any]] = json.loads(self.tiflow("raft", "status", "--json"))["masters"]
        return masters

    def leader(self) -> str:
        leaders: list[str] = until(
            "a leader", lambda: [one["name"] for one in self.status() if one["role"] == "leader"]
        )
        return leaders[0]

    def executors(self) -> set[str]:
        """Return the names of the executors that are alive."""
        listed = json.loads(self.tiflow("executor", "list", "--json"))
        return {one["name"] for one in listed if one["state"] == "alive"}

    def caught_up(self) -> bool:
        lags = [peer["lag"] for one in self.status() for peer in one["peers"] if peer["connected"]]
        return len(lags) == len(self.masters) - 1 and not any(lags)

    def health(self, service: str) -> str:
        return self.docker("inspect", "-f", "{{.State.Health.Status}}", self.container(service)).strip()

    def _running(self, service: str) -> bool:
        return self.docker("inspect", "-f", "{{.State.Running}}", self.container(service)).strip() == "true"

    # ---- jobs

    def submit(self, id: str, count: int) -> None:
        """Submit a job whose tasks write a mark when they start and when they end."""
        mark = f"$(date +%s%N) >>/marks/{id}-{{index}}"
        script = f"echo b {mark}; sleep {TASK_S}; echo e {mark}"
        job = f'id = "{id}"\nargv = ["sh", "-c", "{script}"]\ncount = {count}\nretries = 2\n'
        self.tiflow("job", "run", "-d", "/dev/stdin", input=job)

    def job(self, id: str) -> dict[str, Any]:
        job: dict[str, Any] = json.loads(self.tiflow("job", "get", id, "--json"))
        return job

    def finished(self, id: str, count: int) -> None:
        """Wait for a job. Raises Failed unless all tasks succeeded and no two attempts of a task overlapped."""
        job = until(f"the end of job {id}", lambda: (job := self.job(id))["ended_at_ms"] and job, within_s=300)
        succeeded = job["tasks"]["succeeded"]
        if (job["state"], succeeded) != ("succeeded", count):
            raise Failed(f"job {id} is {job['state']}: {succeeded} of {count} tasks succeeded")
        judged = [check_marks((MARKS / f"{id}-{index}").read_text()) for index in range(count)]
        retries, overlaps, unended = (sum(column) for column in zip(*judged, strict=True))
        if overlaps or unended:
            raise Failed(
                f"job {id}: {overlaps} attempts started while an earlier attempt of the same task may have been "
                f"running, and {unended} tasks wrote no end"
            )
        log(f"job {id}: {count} tasks succeeded, {retries} retries, no overlap")


def check_marks(marks: str) -> tuple[int, int, int]:
    """Check the marks of a task. Each line consists of `b` (begin) or `e` (end) and a time in ns.

    Returns:
        The number of retries, the number of attempts that started while an earlier one may have been running, and 1
        if the last attempt has no end, otherwise 0.
    """
    begun: int | None = None
    begins = overlaps = 0
    for line in marks.splitlines():
        kind, at_ns = line.split()
        if kind == "e":
            begun = None
            continue
        begins += 1
        # an attempt without an end was killed, but may have run for its whole duration
        overlaps += begun is not None and int(at_ns) - begun < TASK_S * 1e9
        begun = int(at_ns)
    return begins - 1, overlaps, int(begun is not None or not begins)


def until(what: str, condition: Callable[[], Any], within_s: float = 180.0) -> Any:
    """Wait until `condition()` is true, and return its value. Raises Failed after `within_s`."""
    deadline_s = time.monotonic() + within_s
    while True:
        try:
            if value := condition():
                return value
            last: object = value
        except Failed as error:
            last = error
        if time.monotonic() > deadline_s:
            raise Failed(f"timeout after {within_s:g} s: {what}; last: {last}")
        time.sleep(0.3)
