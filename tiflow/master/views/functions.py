"""Finds the calls of the functions of apps in the state, and describes their parameters and failures.

The key of a function is the key of its app, a slash, and its name. A call is a job that was started by name, a task
of a map, a step of one of the app's workflows, or a future of one of its tasks.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from tiflow.base.masking import masked
from tiflow.daemon.pacing import in_slices
from tiflow.master.views.error_groups import similar_rows
from tiflow.sched.apply.schedules import active_runs, other_run_for, time_of
from tiflow.sched.apply.step_retry import repeated_steps
from tiflow.sched.state.model import Job, ResultRow
from tiflow.sched.state.tables import Tables
from tiflow.spec import names
from tiflow.spec.cron import schedule_of
from tiflow.spec.deployed.apps import AppFunction, deployed_work
from tiflow.spec.deployed.signatures import Hint
from tiflow.spec.model import MASTER_GROUP, Millis
from tiflow.spec.steps import CALL, StepSpec
from tiflow.views.apps import FunctionError, ParameterInfo
from tiflow.views.records import JobInfo

EXAMPLES_MAX = 3
_KINDS = ("positional_only", "positional_or_keyword", "var_positional", "keyword_only", "var_keyword")
_NONE = Hint("none")


def function_of_job(job: Job) -> str:
    """Return the key of the function that a job calls by name; "" for any other job."""
    work = deployed_work(job.spec)
    if work is None:
        return ""
    return names.key_of(job.spec.project, work.deployed)


def function_of_step(state: Tables, job: Job, step: StepSpec) -> str:
    """Return the key of the function that a step calls; "" unless the app of the workflow has that function."""
    if step.kind != CALL:
        return ""
    return _function_named(state, function_of_job(job).partition("/")[0], step.name)


def _function_of_futures(state: Tables, job: Job, group: str) -> str:
    """Return the key of the function that a task of an app has called with `submit` or `map`."""
    spec = state.groups[job.uid, group].spec
    if spec is None or "TIFLOW_APP" not in spec.env:
        return ""
    app = names.key_of(job.spec.project, spec.env["TIFLOW_APP"])
    return _function_named(state, app, group.rpartition("-")[0])  # such a group is named FUNCTION-NUMBER


def _function_named(state: Tables, app_key: str, name: str) -> str:
    app = state.apps.get(app_key)
    if app is None:
        return ""
    for candidate in (name, f"_{name}"):  # the names of steps and groups have no leading underscore
        if candidate in app.current.version.functions:
            return f"{app_key}/{candidate}"
    return ""


def function_of(state: Tables, job: Job, group: str) -> str:
    """Return the key of the function whose calls are the tasks of a group; "" if there is none."""
    if job.spec.is_pool:
        return _function_of_futures(state, job, group)
    if not job.spec.durable:
        return function_of_job(job)
    if group == MASTER_GROUP:  # once a workflow has started, its further tasks only continue the same call
        return "" if job.started_at_ms else function_of_job(job)
    step = state.steps.of(job.uid).steps.get(state.groups[job.uid, group].steps[0])
    if step is None:
        return ""
    return function_of_step(state, job, step.spec)


async def queued_calls(state: Tables) -> Counter[str]:
    """Count the calls that wait for a slot, a limit or a retry, by the key of their function."""
    queues: Counter[str] = Counter()
    if not state.app_jobs:
        return queues
    async for job, jobs in in_slices(list(state.deferred.due_counts(state.wall_ms))):
        queues[function_of_job(job)] += jobs * job.spec.groups[0].count
    uids = {*state.waiting, *(uid for uid, _ in state.limit_index.queued)}
    async for uid in in_slices(uids):
        for name in set(state.queued_groups(uid)):
            function = function_of(state, state.jobs[state.job_ids[uid]], name)
            queues[function] += state.groups[uid, name].queued
    del queues[""]
    return queues


class FailedCall(NamedTuple):
    row: ResultRow
    is_repeated: bool  #: whether a retry of its job runs it again


class JobFailures(NamedTuple):
    """The failed calls of one function in a failed job, and what a retry does with the job."""

    job: JobInfo
    calls: list[FailedCall]
    parent_uid: int  #: 0 if the job is not a step
    continued: set[int]  #: uids of the children that a retry continues
    at_ms: Millis  #: the time of the schedule that the job runs for; 0 if there is none


def job_failures(state: Tables, job: Job, info: JobInfo, name: str, most: int) -> JobFailures:
    """Read up to `most` failed calls of the function APP/FUNCTION from a failed job of the same app."""
    repeated = list(repeated_steps(state, job.uid)) if job.spec.durable else []
    calls = list(islice(_failed_calls(state, job, name, {step.spec.number for step in repeated}), most))
    continued = {step.child_uid for step in repeated if step.child_uid}
    return JobFailures(info, calls, job.parent[0] if job.parent else 0, continued, time_of(job))


def _failed_calls(state: Tables, job: Job, name: str, repeated: set[int]) -> Iterator[FailedCall]:
    work = deployed_work(job.spec)
    if work is None or work.deployed != name:
        step_name = name.partition("/")[2].lstrip("_")
        for number, step in state.steps.of(job.uid).steps.items():
            outcome = step.outcome
            is_call = step.spec.kind == CALL and step.spec.name == step_name
            if is_call and outcome and outcome.error and not (outcome.is_canceled or outcome.cause):
                yield _failure(outcome.error, is_repeated=number in repeated)
        return
    group = state.groups_of(job)[0]
    if job.spec.durable or not group.failed:
        yield _failure(job.failure)
        return
    for _, row in state.results.of_group(job.uid, group.name, failed_only=True):
        yield _failure(row.error, row.stop - row.start)


def _failure(error: str, calls: int = 1, *, is_repeated: bool = True) -> FailedCall:
    return FailedCall(ResultRow("", 0, calls, 1, "", 0, "failed", error=error), is_repeated)


class Retried(NamedTuple):
    """The job that must be retried, so that a failed job continues."""

    root: JobFailures
    serial: str = ""  #: the name of the job's schedule, if that schedule allows only one run at a time
    is_blocked: bool = False  #: whether that schedule has a run now


def retried_for(state: Tables, failed: JobFailures, by_uid: Mapping[int, JobFailures]) -> Retried | None:
    """Return None if no retry of a job in `by_uid` continues this job, or if another run has done its work."""
    while failed.parent_uid:
        parent = by_uid.get(failed.parent_uid)
        if parent is None or failed.job.uid not in parent.continued:
            return None
        failed = parent
    schedule = state.schedules.get(schedule_of(failed.job.id))
    if schedule is None:
        return Retried(failed)
    if other_run_for(state, schedule, failed.at_ms):
        return None
    if schedule.overlap == "allow":
        return Retried(failed)
    return Retried(failed, schedule.name, bool(active_runs(state, schedule)))


def function_errors(jobs: list[tuple[JobFailures, Retried | None]], cut_chars: int) -> tuple[FunctionError, ...]:
    """Group the failed calls of jobs by their errors."""
    failures = [(failed.job, call, retried) for failed, retried in jobs for call in failed.calls]
    errors = []
    for similar in similar_rows((call.row for _, call, _ in failures), {}, cut_chars):
        firsts: dict[str, tuple[JobInfo, ResultRow]] = {}
        retries: dict[str, Retried] = {}
        for job, call, retried in map(failures.__getitem__, similar.positions):
            firsts.setdefault(job.id, (job, call.row))
            if retried and call.is_repeated:
                retries[job.id] = retried
        examples = tuple(replace(job, error=row.error) for job, row in list(firsts.values())[:EXAMPLES_MAX])
        ids = tuple(map(names.shown, firsts))
        offer = _retry_offer(list(retries.values()), len(firsts) - len(retries))
        errors.append(FunctionError("".join(similar.words), similar.executors.total(), ids, examples, *offer))
    return tuple(errors)


def _retry_offer(retries: list[Retried], left_out: int) -> tuple[tuple[str, ...], str]:
    """Return `retry_ids` and `retry_note` of `FunctionError`."""
    ids, notes = [], []
    by_schedule = defaultdict(list)
    for retried in {one.root.job.id: one for one in retries}.values():
        if retried.serial:
            by_schedule[names.shown(retried.serial)].append(retried)
        else:
            ids.append(retried.root.job.id)
    for name, runs in by_schedule.items():
        runs.sort(key=lambda one: one.root.job.id)  # by their times
        if runs[0].is_blocked:
            notes.append(
                f"Schedule {name} allows one run at a time, so no run can be retried until its current run ends."
            )
            continue
        ids.append(runs[0].root.job.id)
        if len(runs) > 1:
            notes.append(
                f"Schedule {name} allows one run at a time, so only the oldest of {len(runs)} runs is retried."
            )
        times = [one.root.job.scheduled_at for one in runs if one.root.at_ms]
        if len(times) > 1:
            command = f"tiflow backfill {name} --from {times[0]} --to {times[-1]} --only failed"
            notes.append(f"`{command}` runs all failed times again, from their first step.")
    if left_out:
        notes.append(
            f"The retry leaves out {left_out:,} of these jobs: a workflow has handled the failure or has not failed, "
            "or the same time has a later run. `tiflow job retry ID --from STEP` repeats a handled step."
        )
    return tuple(map(names.shown, ids)), " ".join(notes)


def parameter_infos(function: AppFunction, *, sees_input: bool) -> tuple[ParameterInfo, ...]:
    """Describe the parameters of a function. Their defaults are input, which viewers do not see."""
    infos = []
    for parameter in function.parameters:
        name, hint = parameter.name, parameter.hint
        parts = _alternatives(hint)
        others = list(dict.fromkeys(part for part in parts if part != _NONE)) or parts
        choices: tuple[str, ...] = ()
        if all(part.kind == "choice" for part in others):
            choices = tuple(choice for part in others for choice in part.choices)
        default = parameter.default if sees_input else ""
        if "'" in default or '"' in default:  # the code may contain a password
            default = masked({name: default})[name]
        text = " | ".join(map(_type_text, others))
        infos.append(
            ParameterInfo(name, _KINDS[parameter.kind], text, parameter.is_required, _NONE in parts, choices, default)
        )
    return tuple(infos)


def _alternatives(hint: Hint) -> list[Hint]:
    if hint.kind != "union":
        return [hint]
    return [alternative for part in hint.parts for alternative in _alternatives(part)]


def _type_text(hint: Hint) -> str:
    parts = list(map(_type_text, hint.parts))
    if hint.name:
        return hint.name.rpartition(":")[2]
    if hint.kind == "union":
        return " | ".join(parts)
    if hint.kind == "variadic":
        return f"tuple[{', '.join(parts)}, ...]"
    if hint.kind == "choice":
        return f"Literal[{', '.join(hint.choices)}]"
    if parts:
        return f"{hint.kind}[{', '.join(parts)}]"
    return hint.kind
