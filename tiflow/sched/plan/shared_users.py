"""Decides which code an executor without a task user accepts. All its tasks run as the executor's own user."""

from enum import Enum, auto

from tiflow.sched.plan.obstacles import Obstacle, Reason
from tiflow.sched.state.cluster import Executor
from tiflow.security.principal import ADMIN
from tiflow.spec.model import DEFAULT_PROJECT


class Exposure(Enum):
    """What the tasks of an executor without a task user can read."""

    PROJECTS = auto()  #: the files of all projects that run there
    CREDENTIALS = auto()  #: also the credentials of a master


def obstacle(executor: Executor, exposure: Exposure | None, project: str, author: str) -> Obstacle | None:
    """Return why an executor refuses the code of an author. Code without a recorded author runs anywhere."""
    if exposure is None or not author:
        return None
    if project != DEFAULT_PROJECT and not (executor.dedication and executor.dedication.projects):
        return Obstacle(Reason.SHARED_USER)
    if exposure is Exposure.CREDENTIALS and author != ADMIN:
        return Obstacle(Reason.READS_CREDENTIALS)
    return None
