"""Two projects on two bound groups, in a namespace that enforces the Pod Security Standard "restricted"."""

import json
import shlex
from functools import partial
from typing import Any, Final

from tests.system.deploy.engine import Failed, log
from tests.system.deploy.pods import until
from tests.system.k8s.release import CHART, EXECUTORS, HERE, NAME, TIMEOUT, WAIT_S, Release
from tests.system.k8s.steps import check_no_restarts, run_helm_test

#: the project of each pod in values-bound.yaml
PODS: Final = {
    f"{EXECUTORS}-gpu-0": "research",
    f"{EXECUTORS}-gpu-big-0": "billing",
    f"{EXECUTORS}-gpu-big-1": "billing",
}
OTHER: Final = {"research": "billing", "billing": "research"}
PYPROJECT: Final = '[tool.tiflow]\napp = "tenant"\nmodules = ["tasks"]\nsecrets = { PASSWORD = "password" }\n'
WRITABLE: Final = "/data /tmp /dev/shm /config /keys"  #: all that a pod has besides its image


def refuse_executors_that_need_root(release: Release) -> None:
    _check_refused(release, "install", 'set taskUser: "" in executor')


def install_bound_groups(release: Release) -> None:
    release.values.append(f"--values={HERE / 'values-bound.yaml'}")
    release.deploy("install")
    until("all executors", lambda: release.executors() == set(PODS), WAIT_S)
    bindings = {one["name"]: one["bound_projects"] for one in release.tiflow("executor", "list")}
    if bindings != {pod: [project] for pod, project in PODS.items()}:
        raise Failed(f"expected the bindings {PODS}, got {bindings}")
    check_no_restarts(release)
    run_helm_test(release)


def check_the_limits_of_a_pod(release: Release) -> None:
    script = "grep 'Max processes' /proc/1/limits; df --output=size -h /dev/shm; stat -c %A /dev/shm"
    printed = release.kubectl("exec", next(iter(PODS)), "--", "sh", "-ec", script).split()
    if not {"16384", "1.0G"} <= set(printed) or not printed[-1].endswith("t"):
        raise Failed(f"expected 16384 processes, and 1 GiB in /dev/shm with the sticky bit; got {printed}")


def run_two_projects(release: Release) -> None:
    for project in OTHER:
        source = (HERE / "tenant/tasks.py").read_text().replace("MARK", _mark(project))
        release.shell_on_master(f"""
            cd "$(mktemp -d)"
            printf %s {shlex.quote(source)} >tasks.py
            printf %s {shlex.quote(PYPROJECT)} >pyproject.toml
            tiflow project set {project}
            printf {_mark(project)}-secret | tiflow secret put {project}/password
            export TIFLOW_PROJECT={project}
            tiflow deploy
            tiflow job run --detach --id flow tenant/flow {_mark(project)}
            tiflow job run --id task tenant/produce {_mark(project)} --output /dev/null
        """)
    for project in OTHER:
        script = f"tiflow job get {project}:flow | grep 'waits for.*signal go'"
        until(f"the steps of {project}", partial(release.shell_on_master, script), WAIT_S)


def find_no_data_of_the_other_project(release: Release) -> None:
    holders = set()
    for pod, project in PODS.items():
        if _files_with(release, pod, f"{_mark(project)}-result"):
            holders.add(project)
        other = OTHER[project]
        named = release.kubectl("exec", pod, "--", "sh", "-c", f"find {WRITABLE} -path '*{other}*'").split()
        if found := _files_with(release, pod, _mark(other)) + named:
            raise Failed(f"{pod} has data of {other}: {found}")
    if holders != set(OTHER):
        raise Failed(f"the search must find the results of each project in its own pods, but found only {holders}")


def refuse_the_key_and_the_token_of_the_other_group(release: Release) -> None:
    uids = {one["name"]: one["uid"] for one in release.tiflow("executor", "list")}
    source = (HERE / "tenant/credentials.py").read_text()

    def answers(pod: str, target: str) -> Any:
        command = ("exec", "--stdin", pod, "--", "python3", "-", PODS[target], uids[target], target)
        return json.loads(release.kubectl(*command, input=source))

    first, second, _ = PODS
    for pod, other in ((first, second), (second, first)):
        own = answers(pod, pod)
        if {own["key: FindBlobs"], own["token: IssueCertificate"]} != {"answered"}:
            raise Failed(f"the key and the token of {pod} must work for its own project and name, got {own}")
        if set((got := answers(pod, other)).values()) != {"PermissionDenied"}:
            raise Failed(f"the masters must refuse {pod} everything of {other}, got {got}")


def lose_a_pod_and_its_volume(release: Release) -> None:
    """The pod is the only one of its group, so it has produced all results of its project."""
    pod, project = next(iter(PODS.items()))
    read = f"tiflow job results {project}:task --json"
    before = release.shell_on_master(read)
    volumes = release.pods()[pod]["spec"]["volumes"]
    (claim,) = (one["persistentVolumeClaim"]["claimName"] for one in volumes if "persistentVolumeClaim" in one)
    release.kubectl("exec", pod, "--", "touch", "/data/old")
    release.kubectl("exec", pod, "--", "sh", "-c", "kill -STOP -1")  # so that it hands nothing over
    release.kubectl("delete", "pvc", claim, "--wait=false")
    release.kubectl("delete", "pod", pod, "--grace-period=1", TIMEOUT)
    release.wait_until_ready()
    until(
        "the new pod", lambda: release.kubectl("exec", pod, "--", "sh", "-ec", "[ ! -e /data/old ]; echo new"), WAIT_S
    )
    log(f"deleted {pod} and {claim}")

    if len(before) < 1 << 20 or release.shell_on_master(read) != before:
        raise Failed(f"the large result of {project}:task must stay the same; it had {len(before)} characters")
    for one in OTHER:
        job = f"{one}:flow"
        script = f"tiflow job signal {job} go >&2; tiflow job wait {job} >&2; tiflow job results {job} -o jsonl"
        if (result := json.loads(release.shell_on_master(script)))["value"] is not True:
            raise Failed(f"the large result of a step of {job} has changed: {result}")
    for other_pod, own in PODS.items():
        if found := _files_with(release, other_pod, _mark(OTHER[own])):
            raise Failed(f"after the loss, {other_pod} has data of {OTHER[own]}: {found}")


def refuse_to_change_a_binding(release: Release) -> None:
    _check_refused(release, "upgrade", "add a group with a new name", "--set=executorGroups.gpu.projects={billing}")


def _mark(project: str) -> str:
    return f"data-of-{project}"


def _files_with(release: Release, pod: str, text: str) -> list[str]:
    """Return the files and the environments of processes that contain a text."""
    script = f"grep -rlsaF -D skip {text} {WRITABLE} /proc/[0-9]*/environ; :"
    return release.kubectl("exec", pod, "--", "sh", "-c", script).split()


def _check_refused(release: Release, verb: str, remedy: str, *options: str) -> None:
    try:
        release.helm(verb, NAME, CHART, *release.values, *options)
    except Failed as error:
        if remedy not in str(error):
            raise
    else:
        raise Failed(f"helm {verb} must fail with the remedy: {remedy}")


STEPS: Final = (
    refuse_executors_that_need_root,
    install_bound_groups,
    check_the_limits_of_a_pod,
    run_two_projects,
    find_no_data_of_the_other_project,
    refuse_the_key_and_the_token_of_the_other_group,
    lose_a_pod_and_its_volume,
    refuse_to_change_a_binding,
)
