"""Admits the jobs that a workflow starts. In an app, such a job calls a deployed function if the app lists one."""

from msgspec.structs import replace

from tiflow.compat import versions, wire
from tiflow.errors import InvalidArgument
from tiflow.master.admission import admission, starting
from tiflow.master.admission.rows import Admitted
from tiflow.master.translation import payloads
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.state import State
from tiflow.spec import model, names
from tiflow.spec.cron import schedule_of
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import JobSpec, Python, TaskSpec
from tiflow.spec.option_kinds import INHERITED_FIELDS, MERGED
from tiflow.spec.steps import NAME_CHARS_MAX
from tiflow.spec.validate import check_starts_at_once


def admit_child(state: State, parent: Call, spec: JobSpec, *, is_owned: bool) -> Admitted:
    """Admit a child workflow or, without `is_owned`, a job that outlives the workflow. Raises Rejected."""
    if is_owned:
        check_starts_at_once(spec, "a child workflow", "remove it")
    if not (spec.is_workflow or (spec.is_call and not is_owned)) or spec.task.checks:
        raise InvalidField("child", "must be a workflow, or a call that the workflow starts")
    project = parent.request.project
    job_id = names.new_key("id", spec.id, project)
    if schedule_of(job_id[: 3 * NAME_CHARS_MAX]) in state.schedules:
        raise InvalidArgument(f"id = {job_id}: is reserved for the runs of a schedule; use another")

    of_parent = options_of(state, parent)
    labels = {key: value for key, value in of_parent.labels if key == "version"} | spec.labels
    spec = replace(spec, id=job_id, project=project, labels=labels, headers=dict(of_parent.headers) | spec.headers)
    if spec.unique and spec.if_exists == "join":
        spec = wire.read_job(spec)
        work = payloads.task_spec_of(state, parent).work
        if isinstance(work, Python) and work.rules < model.EQUAL_JOINS:
            spec = replace(spec, always_joins=True)
    template = _deployed_template(state, parent, spec.task)
    # A started job follows the current version. If a deploy has removed its function, it keeps its parent's code.
    if template is not None and (is_owned or template.name in state.index.current):
        spec = _by_name(state, spec, template, is_owned=is_owned)
    admitted = admission.admit(spec, parent.request.by)
    if admitted.cron_target and not is_owned:
        return replace(admitted, request=starting.as_run(state, admitted))
    return admitted


def _deployed_template(state: State, parent: Call, task: TaskSpec) -> Template | None:
    """Return the function that has the code of this task spec in the parent's version of its app, if there is one."""
    key = (parent.request.function.partition("/")[0], parent.version)
    release = state.releases.get(key)
    if release is None or not isinstance(task.work, Python):
        return None
    by_target = payloads.names_by_target(state, release)
    return state.templates.get((by_target.get(task.work.function, ""), release.version))


def _by_name(state: State, spec: JobSpec, template: Template, *, is_owned: bool) -> JobSpec:
    task, call = spec.task, spec.call or model.CallDetails()
    assert isinstance(task.work, Python)
    if is_owned:
        call = _with_inherited(call, versions.read_task(task), payloads.task_spec_of_template(state, template))
    work = replace(task.work, deployed=names.bare(template.name))
    return replace(spec, task=replace(task, work=work), call=call)


def _with_inherited(call: model.CallDetails, sent: TaskSpec, declared: TaskSpec) -> model.CallDetails:
    """Record the settings that a child workflow inherits from its parent as explicit options of its call, so that
    they override what the deployed function declares."""
    overrides = call.overrides or TaskSpec(Python("app:function"))
    paths, fields = [], {}
    for name, field in INHERITED_FIELDS.items():
        value, of_function = getattr(sent, field), getattr(declared, field)
        if name in MERGED:
            entries = dict(sorted(value.items() - of_function.items()))
            paths += [f"{field}.{key}" for key in entries]
            fields[field] = getattr(overrides, field) | entries
        elif value != of_function:
            paths.append(field)
            fields[field] = value
    if not paths:
        return call
    return replace(call, explicit=tuple(sorted({*call.explicit, *paths})), overrides=replace(overrides, **fields))
