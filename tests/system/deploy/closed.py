"""Checks that a deployment is closed to callers without a token and to its own tasks, and separates its projects."""

import json
import shlex
from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.system.deploy.engine import Failed, log
from tests.system.deploy.pods import Cluster, until
from tiflow.exec.supervisor.isolation import landlock

HAS_LANDLOCK: Final = landlock.abi() >= landlock.ABI_SIGNALS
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
TASK_UID: Final = 10_002  #: the account tiflow-task of the image
OTHER_PROJECT: Final = "blog"
PYPROJECT: Final = """
[tool.tiflow]
app = "neighbor"
modules = ["tasks"]
secrets = {{ PASSWORD = "password" }}
selectors = {selectors}
"""

Shell = Callable[[str], str]  #: runs a script in the container of a master, and returns its stdout; raises Failed


class Executor(NamedTuple):
    """An executor, and what is expected of it."""

    name: str
    data_dir: str
    users: str = "per-project"  #: its label sandbox.users
    user: str = "tiflow-task"  #: runs the tasks of the project `default`
    group: str = ""  #: label that only it has; "": it is the only executor
    sandbox: str = "on"  #: its label sandbox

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
    task = f"id -un; {SEARCH}; grep -ls . {' '.join(found)}; tiflow status --json"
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
    if (labels["sandbox"], labels["sandbox.users"]) != (executor.sandbox, executor.users):
        raise Failed(f"expected sandbox={executor.sandbox} and sandbox.users={executor.users}, got {labels}")
    if executor.sandbox == "off":
        return
    log(f"{executor.name}: sandbox.kernel={labels['sandbox.kernel']}")
    if not HAS_LANDLOCK:
        log("SKIPPED: the sandbox of tasks in a container needs Linux 6.12 or newer with Landlock")
        return

    # small results are not kept in files
    ended = executor.job("ended", "echo x >own; seq 50000", 'result = "stdout"', OUTPUTS)
    cluster.tiflow("job", "run", "/dev/stdin", input=ended)
    left = cluster.shell(executor.name, f"cd {executor.data_dir} && find results files logs -type f -size +0").split()
    if {path.partition("/")[0] for path in left} < {"results", "files", "logs"}:
        raise Failed(f"expected a result, an output file and a log in {executor.data_dir}, got {left}")

    own = "$PWD/own" if executor.users == "shared" else "$PWD/own $TMPDIR/own"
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


class Neighbor(NamedTuple):
    """The app in the directory `neighbor`, in one project."""

    on_master: Shell
    project: str

    @property
    def secret(self) -> str:
        return f"password-of-{self.project}"

    def deploy(self, group: str) -> None:
        """Deploy the app with its secret to a group of executors, or to all executors if `group` is empty."""
        source = (Path(__file__).parent / "neighbor/tasks.py").read_text()
        pyproject = PYPROJECT.format(selectors=[f"group={group}"] if group else [])
        self.on_master(f"""
            cd "$(mktemp -d)"
            printf %s {shlex.quote(source)} >tasks.py
            printf %s {shlex.quote(pyproject)} >pyproject.toml
            tiflow project set {self.project}
            printf {self.secret} | tiflow secret put {self.project}/password
            TIFLOW_PROJECT={self.project} tiflow deploy
        """)

    def call(self, function: str, *arguments: str) -> Any:
        return json.loads(self._tiflow("job", "run", f"neighbor/{function}", *arguments, "--output=-"))["value"]

    def settle_in_fork(self) -> Any:
        """Call `settle`. Raises Failed unless a fork ran it."""
        worker = self.call("settle")
        if not worker["is_fork"]:
            raise Failed(f"a worker of the project {self.project} has imported the app itself")
        return worker

    def uid(self) -> int:
        """Return the uid that the tasks of the project must have."""
        if self.project == "default":
            return TASK_UID
        (listed,) = json.loads(self._tiflow("project", "list", self.project, "--json"))
        return int(listed["uid"])

    def delete(self) -> None:
        self._tiflow("app", "delete", "neighbor")

    def _tiflow(self, *argv: str) -> str:
        return self.on_master(f"TIFLOW_PROJECT={self.project} tiflow {shlex.join(argv)}")


def check_projects_are_apart(on_master: Shell, group: str = "") -> None:
    """Two projects run forked apps as different users, and cannot use each other's files or environments.

    The group, or the whole cluster if `group` is empty, must have exactly one executor."""
    apps = [Neighbor(on_master, "default"), Neighbor(on_master, OTHER_PROJECT)]
    for app in apps:
        app.deploy(group)
    workers = {app: until("a forked worker", app.settle_in_fork) for app in apps}
    host = workers[apps[0]]["host"]
    for app, worker in workers.items():
        uid = app.uid()
        expected = {"host": host, "uid": uid, "groups": [uid], "secret": app.secret[::-1]}
        if {key: worker[key] for key in expected} != expected:
            raise Failed(f"expected a worker of the project {app.project} with {expected}, got {worker}")
        log(f"{host}: the project {app.project} has the uid {uid} and the home {worker['home']}")
    for attacker, victim in permutations(apps):
        if workers[attacker]["uid"] == workers[victim]["uid"]:
            raise Failed(f"the projects {attacker.project} and {victim.project} have the same uid")
        if allowed := attacker.call("attack", workers[victim]["home"], *workers[victim]["private"]):
            raise Failed(f"these attacks of {attacker.project} on {victim.project} were not refused: {allowed}")
    for app in apps:
        app.delete()


def check_projects_use_the_store(on_master: Shell, group: str, store: Path) -> None:
    """The large results of two projects go to the shared store, which is the directory `store` on this machine."""
    times = 100_000
    for project in ("default", OTHER_PROJECT):
        app = Neighbor(on_master, project)
        app.deploy(group)
        result = app.call("repeat", project, str(times))
        if result != project * times:
            raise Failed(f"the project {project} got a wrong result: {result!r:.200}")
        files = [path for path in store.rglob("[!.]*") if path.is_file()]  # temporary files begin with a dot
        owners = [path.stat().st_uid for path in files if result.encode() in path.read_bytes()]
        if owners != [app.uid()]:
            raise Failed(f"expected one result that {project} owns among {files}, got results of the uids {owners}")
        app.delete()
