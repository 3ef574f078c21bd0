"""Management of projects: `client.projects`."""

from tiflow.base.arguments import check_type
from tiflow.base.sizes import parse_bytes
from tiflow.errors import NotFound
from tiflow.rpc.api.projects import DeleteProject, ListProjects, SetProject
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.model import QUOTA_MAX
from tiflow.spec.rules import Between
from tiflow.views.records import ProjectInfo


class Projects:
    """The projects of a cluster. The jobs in a project share the project's quotas and its share of the slots.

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
        own_user: bool = False,
    ) -> ProjectInfo:
        """Create or change a project. Settings that you leave as None are not changed.

        Args:
            name: Name of the project.
            slots: Maximum number of tasks that run at the same time. Other tasks wait. 0 means unlimited.
            tasks: Maximum number of waiting tasks. A job that would exceed it is rejected. 0 means unlimited.
            jobs: Maximum number of unfinished jobs. A job that would exceed it is rejected. 0 means unlimited.
            weight: Share of the slots relative to other projects, between 1 and 1000.
            data_max: Storage quota for large values, items and files, in bytes or as a string such as ``"100GiB"``.
                Data that would exceed it is rejected. 0 means the masters' ``data.quota`` setting.
            memory_max: How much of the masters' memory the project's jobs, results, steps, schedules and secrets may
                use, in the same format as `data_max`. New jobs are rejected when usage nears this quota, and running
                jobs wait when it is reached. 0 means the default.
            own_user: Give a project that shares the user of `default` its own Unix user. Its tasks lose
                their access to the files of the shared user. This cannot be undone.

        Raises:
            InvalidArgument: An argument is invalid. The message names the argument, its value and the remedy.
        """
        for key, value in (("slots", slots), ("tasks", tasks), ("jobs", jobs), ("weight", weight)):
            check_type(key, value, int | None)
            if value is not None and key != "weight":  # the masters know the quotas by other names
                Between(0, QUOTA_MAX).check(key, value)
        check_type("own_user", own_user, bool)
        request = SetProject(
            name=name,
            slots_max=slots,
            tasks_max=tasks,
            jobs_max=jobs,
            weight=weight,
            data_bytes_max=_bytes("data_max", data_max),
            memory_bytes_max=_bytes("memory_max", memory_max),
            own_user=own_user,
        )
        return self._masters.call(request)

    def list(self) -> tuple[ProjectInfo, ...]:
        """List all projects, sorted by name."""
        return self._masters.call(ListProjects())

    def get(self, name: str) -> ProjectInfo:
        """Return a project with its quotas and their usage. Raises NotFound."""
        for project in self.list():
            if project.name == name:
                return project
        raise NotFound(f"project {name} not found; `tiflow project list` lists the projects")

    def delete(self, name: str) -> None:
        """Delete a project with its tokens, secrets, schedules and ended jobs.

        A token that covers several projects only loses access to this project. The default project is reset to its
        default quotas instead.

        Raises:
            FailedPrecondition: The project has unfinished jobs.
        """
        self._masters.call(DeleteProject(name=name), done_if=NotFound)


def _bytes(key: str, size: int | str | None) -> int | None:
    check_type(key, size, int | str | None)
    return None if size is None else parse_bytes(str(size), key, minimum=0)
