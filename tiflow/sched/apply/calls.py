"""Keeps calls by name on the current version of their app (`tiflow.spec.deployed.calls`).

A deploy does not modify any job. It only makes the jobs of older versions outdated, and the tasks of an outdated job
are not placed. The leader then moves these jobs to the new version in batches, with `RebindJobs`.
"""

from itertools import islice

from msgspec.structs import replace

from tiflow.sched.state.commands import RebindJobs
from tiflow.sched.state.deferred import lane_of
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Job
from tiflow.sched.state.tables import Tables
from tiflow.spec.deployed import calls
from tiflow.spec.deployed.apps import AppVersion, deployed_work
from tiflow.spec.deployed.calls import app_key
from tiflow.spec.model import GroupSpec, JobSpec, Python

REBIND_JOBS_MAX = 200  #: jobs per command; a full command takes about 10 ms
_ATTACHMENT_BYTES = 90  #: encoded size of an attachment


def current_version(state: Tables, key: str) -> AppVersion | None:
    """Return the current version of the app with this key; None if there is no such app."""
    app = state.apps.get(key)
    if app is None:
        return None
    return app.current.version


def _current_id(state: Tables, key: str) -> str:
    version = current_version(state, key)
    if version is None:
        return calls.NO_APP
    return version.id


def bound(state: Tables, spec: JobSpec, *, has_started: bool = False) -> JobSpec:
    """Bind a call by name to the current version of its app. Other jobs are returned unchanged."""
    if deployed_work(spec) is None:
        return spec
    return calls.bind(spec, current_version(state, app_key(spec)), has_started=has_started)


def with_spec(job: Job, spec: JobSpec) -> Job:
    """Return the job with the spec of another version. The change in size is only estimated: `apply` never measures a
    spec, because releases and replicas may encode it differently."""
    if spec is job.spec:
        return job
    growth = _shared_bytes(spec.groups[0]) - _shared_bytes(job.spec.groups[0])
    return replace(job, spec=spec, spec_bytes=max(1, job.spec_bytes + growth))


def named_child(state: Tables, child: JobSpec, parent: JobSpec) -> JobSpec:
    """Return a child workflow with its name in the app of its parent, if the parent's version lists it."""
    if deployed_work(parent) is None or app_key(parent) not in state.apps:
        return child
    version = state.apps[app_key(parent)].version(calls.version_of(parent))
    group = child.groups[0]
    if version is None or not isinstance(group.work, Python):
        return child
    for function in version.functions.values():
        if function.target == group.work.function:
            work = replace(group.work, deployed=calls.name_and_version(function.job)[0])
            return replace(child, groups=(replace(group, work=work),))
    return child


def without_parent(job: Job) -> JobSpec:
    """Return the spec with which a job can run alone: as a clone, or after a rebuild from the metadata database.

    A child loses its name in the app, so that it keeps its code. It cannot follow the current version without its
    parent, because it inherits the parent's variables and secrets, and `JobSpec.call` does not describe its
    arguments.
    """
    work = deployed_work(job.spec)
    if job.parent is None or work is None:
        return job.spec
    group = replace(job.spec.groups[0], work=replace(work, deployed=""))
    return replace(job.spec, groups=(group,))


def following_parent(state: Tables, child: JobSpec, old: JobSpec, new: JobSpec) -> JobSpec:
    """Return the spec of a child whose parent moves to the current version, from the spec `old` to `new`."""
    version = None
    if deployed_work(child) is not None:
        version = current_version(state, app_key(child))
    return calls.follow_parent(child, old.groups[0], new.groups[0], version)


def _shared_bytes(group: GroupSpec) -> int:
    variables = (*group.env.items(), *group.secrets.items())
    size = _ATTACHMENT_BYTES * len(group.attachments) + sum(len(name) + len(value) for name, value in variables)
    if group.packages is not None:
        size += sum(map(len, group.packages.requirements))
    return size


def is_outdated(state: Tables, job: Job) -> bool:
    """Whether a job must move to the current version of its app before its tasks are placed."""
    return job.follows_app and calls.name_and_version(job.spec)[1] != _current_id(state, app_key(job.spec))


def in_new_lane(state: Tables, job: Job) -> Job | None:
    """Return a deferred call with the current version of its app if that changes its lane, and otherwise None."""
    if not is_outdated(state, job):
        return None
    rebound = with_spec(job, bound(state, job.spec))
    if lane_of(rebound) == lane_of(job):
        return None
    return rebound


def due_rebinds(state: Tables) -> RebindJobs | None:
    """Return the command for the next slice of outdated jobs, if there are any."""
    outdated = (
        uid for (key, version), uids in state.following.items() if version != _current_id(state, key) for uid in uids
    )
    uids = tuple(islice(outdated, REBIND_JOBS_MAX))
    if not uids:
        return None
    return RebindJobs(uids)


def rebind_jobs(draft: Draft, command: RebindJobs) -> None:
    state = draft.state
    for uid in command.uids:
        job = draft.job(uid)
        if job is None or not is_outdated(state, job):
            continue
        for placement in state.placements_of(uid):
            if placement.spec is None:
                draft.placements[placement.id] = replace(placement, spec=replace(job.spec.groups[0], items=()))
        draft.jobs[job.id] = with_spec(job, bound(state, job.spec, has_started=bool(job.started_at_ms)))
        for group in state.groups_of(job):
            draft.groups[uid, group.name] = group  # `commit` then updates the indexes that depend on its spec
