"""The rules for groups with `gang`, whose tasks start together and restart together."""

from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import Framework, GroupSpec, Python

GANG_TASKS_MAX = 1_000  #: one entry of the log places all of them


def check_gang(group: GroupSpec, at: str = "") -> None:
    """Raise InvalidField unless the tasks of a group can start together."""
    key, work = f"{at}gang", group.work
    if isinstance(work, Framework) or (isinstance(work, Python) and (work.durable or work.attached)):
        raise InvalidField(key, "applies only to start_map, commands and job files; remove it", True)
    if group.count > GANG_TASKS_MAX:
        reason = f"must have at most {GANG_TASKS_MAX} tasks, got {group.count}; let each task start several processes"
        raise InvalidField(key, reason, True)
    if group.calls_per_worker > 1:
        raise InvalidField(key, "conflicts with calls_per_worker; remove one of them", True)
    if group.limits:
        raise InvalidField(key, "conflicts with limit and concurrency, which admit single tasks; remove them", True)
