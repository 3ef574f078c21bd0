"""Failures and full projects as problems of the overview, and the acknowledgements that hide them."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from hashlib import sha256
from operator import attrgetter

from msgspec.structs import replace

from tiflow.base.terminal import size
from tiflow.master.views.error_groups import pattern_of
from tiflow.master.views.jobs import last_failure
from tiflow.sched.actions import quotas
from tiflow.sched.actions.lookup import find_project
from tiflow.sched.state.cluster import Acknowledgement, Subject
from tiflow.sched.state.state import State
from tiflow.spec import names
from tiflow.spec.cron import schedule_of
from tiflow.spec.model import NOTIFICATION
from tiflow.spec.steps import STEP_VALUE_LABEL
from tiflow.views.overview import Problem, SimilarFailures
from tiflow.views.records import Acknowledged, JobInfo

ALL_PROJECTS: Subject = ("project", "", "")
ALL_EXECUTORS: Subject = ("executor", "", "")
RETRYING_STATES = ("running", "retrying")  #: of the jobs whose retries are problems
ERROR_PART_CHARS = 100
_PUNCTUATION = " \n:,=()[]'\""  #: what surrounds the words that vary


def failure_of(job: JobInfo) -> Problem | None:
    """Return the problem of a job that has failed, or that runs with failed tasks. `job.error` must be the
    `full_error` of a failed job."""
    if job.continued_as:  # the newer job needs attention if it fails for good
        return None
    if STEP_VALUE_LABEL in job.labels:  # only the user who has looked at the step needs to know
        return None
    tasks = "its task failed" if job.total == 1 else f"{job.failed:,} of {job.total:,} tasks failed"
    if job.state == "failed":
        problem = Problem("job", job.id, "failed", job.error or tasks, job.ended_at_ms, revision=job.failed_revision)
        if job.type == NOTIFICATION:
            reason = f"the notification was not delivered: {job.error}".removesuffix(": ")
            return under_its_cause(replace(problem, state="undelivered", reason=reason), job)
        if job.error and job.failed and job.total > 1 and not job.is_workflow:
            problem = replace(problem, reason=f"{tasks}: {job.error}")
        return replace(problem, similar=similar_to(job))
    if job.failed and not (job.ended or job.is_workflow):  # a workflow handles the failures of its steps
        return Problem("job", job.id, "failing", tasks, job.submitted_at_ms, revision=job.failed_revision)
    return None


def retry_of(job: JobInfo) -> Problem | None:
    """Return the problem of a job whose call waits for its next attempt. See also `failing_delivery`."""
    retry = job.retrying
    if retry is None or job.state not in RETRYING_STATES or job.type == NOTIFICATION:
        return None
    reason = retry.error
    if retry.step:
        reason = f"step {retry.step}: {reason}"
    other_calls = retry.count - 1  # each has made at least one attempt
    similar = replace(similar_to(job), attempts=retry.attempt + other_calls)
    return Problem("job", job.id, "retrying", reason, retry.failed_at_ms, similar=similar)


def retry_of_continued(job: JobInfo, attempts: int) -> Problem:
    """Return the problem of a failed job whose next attempt is another job, as after a retry in Celery."""
    similar = replace(similar_to(job), attempts=attempts)
    return Problem(
        "job", job.id, "retrying", job.error, job.ended_at_ms, similar=similar, continued_as=job.continued_as
    )


def has_signature(job: JobInfo, signature: str) -> bool:
    has_group = job.state == "failed" or retry_of(job) is not None
    return has_group and similar_to(job).signature == signature


def similar_to(job: JobInfo) -> SimilarFailures:
    """Return the group of a failed or retrying job, as if the job were its only member."""
    message = job.error if job.retrying is None else job.retrying.error
    pattern, schedule = pattern_of(message), ""
    if not job.function:  # only its schedule gives a command a name
        schedule = names.bare(schedule_of(job.id) or "")
    common = repr((job.project, job.function or job.command, schedule, pattern))
    if job.retrying is not None:
        common += f" retrying {job.retrying.step}"
    signature = sha256(common.encode()).hexdigest()[:16]
    error = max(pattern.split("…"), key=len)[:ERROR_PART_CHARS].strip(_PUNCTUATION)
    return SimilarFailures(signature, job.project, job.function, schedule, error, job.submitted_at_ms)


def merge_similar(problems: Iterable[Problem], *, is_complete: bool) -> list[Problem]:
    """Return the newest problem of each subject. The most frequent come first, and among those the newest."""
    by_subject: dict[Subject, list[Problem]] = {}
    for problem in sorted(problems, key=lambda one: (one.revision, one.at_ms or 0), reverse=True):
        by_subject.setdefault(subject_of(problem), []).append(problem)
    groups = sorted(by_subject.values(), key=_count_of, reverse=True)
    return [_merged(found, is_complete=is_complete) for found in groups]


def _count_of(problems: list[Problem]) -> int:
    return sum([1 if one.similar is None else one.similar.count for one in problems])


def _merged(problems: list[Problem], *, is_complete: bool = True) -> Problem:
    """Return the newest of some problems that have one subject, with the numbers of all of them."""
    newest = max(problems, key=attrgetter("revision"))
    if newest.similar is None:
        return newest
    groups = [one.similar for one in problems if one.similar is not None]
    since_ms, attempts = min(map(attrgetter("since_ms"), groups)), sum(map(attrgetter("attempts"), groups))
    similar = replace(newest.similar, count=_count_of(problems), since_ms=since_ms, attempts=attempts)
    return replace(newest, similar=replace(similar, is_lower_bound=not is_complete))


def failing_delivery(state: State, info: JobInfo) -> Problem | None:
    """Return the problem of a notification that is still being tried after a failed attempt."""
    job = state.calls.get(info.uid)
    if job is None or info.type != NOTIFICATION or info.ended or not info.failed_revision:
        return None
    reason = f"the notification is still being tried: {last_failure(job)}".removesuffix(": ")
    problem = Problem("job", info.id, "undelivered", reason, info.submitted_at_ms, revision=info.failed_revision)
    return under_its_cause(problem, info)


def under_its_cause(problem: Problem, notification: JobInfo) -> Problem:
    """Return the problem of a notification job, listed under the job or schedule that has triggered it. A client can
    forge that reference, so the name is always qualified with the notification's own project."""
    problem = replace(problem, notification=notification.id)
    project = names.project_in(notification.id)
    if notification.follows:
        return replace(problem, name=names.key_of(project, names.bare(notification.follows)))
    schedule = names.bare(notification.id).rpartition(".on-")[0]
    return replace(problem, kind="schedule", name=names.key_of(project, schedule))


