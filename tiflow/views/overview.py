"""The values that sum up a cluster for its dashboard. The rules of `views` apply."""

from msgspec import Struct

from tiflow.spec.model import Millis
from tiflow.views.records import Acknowledged, Explanation, HoldInfo, MasterInfo, MetadataInfo


class Problem(Struct, frozen=True):
    """A job, an executor, a schedule or the data of a project that needs attention."""

    kind: str  #: job, executor, schedule or data
    name: str  #: id of the job, or name of the executor, the schedule or the project
    #: failed, failing, waiting, unhealthy or gone; stopped for a job that cannot continue after a restore from the
    #: metadata database; blocked for a schedule that could not start; for data, degraded (too few copies) or lost
    #: (none); undelivered for a job or a schedule whose notification has failed, even if it is still being tried
    state: str
    reason: str  #: details
    #: end of a failed job or gone executor; submission or newest step of another job; time of the run
    at_ms: Millis | None = None
    explanation: Explanation | None = None  #: of a waiting job: `reason` as data
    #: revision of the newest failure. 0 for a condition that lasts until its cause is removed, and so cannot be
    #: acknowledged
    revision: int = 0
    notification: str = ""  #: of the state undelivered: id of the job that has the log of the delivery
    acknowledged: Acknowledged | None = None  #: None while it needs attention


class Throughput(Struct, frozen=True):
    """Attempts that have ended in each period of `period_ms`, the oldest first. None: this master does not know."""

    from_ms: Millis
    period_ms: Millis
    succeeded: tuple[int | None, ...]
    failed: tuple[int | None, ...]
    wait_p95_ms: Millis | None  #: time from ready to placed, of tasks that this master has placed


class OpenJoinInfo(Struct, frozen=True):
    """The first hour of a cluster with `[security] open-join`, in which it can be joined without a token."""

    until_ms: Millis  #: end of the hour
    closed: str  #: why joining is closed; "" while it is open
    joined: tuple[str, ...]  #: the masters and executors that have joined without a token


class ExpiringToken(Struct, frozen=True):
    """A token that expires soon."""

    id: str  #: the second part of the token; not secret
    name: str  #: of its user
    expires_at_ms: Millis  #: when it expires


class Overview(Struct, frozen=True):
    """Whether work is going through, and what needs attention."""

    now_ms: Millis
    problems: tuple[Problem, ...]  #: a few of each state; of a schedule, only its last failed run
    more: tuple[str, ...]  #: the states that have more problems
    throughput: Throughput
    jobs: dict[str, int]  #: by state
    executors: dict[str, int]  #: by state
    slots: dict[str, int]  #: used, free, drained and unavailable
    tasks_waiting: int
    metadata: MetadataInfo
    warning: str  #: why problems may be missing; "" if none are
    cluster_id: str = ""  #: unique id of the cluster
    archived: int = 0  #: number of jobs in the archive, of all projects
    pruned: int = 0  #: how often a job was moved to the archive
    revision: int | None = None  #: of the state
    changed_at_ms: Millis | None = None  #: time of the last change of the state
    format: int | None = None  #: of the log
    versions: dict[str, int] = {}  #: number of executors by release, without those that are gone
    hold: HoldInfo | None = None  #: the current hold
    open_join: OpenJoinInfo | None = None  #: None if joining without a token was never open
    #: a few, the earliest first. Only administrators see the tokens of others
    expiring_tokens: tuple[ExpiringToken, ...] = ()
    acknowledged: tuple[Problem, ...] = ()  #: the few problems that were acknowledged last


class Alert(Struct, frozen=True):
    """A line of `tiflow status`: what is wrong, and what to type next."""

    level: str  #: critical (the cluster cannot schedule), warning or info
    #: masters, executors, archive, metadata, backup, joining, hold, upgrade, versions, tokens, or a `Problem.state`
    topic: str
    text: str  #: what is wrong
    command: str  #: a command line that shows more, or helps
    at_ms: Millis | None = None  #: as in `Problem`


class ClusterOverview(Overview, frozen=True, kw_only=True):
    """The masters, the numbers of jobs, executors and slots, the throughput, and the problems.

    If it is `stale`, these are unknown: `metadata`, `hold`, why jobs wait, which executors are unhealthy, and which
    slots are free; those count as unavailable.
    """

    masters: tuple[MasterInfo, ...]  #: all masters, as they are now
    answered_by: str  #: name of the master that has answered
    stale: bool  #: whether no leader has answered, so that all but `masters` is from the copy of `answered_by`
    age_ms: Millis | None  #: time since that master heard from a leader; 0 if not stale; None: not since its start
    alerts: tuple[Alert, ...] = ()  #: all that needs attention, with `problems`; the most severe first


class RaftHealth(Struct, frozen=True):
    """The output of `tiflow raft status`."""

    healthy: bool
    trouble: str  #: why the cluster cannot schedule; "" if it can
    warnings: tuple[str, ...]
    masters: tuple[MasterInfo, ...]


class Dashboard(Struct, frozen=True):
    """The address of the dashboard."""

    master: str  #: name of the master that serves it
    url: str  #: address without a secret
    login_url: str = ""  #: address that logs in, with the token; "" if it was not requested, or there is no token
