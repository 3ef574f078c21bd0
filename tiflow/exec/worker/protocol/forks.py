"""The messages of a fork server and of its new forks. See `fork_server`."""

import signal

from msgspec import Struct

ADOPTED = signal.SIGUSR1  #: tells a fork that the supervisor now treats it as a worker process
FDS_MAX = 16  #: of a `Handover`
REPORT_BYTES_MAX = 32 << 10


class LoadReport(Struct, frozen=True):
    """Tells the agent that the imports have ended. The server forks unless there is an obstacle or an error."""

    obstacle: str = ""  #: what the imports have left that a fork cannot inherit
    error: str = ""
    resident_bytes: int = 0


class Handover(Struct, frozen=True):
    """Turns a fork into a worker process.

    The first `kept` descriptors are the worker's socket, its shared memory, and `Settings.lent`. The others belong to
    the recipe."""

    recipe: bytes  #: see `recipes.encode`
    kept: int
    # see `Settings`
    sandbox: str
    work_dir: str
    cgroup: str
