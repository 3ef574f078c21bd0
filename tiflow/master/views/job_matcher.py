"""Applies a filter to the jobs in the state, and to the jobs from the archive or the metadata database."""

from msgspec.structs import replace

from tiflow.master.translation import payloads
from tiflow.master.views.jobs import job_function, job_info, job_type, listed_info, with_running_retry
from tiflow.master.views.problems import has_signature
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.state.calls import Call
from tiflow.sched.state.state import State
from tiflow.spec.names import bare
from tiflow.views.job_filter import Candidate, JobFilter
from tiflow.views.records import JobInfo


class JobMatcher:
    """Checks all fields of a filter except `state`. Lists and bulk actions share it, so they find the same jobs."""

    def __init__(self, wanted: JobFilter) -> None:
        self._wanted = wanted
        self._matches = replace(wanted, state=()).matcher()
        self._id_part = bare(wanted.q)

    def matches(self, state: State, job: Call) -> bool:
        if self._id_part not in job.request.id:  # a search by id has no index, so it visits each job
            return False
        task = payloads.task_spec_of(state, job)
        labels = dict(options_of(state, job).labels)
        candidate = Candidate(
            id=job.request.id,
            type=job_type(job, task),
            project=job.request.project,
            labels=labels,
            function=job_function(job, task, labels),
            submitted_at_ms=job.submitted_at_ms,
            ended_at_ms=job.ended_at_ms,
            arguments=lambda: payloads.preview_of(state, job),
            info=lambda: self._info(state, job),
            has_signature=has_signature,
        )
        return self._matches(candidate)

    def matches_info(self, job: JobInfo) -> bool:
        cheap = job.id, job.type, job.project, job.labels, job.function, job.submitted_at_ms, job.ended_at_ms or 0
        return self._matches(Candidate(*cheap, lambda: job.arguments, lambda: job, has_signature))

    def _info(self, state: State, job: Call) -> JobInfo:
        info = listed_info(state, job, job_info(state, job))
        if self._wanted.signature:  # the overview keeps a job in its group while the next attempt runs
            return with_running_retry(state, job, info)
        return info