def full_projects(state: State) -> Iterator[Problem]:
    """Yield a problem for each project whose code and started work nearly fill its memory quota, so that its
    workflows may be unable to finish."""
    for name, usage in sorted(state.index.usage.items()):
        if not usage.jobs or not quotas.is_crowded(state, name):
            continue
        project = find_project(state, name)
        reason = (
            f"its code and the work that has begun take {size(usage.memory_bytes - usage.backlog_bytes)} of its "
            f"memory quota of {size(quotas.memory_quota(state, project))}, so its workflows may be unable to "
            f"finish; cancel some that have begun, or {quotas.memory_remedy(state, project)}"
        )
        yield Problem("project", name, "full", reason)


def subject_of(problem: Problem) -> Subject:
    """Return the key under which a problem is merged and acknowledged. Similar failures share a key, and so do the
    notifications for the runs of a schedule, so an acknowledgement covers the earlier ones too."""
    if problem.similar is not None:
        return "failures", names.key_of(problem.similar.project, problem.similar.signature), problem.state
    if problem.function:
        return "function", names.key_of(names.project_in(problem.name), problem.function), problem.state
    schedule = schedule_of(problem.name)
    if schedule and problem.state == "undelivered":
        return "schedule", schedule, problem.state
    return problem.kind, problem.name, problem.state


def with_acknowledgements(state: State, problems: Iterable[Problem]) -> Iterator[Problem]:
    """Yield the problems with their acknowledgements. A function may have failed thousands of times, so its similar
    failures are first merged into two problems: the acknowledged failures, and the others."""
    by_signature = defaultdict[str, list[Problem]](list)
    for problem in problems:
        if problem.similar is not None and problem.state == "failed":
            by_signature[problem.similar.signature].append(problem)
        else:
            yield with_acknowledgement(state, problem)
    for similar in by_signature.values():
        revision = acknowledged_revision(state, similar[0])
        seen = [one for one in similar if 0 < one.revision <= revision]
        unseen = [one for one in similar if not 0 < one.revision <= revision]
        for part in filter(None, (seen, unseen)):
            yield with_acknowledgement(state, _merged(part))


def acknowledged_revision(state: State, problem: Problem) -> int:
    """Return the revision up to which the occurrences of a problem are acknowledged; 0 if none is."""
    return max((row.revision for row in _acknowledgements_of(state, problem)), default=0)


def _acknowledgements_of(state: State, problem: Problem) -> Iterator[Acknowledgement]:
    subjects = [subject_of(problem), ALL_EXECUTORS]
    if problem.kind != "executor":
        subjects[1:] = ALL_PROJECTS, ("project", names.project_in(problem.name), "")
    return filter(None, map(state.acknowledgements.get, subjects))


def with_acknowledgement(state: State, problem: Problem) -> Problem:
    """Add the earliest acknowledgement that covers a problem, if there is one."""
    covering = [row for row in _acknowledgements_of(state, problem) if 0 < problem.revision <= row.revision]
    if not covering:
        return problem
    first = min(covering, key=lambda row: row.revision)
    return replace(problem, acknowledged=Acknowledged(first.by, first.at_ms))
