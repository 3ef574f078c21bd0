"""Checks for live.py that a deployment is closed, to callers without a token and to its own tasks."""

import json
from typing import Final, NamedTuple

from tests.system.deploy.engine import Failed, log
from tests.system.deploy.pods import Cluster, until
from tiflow.exec.supervisor.isolation import landlock

HAS_LANDLOCK: Final = landlock.abi() >= landlock.ABI_SIGNALS  #: containers have no namespaces instead
OUTPUTS: Final = 'outputs = ["own"]'  #: a task with outputs starts in a directory of its own
TASK: Final = ("task", "submitter")  #: kind and role
#: Prints the files with a private key or a token, and the processes that have one in their environment or arguments.
#: The image has no secrets, but /opt and /usr have code that mentions them.
SEARCH: Final = (
    "grep -rlsaE -D skip 'BEGIN [A-Z ]*PRIVATE[ ]KEY|t[fj]_[A-Za-z0-9]{12}_[A-Za-z0-9]{43}' "
    "$(ls -d /* | grep -vxE '/(bin|dev|lib.*|opt|proc|sbin|sys|usr)') /dev/shm "
    "/proc/[0-9]*/environ /proc/[0-9]*/cmdline"
    ' | grep -vxF "${TIFLOW_TOKEN_FILE:-}"'
)


class Executor(NamedTuple):
    """An executor, and what is expected of it."""

    name: str
    data_dir: str
    sandbox: str = "user-without-uid.tmp"  #: its label
    user: str = "tiflow-task"  #: of its tasks; "": they have uids without names
    group: str = ""  #: label that only it has; "": it is the only executor

    def job(self, id: str, script: str, *lines: str) -> str:
        """Return the file of a job that runs a script here."""
        selectors = [f"group={self.group}"] if self.group else []
        argv = json.dumps(["sh", "-c", script])
        return "\n".join((f'id = "{id}"', f"argv = {argv}", f"selectors = {selectors}", "retries = 0", *lines))


def check_strangers_are_refused(cluster: Cluster, executor: str, master: str, ca_path: str) -> None:
    """Call a master from the container of an executor: without a token, and with the token for joining."""
    client = f"/tiflow --master-addrs {master}:10240 --ca-path {ca_path}"
    curl = f"curl -s -o /dev/null -w '%{{http_code}}' --noproxy '*' --cacert {ca_path}"
    https = f"{curl} https://{master}:10250"
    for command, expected in (
        (f"{client} job list", "not allowed without a token"),
        (f"{client} --token-file /keys/token job list", "with the role join"),
        (f"{https}/readyz", "200"),
        (f"{https}/api/v1/jobs", "401"),
        (f"{https}/metrics", "401"),
        (f"{curl} http://{master}:10250/readyz", "000"),
    ):
        if expected not in (printed := cluster.shell(executor, command)):
            raise Failed(f"{command} printed {printed!r}, expected: {expected}")


def check_keys_are_private(cluster: Cluster, executor: Executor) -> None:
    """An executor has only its own key and its token for joining. A task finds neither, and is no administrator."""
    found = set(cluster.shell(executor.name, SEARCH).split())
    own = {path for path in found if path.startswith(f"{executor.data_dir}/tls/")}
    if len(own) != 1 or found - own != {"/keys/token"}:
        raise Failed(f"{executor.name} must have only its key and its token, got {sorted(found)}")

    # also by name: a directory that cannot be listed may contain a file that can be read
    task = f"echo $(id -un 2>&- | tr -d 0-9); {SEARCH}; grep -ls . {' '.join(found)}; tiflow status --json"
    cluster.tiflow("job", "run", "/dev/stdin", input=executor.job("search", task))
    user, *files, status = cluster.tiflow("job", "logs", "search").splitlines()
    cluster.tiflow("job", "delete", "search")
    caller = json.loads(status)["caller"]
    if user != executor.user or files or (caller["kind"], caller["role"]) != TASK:
        raise Failed(f"a task runs as {user}, can read the secrets in {files}, and calls the masters as {caller}")


def check_tasks_are_apart(cluster: Cluster, executor: Executor) -> None:
    """A task can neither read the directory of a running task or what an ended job has left, nor signal a task."""
    listed = json.loads(cluster.tiflow("executor", "list", "--json"))
    labels = next(one["labels"] for one in listed if one["name"] == executor.name)
    log(f"{executor.name}: sandbox={labels['sandbox']}, sandbox.kernel={labels['sandbox.kernel']}")
    if not HAS_LANDLOCK:
        log("SKIPPED: the sandbox of tasks in a container needs Linux 6.12 or newer with Landlock")
        return
    if labels["sandbox"] != executor.sandbox:
        raise Failed(f"{executor.name} has the label sandbox={labels['sandbox']}, expected: {executor.sandbox}")

    # small results are not kept in files
    ended = executor.job("ended", "echo x >own; seq 50000", 'result = "stdout"', OUTPUTS)
    cluster.tiflow("job", "run", "/dev/stdin", input=ended)
    left = cluster.shell(executor.name, f"cd {executor.data_dir} && find results files logs -type f -size +0").split()
    if {path.partition("/")[0] for path in left} < {"results", "files", "logs"}:
        raise Failed(f"expected a result, an output file and a log in {executor.data_dir}, got {left}")

    own = "$PWD/own" if executor.sandbox == "basic" else "$PWD/own $TMPDIR/own"
    script = f"echo x | tee {own} >/dev/null && echo $$ {own} $TIFLOW_TOKEN_FILE && exec sleep 600"
    cluster.tiflow("job", "run", "-d", "/dev/stdin", input=executor.job("victim", script, OUTPUTS))
    pid, *used = until("a running task", lambda: cluster.tiflow("job", "logs", "victim").split())
    paths = [f"{executor.data_dir}/{path}" for path in left] + used
    attack = f"cat /proc/{pid}/comm; grep -ls . {' '.join(paths)} /proc/{pid}/environ; kill {pid} && echo killed; :"
    cluster.tiflow("job", "run", "/dev/stdin", input=executor.job("attack", f"exec 2>/dev/null; {attack}"))
    printed = cluster.tiflow("job", "logs", "attack").split()
    if printed != ["sleep"] or cluster.job("victim")["ended_at_ms"]:
        raise Failed(f"a task on {executor.name} must see only the name of another task's program, got {printed}")
    cluster.tiflow("job", "cancel", "victim")
    until("the end of the task", lambda: cluster.job("victim")["ended_at_ms"])
    for job in ("ended", "victim", "attack"):
        cluster.tiflow("job", "delete", job)
