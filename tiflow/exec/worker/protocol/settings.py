"""The settings with which the supervisor starts a worker process or a fork server."""

from msgspec import Struct

from tiflow.exec.data.results import ResultWriter
from tiflow.spec.model import Python, TaskSpec

EXIT_S_MAX = 60  #: upper bound of the grace period of a process that exits, because it occupies no slot


class ForkSupport(Struct, frozen=True):
    """What an executor's sandbox allows forks to do."""

    obstacle: str = ""  #: why no worker can be forked
    has_mounts: bool = False  #: whether each fork sees its own sandbox at the path of its server's sandbox

    def obstacle_for(self, spec: TaskSpec) -> str:
        """Return why a fork could not have the sandbox that an ordinary worker has, or ""."""
        assert type(spec.work) is Python
        if spec.image:
            return "the tasks run in an image"
        if spec.resources.get("gpu"):
            return "the tasks use GPUs"
        if self.obstacle or self.has_mounts or spec.files is None or spec.work.fork == "shared":
            return self.obstacle
        return (
            "without mount namespaces, forks would share a read-only copy of the code's directory; if the tasks of "
            "an app never write there, set fork = true in [tool.tiflow]"
        )


class Settings(Struct, frozen=True):
    """Settings of a worker process."""

    data_dir: str
    log_bytes_max: int
    result_bytes_max: int
    env: dict[str, str] = {}
    results_url: str = ""  #: URL of the shared store for large results; "": they are stored below data_dir
    forks: ForkSupport = ForkSupport()
    # set by the supervisor
    sandbox: str = ""
    work_dir: str = ""  #: own directory of the process, which is empty when a task starts
    cgroup: str = ""  #: cgroup that the process may create to limit its memory
    lent: tuple[int, ...] = ()  #: instead of `cgroup`: see `Cgroups.lend`
    is_limited: bool = False  #: whether the supervisor has applied the ulimits, before it started code of an image

    def result_writer(self, sandbox: str) -> ResultWriter:
        return ResultWriter(sandbox, self.result_bytes_max, self.results_url)
