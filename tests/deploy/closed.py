"""Checks for `make deploy_test` that a deployment is closed, to callers without a token and to its own tasks."""

import json
from typing import Final

from tests.deploy.engine import Failed
from tests.deploy.pods import Cluster

TASK: Final = ("task", "submitter")  #: kind and role
#: Prints the files with a private key or a token, and the processes that have one in their environment or arguments.
#: The image has no secrets, but /opt and /usr have code that mentions them.
SEARCH: Final = (
    "grep -rlsaE -D skip 'BEGIN [A-Z ]*PRIVATE[ ]KEY|t[fj]_[A-Za-z0-9]{12}_[A-Za-z0-9]{43}' "
    "$(ls -d /* | grep -vxE '/(bin|dev|lib.*|opt|proc|sbin|sys|usr)') /dev/shm "
    "/proc/[0-9]*/environ /proc/[0-9]*/cmdline"
    ' | grep -vxF "${TIFLOW_TOKEN_FILE:-}"'
)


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
        (f"{https}/metrics/jobs", "401"),
        (f"{curl} http://{master}:10250/readyz", "000"),
    ):
        if expected not in (printed := cluster.shell(executor, command)):
            raise Failed(f"{command} printed {printed!r}, expected: {expected}")


def check_keys_are_private(cluster: Cluster, executor: str, data_dir: str) -> None:
    """An executor has only its own key and its token for joining. A task finds neither, and is no administrator."""
    found = set(cluster.shell(executor, SEARCH).split())
    own = {path for path in found if path.startswith(f"{data_dir}/tls/")}
    if len(own) != 1 or found - own != {"/keys/token"}:
        raise Failed(f"{executor} must have only its key and its token, got {sorted(found)}")

    # also by name: a directory that cannot be listed may contain a file that can be read
    task = f"id -un; {SEARCH}; grep -ls . {' '.join(found)}; tiflow whoami --json"
    job = f'id = "search"\ntype = "command"\nargv = {json.dumps(["sh", "-c", task])}\nattempts = 1'
    cluster.tiflow("job", "run", "/dev/stdin", input=job)
    user, *files, caller = cluster.tiflow("job", "logs", "search").splitlines()
    cluster.tiflow("job", "delete", "search")
    if user != "tiflow-task" or files or (json.loads(caller)["kind"], json.loads(caller)["role"]) != TASK:
        raise Failed(f"a task runs as {user}, can read the secrets in {files}, and calls the masters as {caller}")
