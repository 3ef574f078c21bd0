"""Tests the image and docker-compose clusters with real containers, while faults are injected.

    make deploy_test

The test stops everything that it has started. With `--where-possible`, it succeeds if this machine cannot run a
docker engine, or is too slow to finish within `--within` seconds.
"""

import argparse
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from tests.deploy.engine import IMAGE, Docker, Failed, Impossible, base_images, engine, log
from tests.deploy.pods import MARKS, RUN_ENGINE, Cluster, until

NEXT_IMAGE: Final = "dataflow:next"
OVER_BASE_BYTES_MAX: Final = 200_000_000
#: parts of error messages of pip and apt that mean that the network is not available
NETWORK: Final = ("Could not connect", "Failed to fetch", "Max retries", "Read timed out", "Temporary failure")


def build(docker: Docker) -> None:
    environment = {"BUILD_ARGS": "--network=host", "DOCKER_BUILDKIT": "0"}
    try:
        docker.run("bash", RUN_ENGINE, "build", env=environment, timeout_s=1_200)
    except Failed as error:
        if any(words in str(error) for words in NETWORK):
            raise Impossible(f"cannot download packages for the image: {error}") from error
        raise
    sizes = [int(docker.run("docker", "inspect", "-f", "{{.Size}}", image)) for image in (IMAGE, "python:3.11-slim")]
    over_base = sizes[0] - sizes[1]
    log(f"built {IMAGE}: {sizes[0] / 1e6:.0f} MB, {over_base / 1e6:.0f} MB more than its base")
    if over_base > OVER_BASE_BYTES_MAX:
        raise Failed(f"the image adds {over_base / 1e6:.0f} MB to its base; at most {OVER_BASE_BYTES_MAX / 1e6:.0f}")


def deploy_cluster(cluster: Cluster) -> None:
    cluster.deploy("3m1e.yaml")
    if "removing" in cluster.deploy("3m1e.yaml"):
        raise Failed("a second deployment of the same file removes something")
    refusals = {
        "has its data in /tmp/df/master": cluster.rejection("deploy", "3m1e.yaml", TIFLOW_DATA="/tmp/df/other"),
        "the number of masters cannot change": cluster.rejection("deploy", "1m1e.yaml"),
        "there is no image dataflow:none: build it": cluster.rejection(
            "deploy", "3m1e.yaml", TIFLOW_IMAGE="dataflow:none"
        ),
        "and it cannot be pulled": cluster.rejection("deploy", "3m1e.yaml", TIFLOW_MYSQL_IMAGE="mysql:none"),
    }
    for words, stderr in refusals.items():
        if words not in stderr:
            raise Failed(f"run-engine.sh printed {stderr!r}, expected: {words}")


def kill_leader(cluster: Cluster) -> None:
    cluster.submit("leader", 60)
    leader = cluster.leader()
    cluster.docker("kill", cluster.container(leader))
    log(f"killed the container of the leader, {leader}")
    cluster.finished("leader", 60)
    cluster.docker("start", cluster.container(leader))


def pause_mysql(cluster: Cluster) -> None:
    cluster.docker("pause", cluster.container("mysql"))
    log("paused MySQL")
    cluster.submit("mysql", 40)
    cluster.finished("mysql", 40)
    cluster.docker("unpause", cluster.container("mysql"))

    def projected() -> bool:
        query = "select state from tiflow.jobs where id = 'mysql'"
        return "Finished" in cluster.compose("exec", "-T", "mysql", "mysql", "-utiflow", "-ptiflow", "-Ne", query)

    until("the job in MySQL", projected)
    until("MySQL is healthy", lambda: cluster.health("mysql") == "healthy")
    log("MySQL runs again and contains the job")


def scale_out(cluster: Cluster) -> None:
    cluster.deploy("3m3e.yaml")
    if cluster.executors() != {"executor-0", "executor-1", "executor-2"}:
        raise Failed(f"expected 3 executors, got {cluster.executors()}")
    log("scaled from one executor to three")


def disconnect_executor(cluster: Cluster) -> None:
    cluster.submit("network", 80)
    container = cluster.container("executor-0")
    cluster.docker("network", "disconnect", "tiflow_default", container)
    log("disconnected executor-0 from its network")
    cluster.finished("network", 80)
    cluster.docker("network", "connect", "--alias", "executor-0", "tiflow_default", container)
    until("executor-0 is back", lambda: "executor-0" in cluster.executors())


def upgrade(cluster: Cluster) -> None:
    cluster.docker("tag", IMAGE, NEXT_IMAGE)
    cluster.submit("upgrade", 80)
    for master in cluster.masters:
        cluster.compose("up", "--detach", "--no-deps", "--wait", "--force-recreate", master, image=NEXT_IMAGE)
        until(f"{master} has caught up", cluster.caught_up)
    log("replaced the masters, one at a time")
    cluster.finished("upgrade", 80)


