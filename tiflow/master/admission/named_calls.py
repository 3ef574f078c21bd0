"""Admits a call that names a stored template, which is usually a deployed function. This is the path of most calls.

The template was checked when it was stored, and each combination of a template and a caller's options is checked
only once. So a call pays only for the check of its own arguments.

A caller's options arrive as a dict (`admit_call`), in the description of a job (`admit_described_call`), or in the
row of an earlier call (`admit_copy_of_call`). `_with_overrides` records all of them in the request.
"""

import re
from collections.abc import Container, Hashable, Mapping
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.base.suggestions import suggest
from tiflow.errors import InvalidArgument, NotFound
from tiflow.master.admission import rows
from tiflow.master.admission.apps import find_app
from tiflow.master.admission.rows import Admitted
from tiflow.master.translation import options, payloads
from tiflow.master.translation.cache import Cache
from tiflow.python import previews
from tiflow.rpc.api.arguments import EncodedArguments
from tiflow.sched.state.calls import CallRequest
from tiflow.sched.state.cluster import App, Template
from tiflow.sched.state.options import Overrides
from tiflow.sched.state.state import State
from tiflow.spec import model, names, validate
from tiflow.spec.arguments import Arguments
from tiflow.spec.data.items import check_items, items_encode
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.deployed.call_options import with_caller_options
from tiflow.spec.deployed.signatures import POSITIONAL_OR_KEYWORD, lacks_scheduled_time, match_arguments
from tiflow.spec.deployed.unique_keys import DIRECT, KeyPattern
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.limits import LimitSpec, check_keys, not_a_cost
from tiflow.spec.model import DEFAULT_PROJECT, SPEC_BYTES_MAX, JobSpec, Python, TaskSpec
from tiflow.spec.option_kinds import JOB_FIELDS
from tiflow.spec.options import START, WORKFLOW, check_options, parsed
from tiflow.spec.rules import ID_CHARS, Between, InProject

#: These options often differ in each call, so they are checked each time, and the other options stay in the cache.
_VARYING = frozenset({"unique", "delay", "labels", "headers", "signal"})
_is_id = re.compile(ID_CHARS).fullmatch
_DIGEST = Between(1, (1 << 63) - 1)
_ANY_ITEM = items_encode([None])
_encode = msgpack.Encoder().encode


class _Checked(Struct, frozen=True):
    """What the calls of one template with the same options have in common."""

    admitted: Admitted  #: without an id, a caller and arguments
    task_spec: TaskSpec  #: without limits and attachments, for checking the tasks of a call
    keyed_limits: tuple[LimitSpec, ...]
    parameters: tuple[str, ...]  #: the names of the positional parameters of a deployed function
    key_pattern: KeyPattern | None


_checked = Cache[Hashable, _Checked]()
_checked_labels = Cache[bytes, dict[str, Any]](1 << 20)  #: each workflow of a script has labels, always the same ones


def find_function(state: State, name: str, target: str = "") -> Template:
    """Return the current template of a deployed function, or the template of a script, given its key.

    Args:
        target: module:qualname of the function, if the caller has its code. It decides, because the caller does not
            know whether the deployed name of the function includes its module.

    Raises:
        NotFound: The app or the function does not exist, or no version of the function has this target.
    """
    template = state.index.current.get(name)
    if template is not None and template.version and (not target or payloads.function_of(template).target == target):
        return template
    app_key, slash, function = name.partition("/")
    bare_name = names.bare(name)
    if bare_name.startswith("#") and not slash:
        if template is None:
            raise NotFound(f"function {bare_name[:200]} is not stored; send it again")
        return template
    if not slash:
        raise InvalidArgument(f"function = {bare_name[:200]}: must be APP/FUNCTION; `tiflow app list` lists the apps")
    app = find_app(state, app_key)
    if target:
        found = _function_with_target(state, app, target)
        if found is not None:
            return found
    if template is None:
        known = sorted(other.partition("/")[2] for other in state.releases[app.name, app.versions[0]].functions)
        remedy = suggest(function, known, "its functions are:")
        if target.startswith("__main__:"):
            remedy += f" (to run the functions of a script, unset {APP_VARIABLE})"
        elif target:
            remedy += f" (if it is new, list {target.partition(':')[0]} in `modules` and run `tiflow deploy`)"
        raise NotFound(f"{name[:400]}: the app {app_key} has no such function; {remedy}")
    raise NotFound(
        f"{name} is {payloads.function_of(template).target}, but the caller expects {target}; deploy the "
        f'caller\'s function, or use client.function("{name}")'
    )


