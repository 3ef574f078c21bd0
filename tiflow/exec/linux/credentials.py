"""The record of a Unix user. It is apart from `task_user`, because the agent's logic must import no system calls."""

from typing import NamedTuple


class TaskUser(NamedTuple):
    """The Unix user that runs the tasks of a project."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]  #: its supplementary groups
    home: str
    has_account: bool = True  #: False if its uid comes from the masters

    @property
    def variables(self) -> dict[str, str]:
        return {"HOME": self.home, "USER": self.name, "LOGNAME": self.name}