def scale_in(cluster: Cluster) -> None:
    cluster.submit("fewer", 60)
    printed = cluster.deploy("3m1e.yaml")
    if "removing what is not in" not in printed or not printed.count("executor-1 executor-2"):
        raise Failed(f"the output does not name the removed containers: {printed}")
    left = {name for name in cluster.services() if name.startswith("executor-")}
    if left != {"executor-0"}:
        raise Failed(f"expected only executor-0, got {left}")
    cluster.finished("fewer", 60)
    log("scaled from three executors to one")


def reboot(cluster: Cluster) -> None:
    """Like a reboot that empties /tmp: Docker starts the containers that were running, in any order."""
    script = "until test -e /marks/rebooted; do sleep 0.2; done"
    cluster.tiflow(
        "job", "submit", "/dev/stdin", input=f'id = "long"\ntype = "command"\nargv = ["sh", "-c", "{script}"]'
    )
    query = ("exec", "-T", "mysql", "mysql", "-utiflow", "-ptiflow", "-Ne", "select id from tiflow.jobs")
    until("the job in MySQL", lambda: "long" in cluster.compose(*query))
    running = sorted(map(cluster.container, cluster.services()), reverse=True)  # masters first
    cluster.docker("kill", *running)
    shutil.rmtree("/tmp/df/master")
    (MARKS / "rebooted").touch()
    cluster.docker("start", *running)
    until("the end of the restored job", lambda: cluster.job("long")["state"] == "Finished")
    cluster.finished("leader", 60)
    until("healthy containers", lambda: all(cluster.health(name) == "healthy" for name in cluster.services()))
    cluster.deploy("3m1e.yaml")


def use_tls(cluster: Cluster) -> None:
    cluster.stop()
    if cluster.services():
        raise Failed(f"still running after stop: {cluster.services()}")
    shutil.rmtree("/tmp/df/master")
    cluster.deploy("3m3e_with_tls.yaml")
    cluster.submit("tls", 30)
    cluster.finished("tls", 30)


def keep_keys_private(cluster: Cluster) -> None:
    for service in ("server-master-0", "executor-0"):
        keys = cluster.compose("exec", "-T", service, "sh", "-c", "stat -c '%n %a' /certs/*key*").split()
        if keys != [f"/certs/{service}-key.pem", "600"]:
            raise Failed(f"{service} must have only its own key, with mode 600, got {keys}")
    script = "test $(id -un) = tiflow-task && ! cat /certs/*key* && ! getent hosts mysql"
    for job in (
        f'type = "command"\nargv = ["sh", "-c", "{script}"]\nattempts = 1',
        'type = "fake"\n[config]\nworker-count = 1\ntarget-tick = 3\ntick-interval = "100ms"',
    ):
        cluster.tiflow("job", "run", "/dev/stdin", input=job)


STEPS: Final[Sequence[Callable[[Cluster], None]]] = (
    deploy_cluster,
    kill_leader,
    pause_mysql,
    scale_out,
    disconnect_executor,
    upgrade,
    scale_in,
    reboot,
    use_tls,
    keep_keys_private,
)


def _set_time_limit(within_s: int) -> None:
    """Raise exceptions for the time limit and for SIGTERM, so that the engine is stopped in any case."""

    def give_up(*_: object) -> None:
        raise Impossible(f"the tests did not finish within {within_s} s")

    signal.signal(signal.SIGALRM, give_up)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    signal.alarm(within_s)


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.deploy.live")
    parser.add_argument("--where-possible", action="store_true")
    parser.add_argument("--within", type=int, default=0, metavar="SECONDS")
    options = parser.parse_args(argv)
    _set_time_limit(options.within)
    for part in ("marks", "master"):
        shutil.rmtree(Path("/tmp/df") / part, ignore_errors=True)
    MARKS.mkdir(parents=True)
    MARKS.chmod(0o1777)
    began_s = time.monotonic()
    passed = 0
    try:
        with ExitStack() as stack:
            docker = stack.enter_context(engine())
            mysql = base_images(docker)
            build(docker)
            passed += 1
            docker.network("own")
            cluster = Cluster(docker, mysql)
            stack.callback(cluster.stop)
            stack.callback(signal.alarm, 0)  # do not interrupt the cleanup
            for step in STEPS:
                step(cluster)
                passed += 1
                log(f"ok: {step.__name__.replace('_', ' ')}")
    except Impossible as reason:
        log(f"SKIPPED: {reason}")
        return 0 if options.where_possible else 1
    except Failed as broken:
        log(f"FAILED: {broken}")
        print(f"{passed} passed, 1 failed in {time.monotonic() - began_s:.0f}s")
        return 1
    finally:
        for part in ("marks", "master"):
            shutil.rmtree(Path("/tmp/df") / part, ignore_errors=True)
    log("all tests passed")
    print(f"{passed} passed in {time.monotonic() - began_s:.0f}s")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
