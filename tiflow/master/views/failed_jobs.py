"""The most recently failed jobs. The archive can list jobs only in the order of their submission."""

from collections import Counter
from collections.abc import Iterable

from msgspec.structs import replace

from tiflow.master.views.jobs import continued_as, full_error, job_info, job_state
from tiflow.master.views.problems import failure_of, subject_of
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.machine import ArchiveUpdate
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Subject
from tiflow.sched.state.state import State
from tiflow.spec.model import DAY_MS
from tiflow.views.overview import Problem

KEPT_MAX = 2_000  #: failures that are left after a trim, which happens when there are twice as many
SCOPES_MAX = 100  #: sets of projects whose listed failures are kept


class Listings:
    """Failures that were read from the list of jobs, because `FailedJobs` may lack them. Every open dashboard asks
    every two seconds, so the list is read only once."""

    def __init__(self) -> None:
        #: by the projects of a caller, the failures by uid and the reason why some may be missing
        self.by_scope: dict[tuple[str, ...], tuple[dict[int, Problem], str]] = {}
        self.outdated: set[int] = set()  #: the jobs that may have changed since they were listed

    def add(self, projects: tuple[str, ...], failures: dict[int, Problem], warning: str) -> None:
        if len(self.by_scope) >= SCOPES_MAX:
            self.by_scope.clear()
        self.by_scope[projects] = failures, warning


class FailedJobs:
    """Keeps the failures as problems. `JobIndex` passes the changes of the state on."""

    def __init__(self) -> None:
        self.by_uid: dict[int, Problem] = {}  #: the oldest first
        #: Failures up to this revision and this time may be missing, because they are older than the snapshot from
        #: which this master has started, or because there were too many.
        self.missing_revision = self.missing_ms = 0
        self.listings = Listings()  #: replaced when more failures may be missing

    def reset(self, state: State) -> None:
        self.by_uid.clear()
        self.listings = Listings()
        self.missing_revision, self.missing_ms = state.revision, state.clock.wall_ms

    def note(self, state: State, job: Call) -> None:
        """Note the new row of a job that has failed, now or before a retry."""
        self._forget(job.uid)
        if job_state(state, job) != "failed":
            return
        problem = full_failure(state, job)
        if problem is None:
            return
        self.by_uid[job.uid] = replace(problem, is_kept=options_of(state, job).keep_ms != 0)
        if len(self.by_uid) >= 2 * KEPT_MAX:
            self._trim(state.clock.wall_ms)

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
    """Return `failure_of` a job, with the error of its first failed task."""
    info = replace(job_info(state, job), error=full_error(state, job), continued_as=continued_as(state, job))
    return failure_of(info)
