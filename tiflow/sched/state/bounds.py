"""The bounds that `apply` puts on the size of the state. They are part of the replicated state, so that masters of
releases with different bounds still apply the log with the same result.

The defaults apply at the start of a log, so they must not change once they are released. A later release changes a
bound in `admission.BOUNDS`, and its leader logs the new value (`SetBounds`).
"""

from tiflow.spec.record import Record


class Bounds(Record, frozen=True):
    """The bounds of a cluster. Lowering one does not affect existing records."""

    # The leader takes these three from its settings; see `quota`
    memory_bytes_max: int = 4 << 30  #: total for all projects
    project_memory_bytes: int = 512 << 20  #: default memory quota of each project except `default`
    project_data_bytes: int = 8 << 30  #: default data quota of each project, including `default`
    stalled_max: int = 16  #: see `quota.why_held_back`

    submit_window_ms: int = 24 * 3_600_000  #: a submission with an older token is rejected
    deleted_max: int = 100_000  #: notes of deleted jobs; the oldest are dropped first
    clients_max: int = 50_000  #: clients whose last submission is stored; the oldest are dropped first
    joins_max: int = 100_000  #: remembered submissions that have joined another job; the oldest are dropped first
    front_jobs_max: int = 100  #: similar calls that wait in the planner's queues; additional calls are deferred
    archived_ids_max: int = 50_000  #: see `ArchivedJobs.uids`
    projects_max: int = 1_000
    limits_max: int = 10_000  #: per project
    limits_kept_ms: int = 3_600_000  #: how long the unused limit of a script is kept
    apps_max: int = 100  #: per project
    app_versions_kept: int = 10  #: earlier versions of an app that stay for rollbacks, even if no job uses them
    schedules_max: int = 1_000  #: per project
    deleted_schedules_max: int = 10_000  #: the oldest notes are dropped
    schedule_runs_max: int = 100  #: active runs per schedule
    #: succeeded runs that a schedule lists, and separately its other ended runs; at least 1
    schedule_ended_runs: int = 10

    pool_groups_max: int = 1_000  #: groups of an open job at the same time, without dropped ones
    pool_tasks_max: int = 10_000_000  #: tasks in these groups
    pool_bytes_max: int = 64 << 20  #: size of the specs of these groups
    appended_calls_max: int = 64  #: tasks of a group after `AppendCalls`; their items must fit into one block
    appended_bytes_max: int = 16 << 10  #: size of these items

    executors_max: int = 10_000  #: alive at the same time
    executors_dead_max: int = 10_000  #: remembered executors that are not alive; the oldest are dropped first
    drains_max: int = 10_000
    backlog_per_slot_max: int = 4_096  #: tasks placed on an executor beyond its slots, per slot
    blocked_max: int = 100  #: blocked tasks per executor, beyond one per slot
    placement_tasks_max: int = 512

    #: a task that was lost on this many different executors fails, because it may be the cause of their crashes
    lost_executors_max: int = 5
    losses_max: int = 10  #: a task that was lost this often fails, even if always on the same executor
    #: attempts that are free if their executor causes the failure, for example because it cannot start a process.
    #: Losses also count against this number
    faults_free: int = 2
    fault_backoff_ms: int = 1_000  #: longest pause after such an attempt
    failures_free: int = 2  #: failures of an executor that do not exclude it, because hosts restart
    failures_kept_ms: int = 600_000  #: time without a failure after which earlier ones are forgotten
    failures_max: int = 10_000  #: executors whose failures are remembered; the oldest are dropped first
    #: how long an executor gets no tasks after its first failure beyond `failures_free`; each later failure doubles
    #: it
    excluded_ms: int = 10_000
    excluded_ms_max: int = 600_000
    #: an executor has failed when tasks of this many jobs could not start on it, but succeeded elsewhere
    unstarted_jobs: int = 3
    unstarted_jobs_max: int = 10  #: newest such jobs that are remembered

    error_chars_max: int = 1_000
    errors_whole_max: int = 1_000  #: failed tasks per group whose errors are stored with `error_chars_max`
    error_chars_later: int = 100  #: length of the stored errors of later failures
    rerun_rows_max: int = 2_000  #: result rows that one RerunLost checks
    #: failed tasks of a job that can be retried; the result row of each of them is deleted
    retried_failures_max: int = 200_000

    #: bounds of a workflow
    job_steps_max: int = 50_000
    job_step_bytes_max: int = 64 << 20
    job_signals_max: int = 20_000
    step_groups_kept: int = 100  #: with more groups, ended ones are dropped

    tokens_max: int = 5_000
    tokens_kept_ms: int = 3_600_000  #: how long an expired or revoked token is kept, at least
    revoked_names_max: int = 50_000
    secrets_max: int = 5_000  #: per project; the next bound, on their total size, is also per project
    secrets_bytes_max: int = 4 << 20
    open_join_ms: int = 3_600_000  #: how long a new cluster can be joined without a token
    open_join_executors_max: int = 256

    events_max: int = 64  #: events per job in the state; the oldest move to the archive
    event_chars_max: int = 1_000
    event_by_chars_max: int = 255
    attempt_log_chars_max: int = 256 << 10  #: approximate size of the older steps of a job (`attempt_log.size`)
    attempt_logs_chars_max: int = 64 << 20  #: the same for all jobs; the least recently written are dropped first
    reason_chars_max: int = 200  #: length of the reason of a step
    acknowledgements_max: int = 10_000  #: the oldest are dropped first, so that their failures show again

    @property
    def stalled_ceiling(self) -> int:
        """A project gets no placements at all while this many of its tasks wait for room."""
        return 4 * self.stalled_max

    def lost_too_often(self, lost_on: tuple[str, ...]) -> bool:
        """Whether a task that was lost on these executors may be the cause of their crashes."""
        return len(set(lost_on)) >= self.lost_executors_max or len(lost_on) >= self.losses_max