def _function_with_target(state: State, app: App, target: str) -> Template | None:
    """Return the current template of the function that a caller knows as module:qualname; None if there is none.

    Raises:
        InvalidArgument: The caller runs a module of the app as a script, and several functions may be meant.
    """
    module, _, qualname = target.partition(":")
    for version in app.versions:  # an old caller may know the function under the module of an earlier version
        by_target = payloads.names_by_target(state, state.releases[app.name, version])
        if module == "__main__":
            candidates = [other for other in by_target if other.endswith(f":{qualname}")]
            if len(candidates) > 1:
                raise InvalidArgument(
                    f"app {names.bare(app.name)} has several functions called {qualname}, and a script does not know "
                    "its own module; import the function, or set name= in its decorator"
                )
            return state.index.current[by_target[candidates[0]]] if candidates else None
        if target in by_target:
            return state.index.current.get(by_target[target])
    return None


def admit_call(
    state: State,
    function: str,
    arguments: EncodedArguments,
    given: Mapping[str, Any],
    by: str,
    job_id: str = "",
    is_id_generated: bool = True,
) -> Admitted:
    """Admit a call or a map. This looks up only single, frozen rows, so it can run in a thread or in an action.

    Args:
        function: The name of a template. The call belongs to the project of that name.
        given: The caller's options as JSON values, without `id` and `project`.
        job_id: "" for a call that is not a job.
        is_id_generated: If not, an existing job with this id and the same deployed call counts as this job.

    Raises:
        NotFound: There is no such template. A client must then send the template of its own function again.
        InvalidArgument: The id, the options or the arguments are invalid.
    """
    template = state.index.current.get(function)
    if template is None and not payloads.is_deployed(function):
        raise NotFound(f"function {function[:200]} is not stored; send it again")
    template = template or find_function(state, function)
    varying = signal = None
    if not _VARYING.isdisjoint(given):
        varying = {name: given[name] for name in _VARYING if name in given}
        given = {name: value for name, value in given.items() if name not in _VARYING}
    key = (function, template.version, template.payload, _encode(given))
    checked = _checked.get(key)
    if checked is None:
        checked = _checked.add(key, _check_options(state, template, given), template.size_bytes + len(key[-1]))

    request = _with_arguments(checked, template, arguments)
    if checked.key_pattern is not None and "unique" not in (varying or ()):
        is_map = arguments.map_count is not None
        unique = checked.key_pattern.fill(arguments.positional, arguments.keywords, arguments.keys, is_map=is_map)
        request = replace(request, unique=unique)
    if varying is not None:
        signal = varying.pop("signal", None)
        request = _with_varying(request, varying)
    if "if_exists" in given and given["if_exists"] and not request.unique:
        raise rows.needs_unique(given["if_exists"])
    if job_id:
        _check_id(job_id, template.project)
    digest = 0
    if not is_id_generated and template.version:
        digest = arguments.digest or request.digest_of_bytes()
        _DIGEST.check("digest", digest)
    admitted = replace(checked.admitted, request=replace(request, id=job_id, by=by, digest=digest))
    if signal is not None:
        of_signal = check_options({"signal": signal}, WORKFLOW if template.is_workflow else START)
        admitted = rows.with_signal(admitted, parsed(of_signal, "signal"))
    if arguments.input_jobs:
        return replace(admitted, sources=rows.sources_of(arguments.input_jobs))
    return admitted


def admit_described_call(spec: JobSpec, request: CallRequest, arguments: Arguments) -> Admitted:
    """Admit a checked job that calls a deployed function. Only the count and the items of its task spec apply.

    This reads no state, so `starting.store` checks later that the caller's options suit the function.
    """
    call = spec.call or model.CallDetails()
    overrides = options.overrides_of(call, spec.project)
    admitted = _with_overrides(request, overrides, options.job_options(spec), spec, call.explicit)
    request = replace(admitted.request, function=rows.deployed_name(spec))
    arguments = replace(arguments, positional=call.positional, keywords=call.keywords)
    keys = rows.keys_of(spec.task) | rows.keys_by_argument(call.positional, call.keywords, call.keys)
    request = rows.with_tasks(request, arguments, keys)
    secrets = admitted.secrets
    if overrides is not None:
        secrets = overrides.values.secrets + secrets
    sources = rows.sources_of(arguments.input_jobs)
    return Admitted(admitted.templates, request, secrets, call.overrides is not None, sources)


def admit_copy_of_call(request: CallRequest, spec: JobSpec, by: str) -> Admitted:
    """Admit a copy of a call of a deployed function. It has only what the caller sent, so it suits any version."""
    validate.check_job_fields(spec)
    explicit = () if request.overrides is None else request.overrides.names
    copy = replace(request, id=spec.id, by=by, digest=0, key="", cause=None, handlers=(), schedule="")
    admitted = _with_overrides(copy, request.overrides, options.job_options(spec, ["if_exists"]), spec, explicit)
    return replace(admitted, sources=rows.sources_of(spec.task.work.input_jobs))


