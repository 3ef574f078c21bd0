"""The life of a release, step by step. Each step starts from the state that the previous one left."""

import json
from typing import Final

import yaml

from tests.system.deploy.closed import check_projects_are_apart
from tests.system.deploy.engine import Failed, log
from tests.system.deploy.pods import until
from tests.system.deploy.tools import REPOSITORY
from tests.system.k8s.load import WITNESS, Job, start_witness, under_load
from tests.system.k8s.release import CHART, EXECUTORS, HERE, MASTERS, NAME, TIMEOUT, WAIT_S, Release

GROUP: Final = f"{EXECUTORS}-extra"  #: StatefulSet of the group in values-upgrade.yaml
EVERYTHING: Final = REPOSITORY / "tests/system/deploy/values-everything.yaml"


def install(release: Release) -> None:
    release.deploy("install")
    check_no_restarts(release)
    start_witness(release)


def run_helm_test(release: Release) -> None:
    release.helm("test", NAME, TIMEOUT)


def connect_a_client(release: Release) -> None:
    """Follow "Connect to the cluster" in docs/operate/kubernetes.md, from a pod outside the release."""
    in_master = ("exec", f"{MASTERS}-0", "--")
    files = {
        "token": release.kubectl(*in_master, "/tiflow", "token", "create", "alice", "--role=viewer"),
        "ca.pem": release.kubectl(*in_master, "cat", "/keys/ca.crt"),
    }
    for name, text in files.items():
        release.kubectl("exec", "--stdin", WITNESS, "--", "install", "-m0600", "/dev/stdin", name, input=text)
    _jobs_of_client(release)
    url = f"https://{MASTERS}-api:10250/api/v1/jobs"
    curl = ("curl", "-sS", "--cacert", "ca.pem", "--output", "/dev/null", "--write-out", "%{http_code}", url)
    if (status := release.kubectl("exec", WITNESS, "--", *curl)) != "401":
        raise Failed(f"GET {url} without a token: expected 401, got {status}")


def keep_projects_apart(release: Release) -> None:
    check_projects_are_apart(release.shell_on_master, "single")


def delete_the_pod_of_the_leader(release: Release) -> None:
    with under_load(release, "leader"):
        leader = release.leader()
        release.kubectl("delete", "pod", leader, TIMEOUT)
        log(f"deleted {leader}")
        release.wait_until_ready()
    check_no_restarts(release)


def upgrade(release: Release) -> None:
    """Replace all masters and executors, and add a group of executors and backups."""
    old = _uids(release)
    release.values.append(f"--values={HERE / 'values-upgrade.yaml'}")
    with under_load(release, "upgrade"):
        release.deploy("upgrade")
    if kept := [name for name, uid in _uids(release).items() if old.get(name) == uid]:
        raise Failed(f"the upgrade did not replace {', '.join(kept)}")
    check_no_restarts(release)


def scale_a_group_to_zero_and_back(release: Release) -> None:
    pods, slots = {f"{GROUP}-0", f"{GROUP}-1"}, 4
    until(f"the executors {sorted(pods)}", lambda: pods <= release.executors(), WAIT_S)
    # the first tasks end long after SIGTERM, when masters would have given up a silent executor
    while_held = "released || { until released; do sleep 1; done; sleep 20; }"
    job = Job(release, "scale", 2 * slots, while_held, 'selectors = ["group=extra"]')
    job.wait_for_starts(slots)
    release.kubectl("scale", f"statefulset/{GROUP}", "--replicas=0")
    until("the executors drain", lambda: not pods & release.executors(), WAIT_S)
    job.release_tasks()
    until("the pods are removed", lambda: not pods & set(release.pods()), WAIT_S)
    started, ended = job.marks("start"), job.marks("end")
    if started != ended or started.total() != slots:
        raise Failed(f"{slots} running tasks must end, and no other may start; started: {started}, ended: {ended}")
    release.kubectl("scale", f"statefulset/{GROUP}", f"--replicas={len(pods)}")
    job.finish()
    check_no_restarts(release)


def run_the_backup_cronjob(release: Release) -> None:
    release.kubectl("create", "job", "backup-now", f"--from=cronjob/{NAME}-backup")
    release.kubectl("wait", "--for=jsonpath={.status.conditions}", "job/backup-now", TIMEOUT)
    printed = release.kubectl("logs", "job/backup-now")
    if not json.loads(release.kubectl("get", "job/backup-now", "--output=json"))["status"].get("succeeded"):
        raise Failed(f"the backup failed: {printed}")
    release.kubectl("delete", "job/backup-now", "--cascade=foreground")


def uninstall_and_install_again(release: Release) -> None:
    jobs, executors = _jobs_of_client(release), release.executors()
    release.helm("uninstall", NAME, "--wait", TIMEOUT)
    until("all pods are removed", lambda: not _uids(release), WAIT_S)
    release.deploy("install")
    # with the token and the CA from the first installation
    if (found := until("an answer for the client", lambda: _jobs_of_client(release))) != jobs:
        raise Failed(f"expected the jobs {jobs}, got {found}")
    until(f"the executors {sorted(executors)}", lambda: release.executors() == executors, WAIT_S)
    run_helm_test(release)
    check_no_restarts(release)


def validate_all_options(release: Release) -> None:
    """Let the API server check the objects of the chart with most values set, without creating them."""
    # a Pod is refused if its classes do not exist
    classes = "--set=tests.priorityClassName=,tests.runtimeClassName="
    rendered = release.helm("template", "all", CHART, f"--values={EVERYTHING}", classes)
    objects = [one for one in yaml.safe_load_all(rendered) if one]
    versions = release.kubectl("api-versions").split()
    known = [one for one in objects if one["apiVersion"] in versions]
    release.kubectl(
        "create", "--dry-run=server", "--validate=strict", "--filename=-", input=yaml.safe_dump_all(known)
    )
    unknown = sorted({one["kind"] for one in objects if one not in known})
    log(f"the API server accepts {len(known)} objects; skipped, because it lacks their CRDs: {unknown}")


def _jobs_of_client(release: Release) -> dict[str, str]:
    """Return the state of each job, as the client of `connect_a_client` sees it."""
    client = ("env", "TIFLOW_TOKEN_FILE=token", "TIFLOW_CA_PATH=ca.pem", f"TIFLOW_MASTER_ADDRS={MASTERS}-api:10240")
    listed = release.kubectl("exec", WITNESS, "--", *client, "/tiflow", "job", "list", "--json")
    return {job["id"]: job["state"] for job in json.loads(listed)}


def _uids(release: Release) -> dict[str, str]:
    """Return the uid of the pod of each master and executor."""
    pods = release.pods()
    return {name: pod["metadata"]["uid"] for name, pod in pods.items() if name.startswith((MASTERS, EXECUTORS))}


def check_no_restarts(release: Release) -> None:
    """Kubernetes restarts a container that crashes, which would hide the crash from the other checks."""
    for name, pod in release.pods().items():
        for container in pod["status"].get("containerStatuses", []):
            if container["restartCount"]:
                raise Failed(f"{name} has restarted: {release.kubectl('logs', name, '--previous', '--tail=30')}")


STEPS: Final = (
    install,
    run_helm_test,
    connect_a_client,
    keep_projects_apart,
    delete_the_pod_of_the_leader,
    upgrade,
    scale_a_group_to_zero_and_back,
    run_the_backup_cronjob,
    uninstall_and_install_again,
    validate_all_options,
)
