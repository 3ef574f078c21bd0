"""Finds the calls of the functions of apps in the state, and describes their parameters and failures.

The key of a function is the key of its app, a slash, and its name. A call is a job that was started by name, a task
of a map, a step of one of the app's workflows, or a future of one of its tasks.
"""

from collections import Counter
from collections.abc import Iterator

from msgspec.structs import replace

from tiflow.base.masking import masked
from tiflow.daemon.pacing import in_slices
from tiflow.master.views.error_groups import similar_rows
from tiflow.sched.state.model import Job, ResultRow
from tiflow.sched.state.tables import Tables
from tiflow.spec import names
from tiflow.spec.deployed.apps import AppFunction, deployed_work
from tiflow.spec.deployed.signatures import Hint
from tiflow.spec.model import MASTER_GROUP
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


def failed_calls(state: Tables, job: Job, name: str) -> Iterator[ResultRow]:
    """Yield the failed calls of the function APP/FUNCTION in a failed job of the same app."""
    work = deployed_work(job.spec)
    if work is None or work.deployed != name:
        step_name = name.partition("/")[2].lstrip("_")
        for step in state.steps.of(job.uid).steps.values():
            outcome = step.outcome
            is_call = step.spec.kind == CALL and step.spec.name == step_name
            if is_call and outcome and outcome.error and not (outcome.is_canceled or outcome.cause):
                yield _failure(outcome.error)
        return
    group = state.groups_of(job)[0]
    if job.spec.durable or not group.failed:
        yield _failure(job.failure)
        return
    for _, row in state.results.of_group(job.uid, group.name, failed_only=True):
        yield _failure(row.error, row.stop - row.start)


def _failure(error: str, calls: int = 1) -> ResultRow:
    return ResultRow("", 0, calls, 1, "", 0, "failed", error=error)


def function_errors(failures: list[tuple[JobInfo, ResultRow]], cut_chars: int) -> tuple[FunctionError, ...]:
    """Group failed calls, each with its job, by their errors."""
    errors = []
    for similar in similar_rows((row for _, row in failures), {}, cut_chars):
        firsts: dict[str, tuple[JobInfo, ResultRow]] = {}
        for job, row in map(failures.__getitem__, similar.positions):
            firsts.setdefault(job.id, (job, row))
        examples = tuple(replace(job, error=row.error) for job, row in list(firsts.values())[:EXAMPLES_MAX])
        ids = tuple(map(names.shown, firsts))
        errors.append(FunctionError("".join(similar.words), similar.executors.total(), ids, examples))
    return tuple(errors)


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
