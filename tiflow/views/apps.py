"""What clients see of apps. It has no values of variables and no URLs of webhooks, which may be secret."""

from msgspec import Struct

from tiflow.spec.model import Millis
from tiflow.views.records import JobInfo


class CallStats(Struct, frozen=True):
    """The calls of a function in a span of time. Durations are rounded down by at most an eighth, and are None if
    nothing was measured."""

    from_ms: Millis  #: the start of the span, or the later time from which the leader knows the calls
    per_s: float  #: calls that ended, per second
    succeeded: int  #: calls that returned
    failed: int  #: calls that failed after their last retry
    queued_max: int | None  #: the longest queue among samples that are a few seconds apart; None: there is no sample
    wait_p50_ms: Millis | None  #: median time from ready to placed on an executor
    wait_p95_ms: Millis | None  #: 95th percentile of that time
    run_p50_ms: Millis | None  #: median running time of an attempt, or of a whole workflow
    run_p95_ms: Millis | None  #: 95th percentile of that time


class FunctionInfo(Struct, frozen=True):
    """A function of the current version of an app."""

    name: str  #: its name without the app
    kind: str  #: task or workflow
    target: str  #: module:qualified.name
    signature: str  #: its parameters as text
    cron: str = ""  #: when it starts by itself; "" if it has no schedule
    limits: tuple[str, ...] = ()  #: the names of the limits that its calls acquire
    summary: str = ""  #: the first paragraph of its docstring
    queued: int | None = None  #: calls that wait to run now; None in a list of apps
    stats: CallStats | None = None  #: its recent calls; None in a list of apps, and if no leader has answered


class ParameterInfo(Struct, frozen=True):
    """A parameter of a function."""

    name: str  #: its name, without stars
    kind: str  #: positional_only, positional_or_keyword, var_positional, keyword_only or var_keyword
    type: str  #: its type hint without `None`, such as int, date or list[str]
    is_required: bool  #: whether each call must pass it
    takes_none: bool  #: whether the type hint includes `None`
    choices: tuple[str, ...]  #: the values of a `Literal` or an enum, as JSON
    default: str  #: the source code of its default; "" if it has none, and for viewers


class FunctionError(Struct, frozen=True):
    """Failed calls whose errors differ only in numbers and paths."""

    message: str  #: the error, with … for the parts that differ
    count: int  #: number of calls
    ids: tuple[str, ...]  #: the failed jobs that have these calls, the newest first
    examples: tuple[JobInfo, ...]  #: the first of these jobs, each with the error of its call as `error`
    #: the jobs that can be retried at once, so that these calls run again. For a child, it is the outermost workflow
    retry_ids: tuple[str, ...]
    retry_note: str  #: why `retry_ids` do not cover all of `ids`, and what to do instead; "" if they do


class FunctionDetails(FunctionInfo, frozen=True, kw_only=True):
    """A function with its parameters, its recent calls and its failures."""

    app: str  #: name of its app
    project: str  #: project of its jobs
    version: str  #: id of the current version of its app
    parameters: tuple[ParameterInfo, ...]  #: in the order of its definition
    from_ms: Millis  #: the start of `history`
    period_ms: Millis  #: the length of each period of `history`
    history: tuple[CallStats | None, ...]  #: `stats` by period, the oldest first. None: the leader does not know
    errors: tuple[FunctionError, ...]  #: the calls in its newest failed jobs by error, the most frequent first
    warning: str  #: why `errors` may be incomplete; "" if it is complete


class VersionInfo(Struct, frozen=True):
    """A version of an app."""

    id: str  #: a digest of its files and settings
    deployed_at_ms: Millis  #: when it last became current
    by: str  #: who made it current
    size_bytes: int  #: size of its files
    jobs: int  #: jobs that use it and have not ended


class AppInfo(Struct, frozen=True):
    """A deployed app."""

    name: str  #: name of the app
    project: str  #: project of its jobs
    version: str  #: id of the current version
    revision: int  #: grows with each deploy and rollback
    functions: tuple[FunctionInfo, ...]  #: the functions of the current version, ordered by name
    versions: tuple[VersionInfo, ...]  #: the current version, and then the earlier ones, newest first
    jobs: int  #: jobs of its functions that have not ended


class Change(Struct, frozen=True):
    """A difference between two versions of an app."""

    action: str  #: add, change or remove
    kind: str  #: function, schedule, limit or setting
    name: str  #: name of that function, schedule, limit or setting
    detail: str = ""  #: what was added or has changed, for people


class Deployment(Struct, frozen=True):
    """The outcome of a deploy or a rollback."""

    name: str  #: name of the app
    version: str  #: id of the version that is current now
    previous: str  #: id of the version that was current before, which may be the same; "" if the app is new
    changes: tuple[Change, ...] = ()  #: the differences between these versions
