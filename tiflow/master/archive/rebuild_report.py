"""The report that an operator reads before resuming a cluster that was rebuilt from the metadata database."""

from tiflow.daemon.pacing import in_slices
from tiflow.master.views.jobs import is_paused_by_rebuild
from tiflow.master.work.payloads import is_deployed
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.state.state import State
from tiflow.spec.names import shown
from tiflow.views.overview import RebuildReport

#: The database does not say which of these things existed, so the list is always the same.
LOST = (
    "apps, with their older versions and their pauses: deploy them, and repeat the pauses",
    "schedules, with their pauses, history and backfills: create them, repeat the pauses, and backfill the outage",
    "the values and pauses of limits from `tiflow limit set`: set them again",
    "secrets, tokens, revocations, drains and the quotas of projects: create them again",
    "the steps and signals of workflows: a resumed workflow repeats all its steps, and needs its signals again",
    "checkpoints, published values and the progress of maps: unfinished jobs run all their tasks again",
    "the results of ended jobs, and the calls of `submit` and `map`: run their programs again",
    "the steps of ended jobs: failed jobs cannot be retried, so start them again unless a later run did their work",
    "uploaded code and data that no executor has: start their jobs again",
    "jobs that the database could not read: they have failed, and the leader has logged job_cannot_continue",
    "whatever happened after the last write to the database: new jobs are missing, and ended jobs may run again",
)


async def rebuild_report(state: State) -> RebuildReport:
    """This reads every job, so the state may change in between."""
    apps, secrets, workflows = set[str](), set[str](), list[str]()
    async for job in in_slices(filter(None, map(state.calls.get, list(state.index.jobs.values())))):
        if job.outcome is not None:
            continue
        options = options_of(state, job)
        secrets.update(options.secrets)
        if is_paused_by_rebuild(job):
            workflows.append(job.request.id)
        if not job.is_paused:
            follow_ups = [one.function for one in (options.on_failure, options.on_success) if one is not None]
            apps.update(name.partition("/")[0] for name in (job.request.function, *follow_ups) if is_deployed(name))
    return RebuildReport(
        paused=state.cluster_row.is_paused,
        lost=LOST if state.cluster_row.restored_from else (),
        missing_apps=tuple(shown(name) for name in sorted(apps) if name not in state.apps),
        missing_secrets=tuple(name for name in sorted(secrets) if name not in state.secrets),
        paused_workflows=tuple(map(shown, workflows)),
        paused_limits=tuple(shown(limit.id) for limit in state.limits.values() if limit.is_paused),
        active_apps=tuple(shown(app.name) for app in state.apps.values() if not app.is_paused),
        active_schedules=tuple(shown(one.name) for one in state.schedules.values() if not one.is_paused),
    )
