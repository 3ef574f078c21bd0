"""The rules for tasks with `gang`, which start together and restart together."""

from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import Python, TaskSpec

GANG_TASKS_MAX = 1_000  #: a single log entry places the whole gang
GANG_BROKEN = "gang"  #: the reason that the leader gives when it stops the other members after one did not succeed
#: The ports for rank 0. They are below the NodePort range of Kubernetes, and below the ephemeral ports.
PORTS = range(20_000, 29_400)


def gang_variables(size: int, host: str, port: int) -> dict[str, str]:
    """Return the environment variables that are the same for all members. Each member's `RANK` is its index.

    Each member sees only its own GPUs, numbered from 0. It is therefore the only member of its "node", and the usual
    `torch.cuda.set_device(LOCAL_RANK)` selects a device that exists.
    """
    return {
        "TIFLOW_GANG_SIZE": str(size),
        "WORLD_SIZE": str(size),
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "MASTER_ADDR": host,
        "MASTER_PORT": str(port),
    }


def check_gang(task: TaskSpec) -> None:
    """Raise InvalidField unless the tasks can start together."""
    key, work = "gang", task.work
    if work.attached or (isinstance(work, Python) and work.runs_as != "task"):
        raise InvalidField(key, "applies only to start_map, commands and job files; remove it", True)
    if task.count > GANG_TASKS_MAX:
        reason = f"must have at most {GANG_TASKS_MAX} tasks, got {task.count}; let each task start several processes"
        raise InvalidField(key, reason, True)
    if task.calls_per_worker > 1:
        raise InvalidField(key, "conflicts with calls_per_worker; remove one of them", True)
    if task.limits:
        raise InvalidField(key, "conflicts with limit and concurrency, which admit single tasks; remove them", True)
    for name in ("RANK", *gang_variables(0, "", 0)):
        if name in task.env or name in task.secrets:
            raise InvalidField(key, f"sets the variable {name} itself; remove it from env and secrets", True)
