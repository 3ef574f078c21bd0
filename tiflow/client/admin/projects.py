"""Management of projects: `client.projects`."""

from tiflow.base.arguments import check_type
from tiflow.base.values import parse_bytes
from tiflow.errors import NotFound
from tiflow.rpc import api
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.model import QUOTA_MAX
from tiflow.spec.rules import Between
from tiflow.views.records import ProjectInfo


class Projects:
    """The projects of a cluster. Jobs of a project share its quotas and its part of the slots.

    Example::

        client.projects.set("research", slots=40, weight=3)
    """

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters

    def set(
        self,
        name: str,
        *,
        slots: int | None = None,
        tasks: int | None = None,
        jobs: int | None = None,
        weight: int | None = None,
        data_max: int | str | None = None,
        memory_max: int | str | None = None,
    ) -> ProjectInfo:
        """Create or change a project. Arguments that are None do not change.

        Args:
            name: Name of the project.
            slots: Quota of tasks that run at the same time; others wait. 0 means unlimited.
            tasks: Quota of waiting tasks. A job that would exceed it is refused. 0 means unlimited.
            jobs: Quota of jobs that have not ended. A job that would exceed it is refused. 0 means unlimited.
            weight: Share of the slots relative to other projects, between 1 and 1000.
            data_max: Quota of large values, items and files, in bytes or as a text such as ``"100GiB"``. Data that
                would exceed it is refused. 0 means ``data.quota`` of the masters.
            memory_max: Quota of the masters' memory for its jobs, results, steps, schedules and secrets, like
                `data_max`. New jobs are refused near it, and running jobs wait at it. 0 means the default.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
        """
        for key, value in (("slots", slots), ("tasks", tasks), ("jobs", jobs), ("weight", weight)):
            check_type(key, value, int | None)
            if value is not None and key != "weight":  # the masters know the quotas by other names
                Between(0, QUOTA_MAX).check(key, value)
        request = api.SetProject(
            name=name,
            slots_max=slots,
            tasks_max=tasks,
            jobs_max=jobs,
            weight=weight,
            data_bytes_max=_bytes("data_max", data_max),
            memory_bytes_max=_bytes("memory_max", memory_max),
        )
        return self._masters.call(request)

    def list(self) -> tuple[ProjectInfo, ...]:
        """List all projects, sorted by name."""
        return self._masters.call(api.ListProjects())

    def get(self, name: str) -> ProjectInfo:
        """Return a project with its quotas and their usage. Raises NotFound."""
        for project in self.list():
            if project.name == name:
                return project
        raise NotFound(f"project {name} not found; `tiflow project list` lists the projects")

    def delete(self, name: str) -> None:
        """Delete a project with its tokens, secrets, schedules and ended jobs. A token with several projects loses
        this one. The default project is reset to its default quotas instead.

        Raises:
            FailedPrecondition: Jobs of the project have not ended.
        """
        self._masters.call(api.DeleteProject(name=name), done_if=NotFound)


def _bytes(key: str, size: int | str | None) -> int | None:
    check_type(key, size, int | str | None)
    return None if size is None else parse_bytes(str(size), key, minimum=0)