def check_has_times(template: Template, arguments: EncodedArguments) -> None:
    """Raise InvalidArgument if an admitted call of a deployed function needs the time of a scheduled run."""
    function = payloads.function_of(template)
    if function.passing != DIRECT:  # a decorator may add arguments
        return
    parameters = function.parameters
    given = {one.name for one in match_arguments(parameters, arguments.positional, arguments.keywords)}
    for parameter in parameters:
        if parameter.is_scheduled and parameter.name not in given:
            raise InvalidArgument(lacks_scheduled_time(parameter.name))


def _check_id(job_id: str, project: str) -> None:
    prefix = "" if project == DEFAULT_PROJECT else f"{project}:"
    if job_id.startswith(prefix) and _is_id(job_id, len(prefix)):
        return
    InProject().check("id", job_id)
    raise InvalidField("id", f"must be in the project of the function, {project}", job_id)


# ---- options


def _with_overrides(
    request: CallRequest,
    overrides: Overrides | None,
    job_values: dict[str, Any],
    spec: JobSpec,
    explicit: Container[str],
) -> Admitted:
    """Record a caller's options in a request, and admit the follow-ups that the caller has set.

    Args:
        overrides: The caller's options for the tasks.
        job_values: The caller's options for the whole job, as fields of `CallOptions`.
        spec: The job with its follow-ups. Only those in `explicit` are the caller's, who may also have removed one.
    """
    values = dict(job_values)
    for key in ("on_failure", "on_success"):
        if key in explicit:
            values[key] = None
        else:
            spec = replace(spec, **{key: None})
    templates: list[Template] = []
    values |= rows.follow_up_options(spec, spec.id, templates)
    request = replace(request, overrides=options.with_values(overrides, values))
    return Admitted(tuple(templates), request, rows.secrets_of(templates))


def _check_options(state: State, template: Template, given: Mapping[str, Any]) -> _Checked:
    project, task = template.project, payloads.task_spec_of_template(state, template)
    declared = JobSpec("", task, project=project, open=template.is_workflow)
    parameters: tuple[str, ...] = ()
    key_pattern = None
    if template.version:
        function = payloads.function_of(template)
        declared, key_pattern = function.job, function.key_pattern(task)
        if "if_exists" not in given and function.always_joins(task):
            declared = replace(declared, always_joins=True)
        parameters = tuple(one.name for one in function.parameters if one.kind <= POSITIONAL_OR_KEYWORD)
    spec = with_caller_options(declared, given)
    call = spec.call or model.CallDetails()

    overrides = options.overrides_of(call, project)
    if overrides is not None:
        if "calls_per_worker" in overrides.names and options.needs_own_process(task):
            overrides = options.with_values(overrides, {"calls_per_worker": 1})
        assert overrides is not None
        task = options.with_overrides(task, template.options, overrides)
    if given:
        _check_combination(spec, call, task)

    given_fields = {"if_exists", *map(JOB_FIELDS.get, given)}  # the scheduler reads it only from the request
    values = options.job_options(spec, [name for name, field in options.JOB_OPTIONS.items() if field in given_fields])
    request = CallRequest(
        template.name, project=project, unique=spec.unique, delay_ms=spec.delay_ms, start_at_ms=spec.start_at_ms
    )
    admitted = _with_overrides(request, overrides, values, replace(spec, id=template.name), call.explicit)
    secrets = options.stored_secrets(declared.task.secrets.values()) + admitted.secrets
    if overrides is not None:
        secrets += overrides.values.secrets
    keyed_limits = tuple(use.limit for use in task.limits if use.limit.parameters)
    admitted = replace(admitted, secrets=secrets)
    return _Checked(admitted, replace(task, limits=(), attachments=()), keyed_limits, parameters, key_pattern)


def _check_combination(spec: JobSpec, call: model.CallDetails, task: TaskSpec) -> None:
    """Check that the caller's options do not conflict with the options that the function declares."""
    declared: dict[str, Any] = {key: None for key in ("on_failure", "on_success") if key not in call.explicit}
    task = validate.with_any_keys(replace(task, items=_ANY_ITEM, attachments=()))
    validate.check_job(replace(spec, id="any", task=task, call=None, **declared))


def _with_varying(request: CallRequest, varying: Mapping[str, Any]) -> CallRequest:
    """Apply the options that often differ between calls, such as `labels`. None resets the function's option."""
    labels = varying.get("labels")
    if len(varying) == 1 and labels and (known := _checked_labels.get(_encode(labels))):
        return replace(request, overrides=options.with_values(request.overrides, known))
    given = check_options(varying, START)
    spec = JobSpec("any", labels=given.get("labels", {}), unique=given.get("unique", ""))
    validate.check_job_fields(spec)
    if "unique" in varying:
        request = replace(request, unique=spec.unique)
    if "labels" in varying:
        values, encoded = options.job_options(spec, ["labels"]), _encode(labels)
        _checked_labels.add(encoded, values, 4 * len(encoded))
        request = replace(request, overrides=options.with_values(request.overrides, values))
    if "headers" in given:
        values = {"headers": tuple(given["headers"].items())}
        request = replace(request, overrides=options.with_values(request.overrides, values))
    if "delay" in varying:
        delay_ms, start_at_ms = parsed(given, "delay") if "delay" in given else (0, 0)
        request = replace(request, delay_ms=delay_ms, start_at_ms=start_at_ms)
    return request


