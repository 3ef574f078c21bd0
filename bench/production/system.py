"""The interface between the measurements and the systems."""

from pathlib import Path
from typing import Protocol, runtime_checkable

from bench.production import work

SLOTS = 32
NODES = 2
WAIT_S_MAX = 120
RETENTION_S = 1  #: tiflow archives a job this long after its end
#: Tasks write only here. The sandbox would not hide a data directory beside which they can write.
RECORDS = Path("records")


class Caller(Protocol):
    """The client of a system in one process. The functions are those of `app/orders.py`."""

    def __init__(self, address: str) -> None: ...

    def start(self, function: str, order: work.Order, id: str | None) -> None:
        """Return when the system has accepted the job."""

    def call(self, function: str, order: work.Order) -> object:
        """Start a job, and return its result."""

    def start_many(self, function: str, orders: list[work.Order]) -> None:
        """Start one job for each order. Only tiflow implements this."""


class System(Protocol):
    """A running system, with its files in the current directory."""

    version: str
    address: str
    caller: type[Caller]
    prefetch: int  #: the number of tasks that a node may reserve for each slot; 0: the system has no slots

    def node_pids(self) -> list[int]:
        """Return the first process of each worker node."""


@runtime_checkable
class Scheduler(System, Protocol):
    """A system whose leader and executors are also measured separately. Only tiflow implements this."""

    def master_pids(self) -> list[int]: ...

    def log_entries(self) -> int:
        """Return how many entries of its log the leader has applied."""

    def wait_for_jobs(self) -> None:
        """Wait until all jobs have ended, which includes the storing of their results."""


@runtime_checkable
class Replicated(System, Protocol):
    """A system of three servers, whose leader can be killed."""

    def find_leader(self) -> str:
        """Wait until all three servers take part. Return the name of the leader."""

    def kill_server(self, name: str) -> None: ...

    def restart_server(self, name: str) -> None: ...


def new_record(name: str) -> Path:
    """Create an empty file to which the tasks of any user can append. Return its absolute path."""
    path = RECORDS.absolute() / name
    path.touch()
    path.chmod(0o666)
    return path


def imports_by_node() -> list[int]:
    return [file.stat().st_size for file in RECORDS.glob("*.imports")]


def on_node(name: str) -> list[str]:
    """Return the words that make a command count its imports of the app in NAME.imports."""
    record = new_record(f"{name}.imports")
    return ["env", f"{work.IMPORTS}={record}"]
