"""The values that sum up a cluster for its dashboard. The rules of `views` apply."""

from msgspec import Struct

from tiflow.spec.model import Millis
from tiflow.views.records import Acknowledged, Explanation, HoldInfo, MasterInfo, MetadataInfo


class Problem(Struct, frozen=True):
    """A job, an executor, a schedule or the data of a project that needs attention."""

    kind: str  #: job, executor, schedule or data
    name: str  #: id of the job, or name of the executor, the schedule or the project
    #: One of failed, failing, waiting, unhealthy, gone, stopped, blocked, degraded, lost or undelivered. A job is
    #: stopped if it cannot continue after a restore from the metadata database. A schedule is blocked if it could not
    #: start a run. Data is degraded if it has too few copies, and lost if no copy is left. A job or a schedule is
    #: undelivered if its notification failed, even while the delivery is still being retried.
    state: str
    reason: str  #: details
    #: when a failed job ended or an executor went away; for other jobs, the time of the submission or of the newest
    #: step; for a schedule, the time of the run
    at_ms: Millis | None = None
    explanation: Explanation | None = None  #: for a waiting job, `reason` as structured data
    #: revision of the newest failure. 0 for a condition that lasts until its cause is removed, and so cannot be
    #: acknowledged
    revision: int = 0
    notification: str = ""  #: for the state undelivered, id of the job whose log records the delivery
    acknowledged: Acknowledged | None = None  #: who acknowledged the problem, and when; None while it needs attention


class Throughput(Struct, frozen=True):
    """The number of attempts that ended in each period of `period_ms`, oldest first. None means unknown."""

    from_ms: Millis
    period_ms: Millis
    succeeded: tuple[int | None, ...]
    failed: tuple[int | None, ...]
    wait_p95_ms: Millis | None  #: 95th percentile of the time from ready to placed, for tasks that this master placed


class OpenJoinInfo(Struct, frozen=True):
    """The first hour of a cluster with `[security] open-join`, in which it can be joined without a token."""

    until_ms: Millis  #: end of the hour
    closed: str  #: why joining is closed; "" while it is open
    joined: tuple[str, ...]  #: the masters and executors that have joined without a token


class ExpiringToken(Struct, frozen=True):
    """A token that expires soon."""

    id: str  #: the second part of the token; not secret
    name: str  #: name of the token's user
    expires_at_ms: Millis  #: time at which the token expires


class Overview(Struct, frozen=True):
    """A summary of whether work is progressing, and of what needs attention."""

    now_ms: Millis
    #: a few problems of each state; only the last failed run of each schedule is included
    problems: tuple[Problem, ...]
    more: tuple[str, ...]  #: states that have more problems than `problems` lists
    throughput: Throughput
    jobs: dict[str, int]  #: number of jobs by state
    executors: dict[str, int]  #: number of executors by state
    slots: dict[str, int]  #: number of slots that are used, free, drained and unavailable
    tasks_waiting: int
    metadata: MetadataInfo
    warning: str  #: why problems may be missing; "" if none are
    cluster_id: str = ""  #: unique id of the cluster
    archived: int = 0  #: number of jobs in the archive, of all projects
    pruned: int = 0  #: number of times that a job was moved to the archive
    revision: int | None = None  #: revision of the replicated state
    changed_at_ms: Millis | None = None  #: time of the last change of the state
    format: int | None = None  #: format version of the log
    versions: dict[str, int] = {}  #: number of executors by release, without those that are gone
    hold: HoldInfo | None = None  #: the current hold
    open_join: OpenJoinInfo | None = None  #: None if joining without a token was never open
    #: a few tokens that expire soon, earliest first. Only administrators see other users' tokens
    expiring_tokens: tuple[ExpiringToken, ...] = ()
    acknowledged: tuple[Problem, ...] = ()  #: the most recently acknowledged problems


class Alert(Struct, frozen=True):
    """A line of `tiflow status`: what is wrong, and which command to run next."""

    level: str  #: critical (the cluster cannot schedule), warning or info
    #: masters, executors, archive, metadata, backup, joining, hold, upgrade, versions, tokens, or a `Problem.state`
    topic: str
    text: str  #: what is wrong
    command: str  #: a command that shows details or fixes the problem
    at_ms: Millis | None = None  #: as in `Problem`


class ClusterOverview(Overview, frozen=True, kw_only=True):
    """The masters, the numbers of jobs, executors and slots, the throughput, and the problems.

    If the overview is `stale`, the following are unknown: `metadata`, `hold`, why jobs are waiting, which executors
    are unhealthy, and which slots are free. Free slots then count as unavailable.
    """

    masters: tuple[MasterInfo, ...]  #: all masters, as they are now
    answered_by: str  #: name of the master that answered
    stale: bool  #: whether no leader answered, so that everything except `masters` comes from `answered_by`'s copy
    #: time since that master heard from a leader; 0 if not stale, None if it has not since it started
    age_ms: Millis | None
    alerts: tuple[Alert, ...] = ()  #: everything that needs attention, including `problems`, most severe first


class RaftHealth(Struct, frozen=True):
    """The output of `tiflow raft status`."""

    healthy: bool
    trouble: str  #: why the cluster cannot schedule; "" if it can
    warnings: tuple[str, ...]
    masters: tuple[MasterInfo, ...]


class Dashboard(Struct, frozen=True):
    """The address of the dashboard."""

    master: str  #: name of the master that serves the dashboard
    url: str  #: address without a secret
    #: URL that includes the token and logs you in; "" if it was not requested, or there is no token
    login_url: str = ""
