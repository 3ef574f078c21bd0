"""The most recently failed jobs. The archive can list jobs only in the order of their submission."""

from collections import Counter
from collections.abc import Iterable

from msgspec.structs import replace

from tiflow.master.views.jobs import continued_as, full_error, job_info, job_state
from tiflow.master.views.problems import failure_of, retry_of_continued, subject_of
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.machine import ArchiveUpdate
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Subject
from tiflow.sched.state.state import State
from tiflow.spec.model import DAY_MS
from tiflow.views.overview import Problem
from tiflow.views.records import JobInfo

KEPT_MAX = 2_000  #: failures that are left after a trim, which happens when there are twice as many
SCOPES_MAX = 100  #: sets of projects whose listed failures are kept


class Listings:
    """Caches the failures that the overview has read from the job list because `FailedJobs` may lack them. Without
    it, every open dashboard would cause a search every two seconds."""

    def __init__(self) -> None:
        #: by the projects of a caller, the failures by uid and the reason why some may be missing
        self.by_scope: dict[tuple[str, ...], tuple[dict[int, Problem], str]] = {}
        self.outdated: set[int] = set()  #: the jobs that may have changed since they were listed

    def add(self, projects: tuple[str, ...], failures: dict[int, Problem], warning: str) -> None:
        if len(self.by_scope) >= SCOPES_MAX:
            self.by_scope.clear()
        self.by_scope[projects] = failures, warning


class FailedJobs:
    """The recently failed jobs, as problems for the overview. `JobIndex` keeps them up to date."""

    def __init__(self) -> None:
        self.by_uid: dict[int, Problem] = {}  #: the oldest first
        #: The last failed attempts of tasks that retry as new jobs, by the id of the new job, the oldest first. These
        #: attempts are counted only from this master's start, or from its last restored snapshot.
        self._continued: dict[str, Problem] = {}
        #: Failures up to this revision and this time may be missing, because they are older than the snapshot from
        #: which this master has started, or because there were too many.
        self.missing_revision = self.missing_ms = 0
        self.listings = Listings()  #: replaced when more failures may be missing

    def reset(self, state: State) -> None:
        self.by_uid.clear()
        self._continued.clear()
        self.listings = Listings()
        self.missing_revision, self.missing_ms = state.revision, state.clock.wall_ms

    def note(self, state: State, job: Call) -> None:
        """Note the new row of a job that has failed, now or before a retry."""
        self._forget(job.uid)
        if job_state(state, job) != "failed":
            return
        info, earlier = _with_failure(state, job), self._continued.pop(job.request.id, None)
        if info.continued_as:
            self._note_retry(state, info, earlier)
        problem = failure_of(info)
        if problem is None:
            return
        options = options_of(state, job)
        show_values = options.show_values and not info.is_workflow  # the error may come from a step that hides them
        self.by_uid[job.uid] = replace(problem, is_kept=options.keep_ms != 0, show_values=show_values)
        if len(self.by_uid) >= 2 * KEPT_MAX:
            self._trim(state.clock.wall_ms)

    def retries(self, state: State) -> list[Problem]:
        """Return a problem for each task that has failed and continues as another job, until that job has ended."""
        return [problem for job_id, problem in self._continued.items() if _is_active(state, job_id)]

    def _note_retry(self, state: State, job: JobInfo, earlier: Problem | None) -> None:
        attempts = 1
        if earlier is not None and earlier.similar is not None:
            attempts += earlier.similar.attempts
        self._continued.setdefault(job.continued_as, retry_of_continued(job, attempts))
        if len(self._continued) >= 2 * KEPT_MAX:
            self._continued = {one.continued_as: one for one in self.retries(state)[-KEPT_MAX:]}

    def forget_deleted(self, updates: Iterable[ArchiveUpdate]) -> None:
        for update in updates:
            if update.change.action == "delete":
                self._forget(update.change.uid)

    def _forget(self, uid: int) -> None:
        self.by_uid.pop(uid, None)
        self.listings.outdated.add(uid)
        if len(self.listings.outdated) > 2 * KEPT_MAX:
            self.listings = Listings()

    def _trim(self, now_ms: int) -> None:
        """Drop what is too old for the overview, and then the oldest of the most frequent failures. A function that
        fails all the time thus cannot hide other failures."""
        self.listings = Listings()
        counts = Counter[Subject]()
        ranks = {}
        for uid, problem in reversed(self.by_uid.items()):
            subject = subject_of(problem)
            counts[subject] += 1
            ranks[uid] = now_ms - (problem.at_ms or 0) >= DAY_MS, counts[subject]
        for uid in sorted(ranks, key=ranks.__getitem__)[KEPT_MAX:]:
            dropped = self.by_uid.pop(uid)
            self.missing_revision = max(self.missing_revision, dropped.revision)
            self.missing_ms = max(self.missing_ms, dropped.at_ms or 0)


def full_failure(state: State, job: Call) -> Problem | None:
    """Return a failed job as a problem for the overview, with the error of its first failed task."""
    return failure_of(_with_failure(state, job))


def _with_failure(state: State, job: Call) -> JobInfo:
    return replace(job_info(state, job), error=full_error(state, job), continued_as=continued_as(state, job))


def _is_active(state: State, job_id: str) -> bool:
    job = state.calls.get(state.index.jobs.get(job_id, 0))
    return job is not None and job.outcome is None and not job.is_paused
