"""The settings with which the supervisor starts a worker process or a fork server."""

from msgspec import Struct

from tiflow.exec.data.results import ResultWriter

EXIT_S_MAX = 60  #: upper bound of the grace period of a process that exits, because it occupies no slot


class Settings(Struct, frozen=True):
    """Settings of a worker process."""

    data_dir: str
    log_bytes_max: int
    result_bytes_max: int
    env: dict[str, str] = {}
    results_url: str = ""  #: URL of the shared store for large results; "": they are stored below data_dir
    uploader: list[str] = []  #: the command of `worker.uploader`, with the executor's Python
    # set by the supervisor
    sandbox: str = ""
    work_dir: str = ""  #: the directory in which tasks start
    shares_work_dir: bool = False  #: whether other workers use that directory; if not, each task finds it clean
    cgroup: str = ""  #: cgroup that the process may create to limit its memory
    lent: tuple[int, ...] = ()  #: instead of `cgroup`: see `Cgroups.lend`
    is_limited: bool = False  #: whether the supervisor has applied the ulimits, before it started code of an image

    def result_writer(self, sandbox: str) -> ResultWriter:
        return ResultWriter(sandbox, self.result_bytes_max, self.results_url)
