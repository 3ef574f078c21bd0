"""The specs of the tasks and jobs that a workflow starts. They inherit its code, files, packages and secrets."""

from collections.abc import Callable, Container, Mapping
from typing import Any

from msgspec import Raw
from msgspec.structs import replace

from tiflow.base import globs
from tiflow.python import calls, commands
from tiflow.python.encoding import call_item
from tiflow.python.identity import identity_of, with_filled_key, with_identity
from tiflow.python.pickling import culprits, packing, pickler
from tiflow.python.pickling.app_classes import describe_classes
from tiflow.python.runner import Function, callable_of, options_for
from tiflow.python.running import WorkflowAttempt
from tiflow.python.specs import dependent_task_spec
from tiflow.python.workflows import WorkflowItem, dump, job_arguments, name_of, with_items, with_jobs
from tiflow.replay import earlier_rules
from tiflow.replay.local_steps import StepTraits
from tiflow.spec import placeholders
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.call_options import argument_keys, recorded
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import Blob, CallDetails, JobSpec, Python, TaskSpec, Work
from tiflow.spec.options import STEP, WORKFLOW, check_options, plain
from tiflow.spec.steps import ROUND_ARGUMENTS_MAX, Data, RoundArguments
from tiflow.spec.validate import check_starts_at_once


def check_files(attempt: WorkflowAttempt, traits: StepTraits) -> None:
    """Raise InvalidArgument if a step would lose the `outputs` of its decorator, or run without its `inputs`."""
    if earlier_rules.has_first_rules(attempt.spec):
        return
    check_options({"outputs": traits.given.get("outputs") or None}, STEP)
    for pattern in plain(traits.given.get("inputs") or ()):
        if not placeholders.has_any(pattern) and not any(globs.matches(pattern, "inputs")):
            reason = f"the step {traits.name} only gets the files of its workflow; set this option on the workflow"
            raise InvalidField("inputs", reason, pattern)


def work_of(attempt: WorkflowAttempt, function: Callable[..., Any], options: Container[str] = ()) -> Work:
    """Return what a step runs. Raises InvalidArgument, and the errors of pickling."""
    if not (isinstance(function, Function) and function.is_command):
        work = _python_work(attempt, function)
        # Each closure has a template of its own, but their calls can share a process.
        if work.functions and "calls_per_worker" in options:
            return replace(work, identity=identity_of(function))
        return work
    line = commands.line_of(function)
    if line.files("") is not None:
        raise InvalidField("stdin", 'must be a short text in a workflow; write stdin="{item}", and pass the text')
    if attempt.functions is not None:
        attempt.functions[line.work()] = function
    return line.work()


def _python_work(attempt: WorkflowAttempt, function: Callable[..., Any]) -> Python:
    """Refer to a function by name if it is in the job's code, or else pickle it. Raises the errors of pickling."""
    module, name = getattr(function, "__module__", ""), getattr(function, "__qualname__", name_of(function))
    is_in_code = calls.has_name(function) or (module == "__main__" and attempt.definitions.get(name) is function)
    functions = () if is_in_code else (_pickled(function),)
    if attempt.functions is not None:
        attempt.functions[f"{module}:{name}", functions] = function
    assert isinstance(attempt.spec.work, Python)
    return replace(attempt.spec.work, function=f"{module}:{name}", functions=functions, identity="")


def _pickled(function: Callable[..., Any]) -> bytes:
    try:
        return pickler.dump_for_call(function, pickler.FUNCTION)[0]
    except Exception as error:  # whatever a __reduce__ raises
        for problem in culprits.describe_function(function):
            error.add_note(f"tiflow: {problem}")
        raise


def task_spec_of_steps(master: TaskSpec, work: Work, options: Mapping[str, Any]) -> TaskSpec:
    """Return the task spec of a step, without its item, for checked options. Raises InvalidArgument."""
    if isinstance(work, Python):
        work = replace(work, runs_as="step", code=b"", deployed="")  # the leader adds `code` and `deployed`
    return dependent_task_spec(master, work, options)


