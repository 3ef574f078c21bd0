"""Tests the image, docker-compose clusters and the pods of the helm chart with real containers, and injects faults.

    make deploy_test

The test stops everything that it has started. With `--where-possible`, it succeeds if this machine cannot run a
docker engine, or is too slow to finish within `--within` seconds.
"""

import argparse
import json
import shutil
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from typing import Final

from tests.deploy.closed import check_keys_are_private, check_strangers_are_refused
from tests.deploy.engine import IMAGE, Docker, Failed, Impossible, base_images, engine, log
from tests.deploy.manifests import Manifests
from tests.deploy.pods import CONFIG_HOME, MARKS, RUN_ENGINE, Cluster, until
from tests.deploy.tools import ENGINE, REPOSITORY, TOOLS, run

PODS: Final = Path("/tmp/df/pods")  #: volumes of the pods of the helm chart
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
    cluster.tiflow_on_host("job", "list")  # with the token and the CA from before
    until("healthy containers", lambda: all(cluster.health(name) == "healthy" for name in cluster.services()))
    cluster.deploy("3m1e.yaml")


def refuse_strangers(cluster: Cluster) -> None:
    check_strangers_are_refused(cluster, "executor-0", "server-master-0", "/keys/ca.pem")


def keep_keys_private(cluster: Cluster) -> None:
    check_keys_are_private(cluster, "executor-0", "/tmp/df/executor")
    for job in (
        'type = "command"\nargv = ["sh", "-c", "! getent hosts mysql"]\nattempts = 1',
        'type = "fake"\n[config]\nworker-count = 1\ntarget-tick = 3\ntick-interval = "100ms"',
    ):
        cluster.tiflow("job", "run", "/dev/stdin", input=job)


def call_from_the_host(cluster: Cluster) -> None:
    cluster.tiflow_on_host("job", "run", str(REPOSITORY / "examples/command.toml"))
    cluster.tiflow_on_host("--master-addrs", "localhost:12240", "token", "list")


def scrape_like_prometheus(cluster: Cluster) -> None:
    container = ("--rm", "--user=65534", "--network=tiflow_database", "--volume=tiflow_keys-prometheus:/keys:ro")
    curl = """curl -sSf --noproxy '*' --cacert /keys/ca.pem -H "Authorization: Bearer $(cat /keys/token)" """
    for path in ("metrics", "metrics/jobs"):
        cluster.docker(
            "run", *container, "--entrypoint=sh", IMAGE, "-c", f"{curl} https://server-master-1:10250/{path}"
        )


def start_again_with_new_keys(cluster: Cluster) -> None:
    cluster.stop()
    if left := [*cluster.services(), *CONFIG_HOME.glob("tiflow/tokens/*")]:
        raise Failed(f"still there after stop: {left}")
    cluster.deploy("3m3e_with_tls.yaml")
    cluster.submit("again", 30)
    cluster.finished("again", 30)


def run_the_pods_of_the_chart(cluster: Cluster) -> None:
    cluster.stop()
    values = (
        "executor.replicas=2,executor.slots=2,metadata.mysql.enabled=false,"
        "chaosTestCase.enabled=true,chaosTestCase.duration=1s,chaosTestCase.jobs=1,chaosTestCase.workers=2"
    )
    rendered = run(str(TOOLS / "helm4"), "template", "test", str(ENGINE / "helm/tiflow"), "--set", values)
    if rendered.returncode != 0:
        raise Failed(rendered.stderr)
    services = Manifests(rendered.stdout).to_compose(PODS)
    (PODS / "pods.yaml").write_text(json.dumps(services))
    cluster.start(PODS / "pods.yaml", [f"test-server-master-{number}" for number in range(3)])
    until("both executors", lambda: len(cluster.executors()) == 2)
    for pod in ("test-test", "test-chaos-test-case"):
        cluster.compose("run", "--rm", "-T", "--use-aliases", pod)


def keep_the_chart_closed(cluster: Cluster) -> None:
    master = "test-server-master-0.test-server-master.default.svc"
    check_strangers_are_refused(cluster, "test-executor-0", master, "/keys/ca.crt")
    check_keys_are_private(cluster, "test-executor-0", "/data")


def replace_the_pods_of_the_chart(cluster: Cluster) -> None:
    """Like `helm uninstall` and `helm install`, with a lost volume of an executor."""
    token = cluster.tiflow("token", "create", "ada", "--role", "viewer").strip()
    cluster.compose("down")
    for path in (PODS / "test-executor-1/data").iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    cluster.compose("up", "--detach", "--wait")  # an executor is healthy only with a certificate
    cluster.compose("run", "--rm", "-T", "test-test")
    cluster.compose("exec", "-T", "-e", f"TIFLOW_TOKEN={token}", cluster.masters[0], "/tiflow", "job", "list")


STEPS: Final[Mapping[str, Sequence[Callable[[Cluster], None]]]] = {
    "compose": (
        deploy_cluster,
        refuse_strangers,
        keep_keys_private,
        call_from_the_host,
        scrape_like_prometheus,
        kill_leader,
        pause_mysql,
        scale_out,
        disconnect_executor,
        upgrade,
        scale_in,
        reboot,
        start_again_with_new_keys,
    ),
    "chart": (run_the_pods_of_the_chart, keep_the_chart_closed, replace_the_pods_of_the_chart),
}


def _remove_files() -> None:
    for directory in (MARKS, CONFIG_HOME, PODS, Path("/tmp/df/master")):
        shutil.rmtree(directory, ignore_errors=True)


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
    parser.add_argument("--only", choices=STEPS)
    options = parser.parse_args(argv)
    _set_time_limit(options.within)
    _remove_files()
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
            for step in STEPS[options.only] if options.only else chain(*STEPS.values()):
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
        _remove_files()
    log("all tests passed")
    print(f"{passed} passed in {time.monotonic() - began_s:.0f}s")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
