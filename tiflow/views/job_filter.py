"""The filters for lists of jobs and for bulk actions.

A filter is a field of `JobFilter` with a `Rule`. The REST API, the client and the command line derive their
parameters from these fields. The rule decides whether a job matches, wherever that job is stored. Indexes and SQL
(`meta.queries`) only skip jobs that cannot match, so a filter is correct without them.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, Any, Literal, TypeAlias, get_args

from msgspec import Meta, Struct
from msgspec.structs import FieldInfo, asdict, fields, replace

from tiflow.errors import InvalidArgument
from tiflow.spec.model import NOTIFICATION
from tiflow.spec.names import bare, project_in
from tiflow.views.records import JobInfo

State: TypeAlias = Literal[
    "waiting", "running", "snoozed", "retrying", "pausing", "paused", "canceling", "canceled", "succeeded", "failed"
]
FILTER_STATES: tuple[State, ...] = get_args(State)
#: the values of `JobInfo.state`. A snoozed job is "running"
STATES: tuple[State, ...] = tuple(name for name in FILTER_STATES if name != "snoozed")

_Text: TypeAlias = Annotated[str, Meta(max_length=4_096)]
_Texts: TypeAlias = Annotated[tuple[_Text, ...], Meta(max_length=100)]
_AtMs: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 53)]


class Candidate(Struct, frozen=True):
    """A job as a rule sees it, with the names of `JobInfo`. The functions compute what only some rules need."""

    id: str
    type: str
    project: str
    labels: Mapping[str, str]
    function: str
    submitted_at_ms: int
    ended_at_ms: int  #: 0 until the job has ended
    arguments: Callable[[], str]
    info: Callable[[], JobInfo]  #: expensive for a job that is not archived
    has_signature: Callable[[JobInfo, str], bool]


class Rule(Struct, frozen=True):
    """How a filter matches jobs, and how users name it."""

    matches: Callable[[Candidate, Any], bool]  #: takes the value of the filter, and is only called if that is set
    option: str = ""  #: the flags and the metavar on the command line; "": only the REST API has this filter
    help: str = ""
    keyword: str = ""  #: the name in Python; by default, the name of the field


def _is_run_of(job: Candidate, schedule: str) -> bool:
    from tiflow.spec.cron import schedule_of  # slow to import

    return job.id.startswith(schedule) and schedule_of(job.id) == schedule


def _id_contains(job: Candidate, text: str) -> bool:
    return bare(text) in bare(job.id) and project_in(text, "") in ("", job.project)


def _calls_function(job: Candidate, name: str) -> bool:
    if "/" in name or ":" in name:
        return job.function == name
    return f".{job.function}".replace(":", ".").replace("/", ".").endswith(f".{name}")


def _has_arguments(job: Candidate, text: str) -> bool:
    from tiflow.views.argument_filter import has_arguments  # clients rarely need it

    return bool(has_arguments(job.arguments(), text))


def _error_contains(job: Candidate, text: str) -> bool:
    info, part = job.info(), text.lower()
    return part in info.error.lower() or (info.retrying is not None and part in info.retrying.error.lower())


class JobFilter(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A filter for jobs. A job must match every field that is set, and one value of `state`, `type` and `project`."""

    # Unset fields are not sent, and unknown fields are refused. So an older master never ignores a new filter.
    state: Annotated[
        tuple[State, ...],
        Meta(max_length=100),
        Rule(
            lambda job, states: job.info().state in states or job.info().shown_state in states,
            "--state STATE,...",
            "Only jobs in these states, such as snoozed,failed.",
        ),
    ] = ()
    project: Annotated[
        _Texts,
        Rule(
            lambda job, projects: job.project in projects,
            "--project NAME,...",
            "Only jobs in these projects, or '*' for all. Default: the context's project, if any.",
        ),
    ] = ()
    type: Annotated[
        _Texts,
        Rule(
            lambda job, types: job.type in types,
            "--type TYPE,...",
            "Only jobs of these types, such as command or python.",
        ),
    ] = ()
    notifications: Annotated[
        bool,
        Meta(description="also list the deliveries to URLs, without a `type`"),
        Rule(lambda job, _: True),  # this field adds jobs; see `hides_notifications`
    ] = False
    label: Annotated[
        _Texts,
        Meta(description="`key=value`; all must match"),
        Rule(
            lambda job, labels: labels.items() <= job.labels.items(),
            "-l --label KEY=VALUE",
            "Only jobs with this label; may be repeated.",
            keyword="labels",
        ),
    ] = ()
    function: Annotated[
        _Text,
        Meta(description="`app/f`, `module:f`, `module.f`, or `f` in any app or module"),
        Rule(_calls_function, "--function NAME", "Only calls of this function: app/f, module:f or f."),
    ] = ""
    schedule: Annotated[
        _Text,
        Meta(description="only jobs with the id of a run of this schedule"),
        Rule(_is_run_of, "--schedule NAME", "Only runs of this schedule."),
    ] = ""
    q: Annotated[
        _Text,
        Meta(description="a part of the id"),
        Rule(_id_contains, "--search TEXT", "Only jobs whose id contains this text.", keyword="search"),
    ] = ""
    submitted_after_ms: Annotated[
        _AtMs,
        Rule(
            lambda job, at_ms: job.submitted_at_ms > at_ms,
            "--since TIME",
            "Only jobs submitted after this time, such as 2h (ago) or 2026-11-25T02:30.",
        ),
    ] = 0
    submitted_before_ms: Annotated[
        _AtMs,
        Rule(lambda job, at_ms: job.submitted_at_ms < at_ms, "--until TIME", "Only jobs submitted before this time."),
    ] = 0
    ended_after_ms: Annotated[
        _AtMs,
        Rule(
            lambda job, at_ms: job.ended_at_ms > at_ms, "--ended-since TIME", "Only jobs that ended after this time."
        ),
    ] = 0
    ended_before_ms: Annotated[
        _AtMs,
        Rule(
            lambda job, at_ms: 0 < job.ended_at_ms < at_ms,
            "--ended-until TIME",
            "Only jobs that ended before this time.",
        ),
    ] = 0

    # The rules run in the order of the fields, so the expensive rules follow here.
    arguments: Annotated[
        _Text,
        Meta(description="a whole argument as `NAME=VALUE`, or in lists any part of the preview; not for viewers"),
        Rule(_has_arguments, "--arguments NAME=VALUE", "Only jobs whose preview shows exactly this argument."),
    ] = ""
    error: Annotated[
        _Text,
        Meta(description="a part of the error, in any case"),
        Rule(_error_contains, "--error TEXT", "Only jobs whose error contains this text."),
    ] = ""
    signature: Annotated[
        _Text,
        Meta(description="only the failures that have this `signature` in the overview"),
        Rule(
            lambda job, signature: job.has_signature(job.info(), signature),
            "--signature TEXT",
            "Only these failures of `tiflow status`.",
        ),
    ] = ""
    version: Annotated[
        _Text,
        Meta(description="the version of the app that the last attempt used"),
        Rule(
            lambda job, version: job.info().version == version,
            "--version VERSION",
            "Only jobs whose last attempt used this version of an app.",
        ),
    ] = ""

    @property
    def hides_notifications(self) -> bool:
        return not (self.notifications or self.type)

    @property
    def has_only_states(self) -> bool:
        return self == JobFilter(state=self.state)

    def labels(self) -> dict[str, str]:
        """Raises InvalidArgument."""
        from tiflow.spec.parse import parse_labels

        return parse_labels(self.label, "label", of_jobs=True)

    def matcher(self) -> Callable[[Candidate], bool]:
        """Return a predicate that applies the rules of all fields that are set. Raises InvalidArgument."""
        values = asdict(self) | {"label": self.labels()}
        checks = [(RULES[name].matches, value) for name, value in values.items() if value]
        hidden_type = NOTIFICATION if self.hides_notifications else None
        return lambda job: job.type != hidden_type and all(matches(job, value) for matches, value in checks)


def rule_of(field: FieldInfo) -> Rule:
    """Return the rule in the annotation of a filter. Raises TypeError, because the filter would match every job."""
    for rule in get_args(field.type):
        if isinstance(rule, Rule):
            return replace(rule, keyword=rule.keyword or field.name)
    raise TypeError(f"the filter {field.name} has no rule; add a Rule to its annotation")


RULES = {field.name: rule_of(field) for field in fields(JobFilter)}
DEFAULTS = asdict(JobFilter())  #: () for a list of values, 0 for a time, and "" for a text


def parse_states(names: Iterable[str], key: str) -> tuple[State, ...]:
    """Parse the names of states, in any case. Raises InvalidArgument."""
    known: dict[str, State] = {state: state for state in FILTER_STATES}
    try:
        return tuple(dict.fromkeys(known[name.lower()] for name in names))
    except KeyError as error:
        raise InvalidArgument(f"{key} {error.args[0][:40]!r}: must be one of {', '.join(FILTER_STATES)}") from None


def actual_state(name: str) -> str:
    """Return the `JobInfo.state` of the jobs that a filter finds under this name."""
    return "running" if name == "snoozed" else name