def child(attempt: WorkflowAttempt, workflow: Function, item: WorkflowItem, id: str = "") -> JobSpec:
    """Return the job of a workflow; `id` is its default id. Raises InvalidArgument, and the errors of pickling."""
    function = callable_of(workflow)
    if item.is_child:
        # The parent receives the outcome, so the app's default follow-ups would report it twice.
        from_defaults = options_for(workflow, WORKFLOW).keys() - workflow._explicit_options.keys()
        if from_defaults:
            workflow = workflow.options(**dict.fromkeys(sorted(from_defaults)))  # type: ignore[attr-defined]
    given = _job_options(attempt, workflow, id)
    work = with_identity(_python_work(attempt, function), workflow, given)
    call = _call_by_name(work, workflow, given)
    task = dependent_task_spec(attempt.spec, replace(work, runs_as="workflow", deployed=""), given)
    spec = job_spec(with_items(task, [item]), given, open=True, call=call)
    if item.is_child:
        check_starts_at_once(spec, "a child workflow", "call tiflow.sleep first, or use `start`")
    return spec


def started(
    attempt: WorkflowAttempt, function: Function, args: Any, kwargs: Any, id: str, keep: Callable[[bytes], Data]
) -> JobSpec:
    """Return a job that a workflow starts. `keep`: see `WorkerStore.keep`.

    Raises InvalidArgument, and the errors of pickling.
    """
    if function.is_workflow:
        return child(attempt, function, job_arguments(args, kwargs, keep), id)
    if function.is_command:
        given = _job_options(attempt, function, id)
        task = task_spec_of_steps(attempt.spec, work_of(attempt, function), given)
        items = items_encode([Raw(commands.encode_item(args))] if args else [])
        return job_spec(replace(task, items=items), given, is_call=True)
    return _started_call(attempt, function, WorkflowItem(pickled=keep(dump((args, kwargs))[0])), id)


def with_key(attempt: WorkflowAttempt, function: Function, args: Any, kwargs: Any) -> Function:
    """Fill in the `unique` key of a job that a workflow starts. Raises InvalidArgument."""
    if earlier_rules.has_first_rules(attempt.spec):
        return function
    return with_filled_key(function, args, kwargs)


def with_call(spec: JobSpec, args: Any, kwargs: Any) -> JobSpec:
    """In an app, describe the arguments of a job as in any other call by name."""
    if spec.call is None:
        return spec
    keys = argument_keys([value] for value in (*args, *kwargs.values()))
    return replace(spec, call=replace(spec.call, positional=len(args), keywords=tuple(kwargs), keys=keys))


def round_arguments(attempt: WorkflowAttempt, args: Any, kwargs: Any) -> RoundArguments | None:
    """Return `StepSpec.round_arguments`."""
    assert isinstance(attempt.spec.work, Python)
    if not attempt.spec.work.deployed:
        return None
    classes = describe_classes(pickler.classes_in((args, kwargs)))
    return RoundArguments(min(len(args), ROUND_ARGUMENTS_MAX), tuple(kwargs)[:ROUND_ARGUMENTS_MAX], classes)


def _started_call(attempt: WorkflowAttempt, task: Function, arguments: WorkflowItem, id: str) -> JobSpec:
    given = _job_options(attempt, task, id)
    work = _python_work(attempt._replace(definitions={}), callable_of(task))  # only steps get the script's globals
    work = with_identity(work, task, given)
    call = _call_by_name(work, task, given)
    pickled = arguments.pickled
    if isinstance(pickled, Blob):
        pickled = packing.encode(packing.Package([pickled]))
    task_spec = dependent_task_spec(
        attempt.spec, replace(work, runs_as="task", deployed="", main=pickler.dump_main()), given
    )
    task_spec = replace(
        task_spec,
        count=1,
        items=items_encode([call_item(0, pickled)]),
        attachments=task_spec.attachments + arguments.attachments(0),
    )
    return job_spec(task_spec, given, is_call=True, call=call)


def _call_by_name(work: Python, function: Function, given: Mapping[str, Any]) -> CallDetails | None:
    """Return the `CallDetails` that let a job move to another version of its app, by the name of its function."""
    if not work.deployed and "cron" in function._explicit_options:
        return CallDetails(has_cron=True)
    if not work.deployed:
        return None
    own = {name: given[name] for name in function._caller_options if name in given}
    return recorded(CallDetails(), function._caller_options, own)


def _job_options(attempt: WorkflowAttempt, function: Function, id: str) -> dict[str, Any]:
    given = with_jobs(function, lambda follow_up: started(attempt, follow_up, (), {}, "", bytes))
    if given.get("project", attempt.project) != attempt.project:
        reason = f"a child belongs to the project of its parent, {attempt.project}; remove it, or start it in a task"
        raise InvalidField("project", reason, given["project"])
    if id:
        given.setdefault("id", id)
    name = name_of(callable_of(function))
    given["labels"] = {"function": name, **given.get("labels", {})}  # the leader adds the version
    return given