# ---- arguments


def _with_arguments(checked: _Checked, template: Template, arguments: EncodedArguments) -> CallRequest:
    items, count = arguments.items, arguments.map_count
    is_plain = (
        count is None and len(items) == 1 and not arguments.attachments and type(checked.task_spec.work) is Python
    )
    if not is_plain or check_items(items, "items") != 1:
        _check_tasks(checked.task_spec, template, arguments)
    if template.version:
        mismatch = payloads.mismatch_of(template, arguments.positional, arguments.keywords)
        if mismatch:
            raise InvalidArgument(mismatch)
    keys = {}
    if arguments.keys or checked.keyed_limits:
        keys = _checked_keys(checked, template, arguments)

    request = checked.admitted.request
    shown_parameters: tuple[str, ...] = ()
    if count is not None:
        request = replace(request, items=count)
        shown_parameters = checked.parameters[: previews.ARGUMENTS_MAX]
    elif arguments.texts and checked.task_spec.show_values:
        request = replace(request, preview=previews.join_arguments(checked.parameters, arguments.texts))
    encoded = Arguments(items, arguments.attachments, arguments.positional, arguments.keywords, shown_parameters)
    if arguments.classes:
        encoded = replace(encoded, classes=arguments.classes)
    if arguments.functions:
        if not checked.task_spec.is_attached:
            raise InvalidArgument("functions: apply only to the calls of submit and map")
        encoded = replace(encoded, functions=arguments.functions)
    if arguments.input_jobs:
        if type(checked.task_spec.work) is not Python:
            raise InvalidArgument("input_jobs: apply only to the calls of Python functions")
        encoded = replace(encoded, input_jobs=arguments.input_jobs)
    request = rows.with_tasks(request, encoded, keys)
    size = len(request.arguments) + len(request.limit_keys)
    if size > SPEC_BYTES_MAX:
        reason = f"must have at most {SPEC_BYTES_MAX} bytes, got {size}; put them into files and pass their names"
        raise InvalidField("arguments", reason)
    return request


def _check_tasks(task: TaskSpec, template: Template, arguments: EncodedArguments) -> None:
    count = 1 if arguments.map_count is None else arguments.map_count
    if template.is_workflow and arguments.map_count is not None:
        name = names.bare(template.name)
        raise InvalidArgument(f"{name} is a workflow and does not support start_map; start it once per item")
    if template.is_workflow and not arguments.items:
        raise InvalidField("items", "a workflow must have one item")
    if not all(one.stop and one.role in ("value", "items") for one in arguments.attachments):
        raise InvalidArgument("attachments: must be the arguments of tasks")
    validate.check_tasks(replace(task, count=count, items=arguments.items, attachments=arguments.attachments))


def _checked_keys(
    checked: _Checked, template: Template, arguments: EncodedArguments
) -> dict[int | str, tuple[str, ...]]:
    for column in arguments.keys:
        if len(column) > 1 and len(column) != arguments.map_count:
            raise InvalidField("keys", "each argument must have no key, one key, or a key for each task")
        check_keys(column, "keys")
    if checked.keyed_limits and template.version and arguments.map_count != 0:
        _check_has_keys(checked.keyed_limits, template, arguments)
    return rows.keys_by_argument(arguments.positional, arguments.keywords, arguments.keys)


def _check_has_keys(limits: tuple[LimitSpec, ...], template: Template, arguments: EncodedArguments) -> None:
    """Raise InvalidArgument if an argument cannot be a limit's key or cost, as it would count as omitted."""
    parameters = payloads.function_of(template).parameters
    has_key = {parameter.name: parameter.default_key is not None for parameter in parameters}
    for number, parameter in enumerate(match_arguments(parameters, arguments.positional, arguments.keywords)):
        has_key[parameter.name] = number < len(arguments.keys) and bool(arguments.keys[number])
    for limit in limits:
        if limit.cost and not has_key.get(limit.cost):
            raise InvalidArgument(f"{not_a_cost(limit.cost, limit.name)}; such a map can have at most 50,000 items")
        for name in limit.key_parts:
            if not has_key.get(name):
                raise InvalidArgument(
                    f"argument {name}: is the key of the limit {limit.name}, so the call must pass a string, a "
                    "number, a UUID, a date or a short tuple of these; a map with keys can have at most 50,000 items"
                )
