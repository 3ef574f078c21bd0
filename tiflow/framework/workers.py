"""How a job master declares a worker, and what it learns about the worker."""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from tiflow.spec.options import Duration, Failure

DEFAULT_KIND = "worker"


class WorkerSpec(Struct, frozen=True):
    """The declaration of a worker that needs more than a config. See `JobMaster.set_workers`."""

    config: Mapping[str, Any] = {}  #: `Member.config` of the worker
    kind: str = DEFAULT_KIND  #: key of its class in `JobMaster.kinds`; by default the class `JobMaster.worker`
    selectors: Sequence[str] = ()  #: this and the following fields are options, as in `tiflow.task`
    cpu: float | str | None = None
    memory: int | str | None = None
    gpu: float | None = None
    resources: Mapping[str, float | str] | None = None
    #: how workers of this kind are spread; ``{"max_per_executor": 1}`` puts each on a different executor
    placement: Mapping[str, str | int] | None = None
    retries: int | None = None  #: -1 means unlimited. This and the next three fields default to the job's options
    retry_on: Failure | Sequence[Failure] | None = None
    backoff: Duration | None = None
    backoff_max: Duration | None = None
    grace: Duration | None = None  #: time between `on_stop` and SIGKILL; 5 s by default


class WorkerView(Struct):
    """The state of a worker, as its job master sees it. The object is updated in place."""

    name: str  #: for example "part-3"
    kind: str = DEFAULT_KIND  #: key of its class in `JobMaster.kinds`
    state: str = "waiting"  #: waiting, placed, running, succeeded, failed or canceled
    attempt: int = 1  #: the current or next attempt, or 0 if the worker has ended
    #: number of failed attempts; reset to 1 when an attempt fails after running for a minute (`[job-backoff]`)
    failures: int = 0
    #: attempts lost with their executor; reset to 1 when an attempt is lost after running for a minute
    losses: int = 0
    executor: str = ""  #: name of the executor of the current attempt
    error: str = ""  #: error of the newest failure
    status: dict[str, Any] = {}  #: newest status that the worker reported
    result: Any = None  #: return value of `run`

    @property
    def ended(self) -> bool:
        """Whether the worker has succeeded, failed or been canceled."""
        return self.state in ("succeeded", "failed", "canceled")
