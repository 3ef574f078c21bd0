"""The components that the parts of an executor's agent process share."""

from dataclasses import dataclass, field

from tiflow.config.executor import ExecutorConfig
from tiflow.daemon.tasks import Scope
from tiflow.exec.agent.core import Agent
from tiflow.exec.data.attempts import AttemptStore
from tiflow.exec.data.disk_space import DiskSpace
from tiflow.exec.data.index.job_index import JobIndex
from tiflow.exec.data.task_logs import TaskLogs
from tiflow.exec.linux.capacity import OomKills
from tiflow.exec.linux.gpus import Gpus
from tiflow.exec.reports.progress import ProgressReader, UsageReport
from tiflow.exec.reports.spool import ReportSpool
from tiflow.exec.sandboxes.pool import SandboxPool
from tiflow.exec.sandboxes.supervisor_client import SupervisorClient
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.rpc.to_peers import Channels, Masters
from tiflow.security.tls import Credentials
from tiflow.spec.model import AMOUNT_MAX


@dataclass
class JoinedCluster:
    """The cluster according to the leader's last welcome. The session updates it before any task starts."""

    id: str = ""
    masters: tuple[str, ...] = ()
    authorities: bytes = b""  #: see `Access.authorities` in tiflow.proto

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables with which tasks find their cluster."""
        return {"TIFLOW_CLUSTER_ID": self.id, "TIFLOW_MASTER_ADDRS": ",".join(self.masters)}


@dataclass(frozen=True, kw_only=True)
class ExecutorContext:
    """Created once by `executor.py`, and passed to every part that prepares, runs or reports tasks."""

    config: ExecutorConfig
    uid: str
    settings: Settings  #: the settings that apply to the processes of tasks
    credentials: Credentials
    agent: Agent
    supervisor: SupervisorClient
    sandboxes: SandboxPool
    spool: ReportSpool
    ended_attempts: AttemptStore
    index: JobIndex
    disk_space: DiskSpace
    task_logs: TaskLogs
    channels: Channels
    masters: Masters
    tasks: Scope  #: background tasks that live at most as long as the executor; a failure stops the executor
    memory_bytes: int = AMOUNT_MAX  #: the resource `memory` of this executor
    gpus: Gpus = field(default_factory=Gpus)
    hidden_paths: tuple[str, ...] = ()  #: what the sandbox hides from tasks
    image_engine: str = ""  #: the program that pulls images; "": this executor runs no containers
    is_dev: bool = False  #: whether `tiflow dev` has started this executor
    cluster: JoinedCluster = field(default_factory=JoinedCluster)
    progress: ProgressReader = field(default_factory=ProgressReader)
    usage: UsageReport = field(default_factory=UsageReport)
    oom_kills: OomKills = field(default_factory=OomKills)

    @property
    def data_dir(self) -> str:
        """The absolute path of the data directory."""
        return self.settings.data_dir
