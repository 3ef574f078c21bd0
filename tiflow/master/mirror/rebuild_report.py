"""The report that an operator reads before resuming a cluster that was rebuilt from the metadata database."""

from contextlib import suppress
from functools import partial
from typing import TypeAlias

from tiflow.daemon.pacing import in_slices
from tiflow.errors import Unavailable
from tiflow.master.archive import rows
from tiflow.master.archive.archive import Archive
from tiflow.master.translation.outcomes import has_returned_none
from tiflow.master.translation.payloads import is_deployed
from tiflow.master.views.jobs import rebuild_pause_reason
from tiflow.meta.job_records import PAGE_JOBS
from tiflow.meta.queries import MirrorReader, newest_first
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.state.calls import Call
from tiflow.sched.state.state import State
from tiflow.spec.names import shown
from tiflow.views.job_filter import JobFilter
from tiflow.views.overview import RebuildReport

SEARCHED_MAX = 50_000  #: ended workflows that one report reads, because the database has no index of parents
_Children: TypeAlias = dict[int, list[tuple[int, str]]]  #: the uids and ids of jobs, by the uid of their parent
_WORKFLOWS = JobFilter(type=("workflow",))

#: The database does not say which of these things existed, so the list is always the same.
LOST = (
    "apps, with their older versions and their pauses: deploy them, and repeat the pauses",
    "schedules, with their pauses, history and backfills: create them, repeat the pauses, and backfill the outage",
    "the values and pauses of limits from `tiflow limit set`: set them again",
    "secrets, tokens, revocations, drains and the quotas of projects: create them again",
    "the uids of projects, which may change: compare `tiflow project list` with the owners of their files",
    "the destinations of alerts: add them again",
    "the steps and signals of workflows: a resumed workflow repeats all its steps, and needs its signals again",
    "the outcomes of jobs that a workflow has started: a resumed workflow that reads one pauses again",
    "the outcome of a child that returned None, if its arguments differ this time: its workflow pauses again",
    "which job a `unique` start in a workflow had joined: if that job has ended, the start runs a new job",
    "checkpoints, published values and the progress of maps: unfinished jobs run all their tasks again",
    "the results of ended jobs, and the calls of `submit` and `map`: run their programs again",
    "the steps of ended jobs: failed jobs cannot be retried, so start them again unless a later run did their work",
    "uploaded code and data that no executor has: start their jobs again",
    "jobs that the database could not read: they have failed, and the leader has logged job_cannot_continue",
    "whether waiting jobs with at_most_once have run: they have failed, so check their effects and retry them",
    "whatever happened after the last write to the database: new jobs are missing, and ended jobs may run again",
)


async def rebuild_report(state: State, archive: Archive | None) -> RebuildReport:
    """Report what a rebuild from the metadata database has lost or paused. The state may change meanwhile."""
    apps, secrets, workflows = set[str](), set[str](), dict[int, str]()
    async for job in in_slices(filter(None, map(state.calls.get, list(state.index.jobs.values())))):
        if job.outcome is not None:
            continue
        options = options_of(state, job)
        secrets.update(options.secrets)
        if rebuild_pause_reason(job):
            workflows[job.uid] = shown(job.request.id)
        if not job.is_paused:
            follow_ups = [one.function for one in (options.on_failure, options.on_success) if one is not None]
            apps.update(name.partition("/")[0] for name in (job.request.function, *follow_ups) if is_deployed(name))
    lost: tuple[str, ...] = LOST if state.cluster_row.restored_from else ()
    children, obstacle = await _find_lost_children(state, archive, min(workflows, default=0))
    if obstacle:
        lost += (f"perhaps more children than are listed, because {obstacle}: a workflow pauses at such a child",)
    return RebuildReport(
        paused=state.cluster_row.is_paused,
        lost=lost,
        missing_apps=tuple(shown(name) for name in sorted(apps) if name not in state.apps),
        missing_secrets=tuple(name for name in sorted(secrets) if name not in state.secrets),
        paused_workflows=tuple(workflows.values()),
        paused_limits=tuple(shown(limit.id) for limit in state.limits.values() if limit.is_paused),
        active_apps=tuple(shown(app.name) for app in state.apps.values() if not app.is_paused),
        active_schedules=tuple(shown(one.name) for one in state.schedules.values() if not one.is_paused),
        lost_children={job_id: _descendants(children, uid) for uid, job_id in workflows.items() if uid in children},
    )


async def _find_lost_children(state: State, archive: Archive | None, oldest_uid: int) -> tuple[_Children, str]:
    """Return the children after `oldest_uid` whose outcomes are lost, and the reason if the search is incomplete."""
    children: _Children = {}
    if not oldest_uid or archive is None or archive.mirror is None:
        return children, ""
    before_uid = state.cluster_row.histories[1].after + 1
    for _ in range(SEARCHED_MAX // PAGE_JOBS):
        try:
            jobs, before_uid = await archive.mirror.read(partial(_read_page, oldest_uid, before_uid))
        except Unavailable as error:
            return children, str(error)
        if not before_uid:
            return children, ""
        for job in jobs:
            was_restored = job.ended_at_ms >= state.cluster_row.restored_at_ms
            if job.owner and not was_restored and not has_returned_none(job):
                children.setdefault(job.owner, []).append((job.uid, shown(job.request.id)))
    return children, "the database has too many ended workflows to search"


def _read_page(after_uid: int, before_uid: int, database: MirrorReader) -> tuple[list[Call], int]:
    """Return the newest ended workflows between two uids, and the next `before_uid`, which is 0 at the end."""
    listed = database.search(_WORKFLOWS, newest_first(after_uid, before_uid), PAGE_JOBS).rows
    if not listed:
        return [], 0
    records = database.records([row.uid for row in listed])
    jobs: list[Call] = []
    for record in records:
        with suppress(Unavailable):  # the parent of a job without rows is unknown
            jobs += rows.unpack(record)["calls"]
    return jobs, records[-1].uid


def _descendants(children: _Children, uid: int) -> tuple[str, ...]:
    """Return the ids of a job's lost children at all levels, since a child that reruns needs its own children."""
    found = children[uid].copy()
    for child_uid, _ in found:  # the list grows during the loop
        found.extend(children.get(child_uid, ()))
    return tuple(job_id for _, job_id in sorted(found))
