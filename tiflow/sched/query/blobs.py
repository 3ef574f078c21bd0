"""Which blobs the jobs, schedules and apps of a state refer to, and why. Every reference to a blob is listed here."""

from collections.abc import Iterable, Iterator
from enum import IntEnum

from tiflow.sched.state.model import App, Job, JobState, Schedule, group_spec, job_state
from tiflow.sched.state.tables import Tables
from tiflow.spec.data.blobs import Key
from tiflow.spec.follow_ups import all_groups
from tiflow.spec.model import Blob, GroupSpec, KeptResult, decode_exception, decode_results
from tiflow.spec.steps import END


class Use(IntEnum):
    """Why a blob is kept. If a blob has several uses, the highest counts. The numbers are stored in the archive."""

    NONE = 0
    SPARE = 1  #: succeeded work used the blob, and might be cloned or recomputed; or a job failed long ago
    RETRY = 2  #: a failed or canceled job needs the blob if it is retried, or the blob is an old result
    RESULT = 3  #: the blob is a durable result of a job that has ended, or the exception of a workflow
    ACTIVE = 4  #: an unfinished job, a schedule or a version of an app needs the blob


def needed_blobs(state: Tables) -> Iterator[tuple[Job | Schedule | App, dict[Key, Use]]]:
    """Yield each app, schedule and job with its blobs, even if it refers to no blobs. The state may change between
    two items, and jobs that have been removed by then are skipped."""
    jobs, deferred = list(state.jobs.values()), state.deferred.examples()
    for owner in deployed(state):
        yield owner, dict.fromkeys(deployed_blobs(owner), Use.ACTIVE)
    for example, _ in deferred:
        yield example, dict.fromkeys(template_blobs(example), Use.ACTIVE)
    for listed in jobs:
        job = state.job_of(listed.uid)
        if job is None:
            continue
        blobs = job_blobs(state, job)
        if job.ended_at_ms and not listed.ended_at_ms:  # its end may have passed blobs to its parent or a follow-up
            blobs = dict.fromkeys(blobs, Use.ACTIVE)
        yield job, blobs


def deployed(state: Tables) -> list[Schedule | App]:
    """Return the schedules and the apps, which need their blobs for as long as they exist."""
    return [*state.schedules.values(), *state.apps.values()]


def deployed_blobs(owner: Schedule | App) -> set[Key]:
    """Return the blobs of a schedule, or of all versions of an app."""
    if isinstance(owner, Schedule):
        return {Key(owner.spec.project, blob) for blob in _attached(all_groups(owner.spec))}
    return {Key(owner.project, blob) for release in owner.releases for blob in _attached(release.version.groups())}


def template_blobs(example: Job) -> list[Key]:
    """Return the blobs of the deferred jobs that share a template; see `DeferredJobs.examples`."""
    return [Key(example.spec.project, blob) for blob in _attached(all_groups(example.spec))]


def job_blobs(state: Tables, job: Job) -> dict[Key, Use]:
    """Return the blobs of a job of this state."""
    steps = state.steps.of(job.uid)
    current = [*_attached(all_groups(job.spec)), *steps.blobs.values()]
    current += _attached(placement.spec for placement in state.placements_of(job.uid) if placement.spec)
    uses: dict[Blob, Use] = {}
    if job.spec.open:
        added = [(group.spec, group.ended) for group in state.groups_of(job) if group.spec is not None]
        uses = dict.fromkeys(_attached(spec for spec, has_ended in added if has_ended), Use.SPARE)
        current += _attached(spec for spec, has_ended in added if not has_ended)
    if current:
        uses |= dict.fromkeys(current, _use(state, job))
    results = list(result_blobs(state, job).values())
    if job.parent is None:  # the exception of a child is a step of its parent
        results += (blob for number, blob in steps.blobs.items() if steps.steps[number].spec.kind == END)
    uses |= dict.fromkeys(results, Use.RESULT if job.ended_at_ms else Use.ACTIVE)
    return {Key(job.spec.project, blob): use for blob, use in uses.items()}


def result_blobs(state: Tables, job: Job) -> dict[int, Blob]:
    """Return the durable results and exceptions of a job that are blobs, by the number of their row."""
    found = {}
    for group in state.groups_of(job):
        if not (group.succeeded + group.failed == 1 and group_spec(job, group).has_durable_result):
            continue
        for number, row in state.results.of_group(job.uid, group.name):
            if not (row.results or row.exception) or row.rerun:
                continue
            result = decode_results(row.results)[0] if row.results else decode_exception(row.exception)
            if isinstance(result, KeptResult) and result.is_blob:
                found[number] = result.blob
    return found


def _use(state: Tables, job: Job) -> Use:
    if not job.ended_at_ms:
        return Use.ACTIVE
    if job.spec.is_pool or job_state(job, state.groups_of(job)) == JobState.SUCCEEDED:
        return Use.SPARE
    return Use.RETRY


def _attached(groups: Iterable[GroupSpec]) -> Iterator[Blob]:
    return (attachment.blob for group in groups for attachment in group.attachments)
