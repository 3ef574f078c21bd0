"""Calls by name: jobs that call a function of an app, in whichever version is current. See decision 69.

What the caller sent never changes: the name (`Python.deployed`), the arguments (the items), and `JobSpec.call`.
Everything else in the job's group comes from one version of the app, and `bind` replaces all of it at once, so code
never runs with the options of another version.
"""

from collections.abc import Collection, Mapping
from typing import Any

from msgspec.structs import replace

from tiflow.base.values import suggest
from tiflow.errors import InvalidArgument
from tiflow.spec.deployed.apps import AppFunction, AppVersion, deployed_work, with_code
from tiflow.spec.deployed.signatures import match_arguments, signature_text
from tiflow.spec.gangs import check_gang
from tiflow.spec.images import with_selector
from tiflow.spec.limits import LimitUse
from tiflow.spec.model import (
    DEFAULT_RETRY,
    DURABLE_RETRY,
    TEXT_CHARS_MAX,
    Call,
    GroupSpec,
    JobSpec,
    Program,
    Python,
    ScheduledTime,
)
from tiflow.spec.names import key_of

NO_APP = "deleted"  #: placeholder for the version of a call whose app does not exist
OUTDATED = "outdated"  #: the reason that the leader gives when it takes back unstarted tasks of an older version


def name_and_version(spec: JobSpec) -> tuple[str, str]:
    """Return APP/FUNCTION and the version of a call by name."""
    work = deployed_work(spec)
    assert work is not None, f"job {spec.id} is not a call by name"
    return work.deployed, work.program.id


def version_of(spec: JobSpec) -> str:
    """Return the version of a call by name; "" for any other job."""
    work = deployed_work(spec)
    if work is None:
        return ""
    return work.program.id


def app_key(spec: JobSpec) -> str:
    """Return the key of the app of a call by name."""
    return key_of(spec.project, name_and_version(spec)[0].partition("/")[0])


def bind(spec: JobSpec, version: AppVersion | None, *, is_child: bool = False, has_started: bool = False) -> JobSpec:
    """Bind a call by name to the code and the options of a version. `version` is None if the app does not exist.

    This never fails. If the version cannot run the call, `Call.problem` says why, and the next attempt fails with
    that error. Until then, another deploy can still repair the call.
    """
    name, _ = name_and_version(spec)
    call = spec.call or Call()
    if version is None:
        problem = f"{name}: the app is not deployed anymore; deploy it, and retry the job"
        return _with_problem(spec, call, NO_APP, problem)
    try:
        function = fitting_function(spec, version, is_child=is_child)
        group = with_code(called_group(function, spec.groups[0], call), version)
        if has_started and group.gang != spec.groups[0].gang:
            raise InvalidArgument(f"{name}: its option gang was changed after the job had started")
    except InvalidArgument as error:
        problem = f"{error}. The call was made for a version other than {version.id}; deploy a fix, and retry the job"
        return _with_problem(spec, call, version.id, problem)
    if group.isolated or group.outputs or group.placement.max_per_executor:
        group = replace(group, calls_per_worker=1)  # the caller's options may conflict with a later version's options
    follow_ups: dict[str, Any] = {
        key: getattr(function.job, key) for key in ("on_failure", "on_success") if key not in call.explicit
    }
    if call.problem:
        spec = replace(spec, call=replace(call, problem=""))
    text = "" if is_child else _scheduled_arguments(spec, function, call)
    return replace(spec, groups=(group,), scheduled_arguments=text, **follow_ups)


def _scheduled_arguments(spec: JobSpec, function: AppFunction, call: Call) -> str:
    """Return `JobSpec.scheduled_arguments`."""
    time = spec.scheduled
    if time is None or spec.is_map or spec.groups[0].cause is not None:
        return ""
    return scheduled_arguments(function, call.positional, call.keywords, time)


def scheduled_arguments(
    function: AppFunction, positional: int, keywords: Collection[str], time: ScheduledTime
) -> str:
    """Return a preview of the parameters that receive `tiflow.SCHEDULED` in a call with these other arguments."""
    given = {one.name for one in match_arguments(function.parameters, positional, keywords)}
    texts = []
    for parameter in function.parameters:
        if parameter.name in given or parameter.default.rpartition(".")[2] != "SCHEDULED":
            continue
        is_date = any(hint.kind == "date" for hint in (parameter.hint, *parameter.hint.parts))
        value = time.local.partition("T")[0] if is_date else time.local.replace("T", " ")
        texts.append(f"{parameter.name}={value}")
    return ", ".join(texts)[:TEXT_CHARS_MAX]


def find_function(version: AppVersion, name: str) -> AppFunction:
    """Return the function APP/FUNCTION of a version, for a request. Raises InvalidArgument with a suggestion."""
    bare_name = name.partition("/")[2]
    function = version.functions.get(bare_name)
    if function is None:
        remedy = suggest(bare_name, sorted(version.functions), "its functions are:")
        raise InvalidArgument(f"{_no_function(name)}; {remedy}")
    return function


def _no_function(name: str) -> str:
    return f"{name[:200]}: the app {name.partition('/')[0]} has no such function"


def check_arguments(name: str, function: AppFunction, call: Call) -> None:
    """Raise InvalidArgument unless the function takes arguments with these positions and names."""
    try:
        match_arguments(function.parameters, call.positional, call.keywords)
    except InvalidArgument as error:
        raise InvalidArgument(f"{name}{signature_text(function.parameters)[:300]}: {error}") from None


def fitting_function(spec: JobSpec, version: AppVersion, *, is_child: bool = False) -> AppFunction:
    """Return the function of a version for a call by name. Raises InvalidArgument if no function takes the call."""
    name, _ = name_and_version(spec)
    function = version.functions.get(name.partition("/")[2])
    if function is None:  # `apply` binds many jobs at once, so it cannot afford to search for similar names
        raise InvalidArgument(_no_function(name))
    if spec.durable != function.is_workflow:
        raise InvalidArgument(f"{name}: was changed from a task to a workflow, or the reverse")
    # A follow-up is passed its cause only if it has a parameter, and a child's arguments come from its parent's code.
    if spec.groups[0].cause is None and not is_child:
        check_arguments(name, function, spec.call or Call())
    return function


def _with_problem(spec: JobSpec, call: Call, version_id: str, problem: str) -> JobSpec:
    group = spec.groups[0]
    assert isinstance(group.work, Python)
    group = replace(group, work=replace(group.work, program=Program(version_id)))
    return replace(spec, groups=(group,), call=replace(call, problem=problem))


def called_group(function: AppFunction, own: GroupSpec, call: Call) -> GroupSpec:
    """Return the group of a function with the tasks of `own` and the caller's options, but still without code.

    Raises:
        InvalidArgument: The arguments lack the key of a limit, or the tasks cannot be a gang.
    """
    declared = function.job.groups[0]
    of_tasks = tuple(attachment for attachment in own.attachments if attachment.stop)
    group = replace(
        declared,
        count=own.count,
        items=own.items,
        attachments=(*declared.attachments, *of_tasks),
        cause=own.cause,
        scheduled=own.scheduled,
    )
    if call.overrides is not None:
        for path in call.explicit:
            group = _with_override(group, call.overrides, path)
    if "limits" in call.explicit:  # the option `limit` does not replace the option `concurrency`
        own_names = (function.target, name_and_version(function.job)[0])
        uses = (*group.limits, *(use for use in declared.limits if use.limit.name in own_names))
        by_name = {use.limit.name: use for use in uses}  # a task must not acquire a limit twice
        group = replace(group, limits=tuple(by_name.values()))
    if group.limits:
        group = replace(group, limits=tuple(_with_keys(use, function, own, call) for use in group.limits))
    if group.gang:
        check_gang(group)
    retry = group.retry.with_defaults(DURABLE_RETRY if function.is_workflow else DEFAULT_RETRY)
    if (retry.backoff_s or 0) > (retry.backoff_max_s or 0) and "retry.backoff_max_s" not in call.explicit:
        retry = replace(retry, backoff_max_s=retry.backoff_s)
    if retry == group.retry:
        return group
    return replace(group, retry=retry)


def _with_keys(use: LimitUse, function: AppFunction, own: GroupSpec, call: Call) -> LimitUse:
    name = use.limit.key
    if not name or not own.count:
        return use
    without_arguments = Call(explicit=call.explicit, overrides=call.overrides, digest=call.digest)
    if call == without_arguments:  # a child has only the keys that it was given
        for earlier in own.limits:
            if earlier.limit.key == name and earlier.keys:
                return replace(use, keys=earlier.keys)
    matched = [parameter.name for parameter in match_arguments(function.parameters, call.positional, call.keywords)]
    if name in matched:
        keys = dict(zip(matched, call.keys, strict=False)).get(name, ())
    else:
        defaults = (parameter.default_key for parameter in function.parameters if parameter.name == name)
        keys = tuple(key for key in defaults if key is not None)
    if not keys:
        raise InvalidArgument(
            f"argument {name}: is the key of the limit {use.limit.name}, so the call must pass a string, a number, a "
            "UUID, a date or a short tuple of these; a map with keys can have at most 50,000 items"
        )
    return replace(use, keys=keys)


def _with_override(group: GroupSpec, overrides: GroupSpec, path: str) -> GroupSpec:
    """Copy a field, or a part of a field, from the caller's options."""
    field, _, part = path.partition(".")
    if field not in GroupSpec.__struct_fields__:
        return group  # `path` is a field of the job, not of the group
    value = getattr(overrides, field)
    if part:
        value = _with_part(getattr(group, field), value, part)
    return replace(group, **{field: value})


def _with_part(whole: Any, given: Any, part: str) -> Any:
    if not isinstance(whole, Mapping):
        return replace(whole, **{part: getattr(given, part)})
    merged = {key: value for key, value in whole.items() if key != part}
    if part in given:
        merged[part] = given[part]
    return dict(sorted(merged.items()))


def follow_parent(child: JobSpec, old: GroupSpec, new: GroupSpec, version: AppVersion | None) -> JobSpec:
    """Move a child workflow to the version to which a retry moved its parent. The parent's group changed from `old`
    to `new`.

    A child that the app does not list keeps its decorator's options, because no version has recorded them.
    """
    group = child.groups[0]
    assert isinstance(group.work, Python)
    assert isinstance(new.work, Python)
    if group.work.deployed:
        child = bind(child, version, is_child=True)
        group = child.groups[0]
        group = replace(group, env=new.env | group.env, secrets=new.secrets | group.secrets)
        return replace(child, groups=(group,))
    inherited: dict[str, Any] = {}
    if (group.packages, group.image) == (old.packages, old.image):
        inherited |= {"packages": new.packages, "image": new.image}
    if group.setup == old.setup:
        inherited["setup"] = new.setup
    assert isinstance(old.work, Python)
    own_selectors = [one for one in group.selectors if one not in old.work.program.selectors]
    group = replace(
        group,
        selectors=(*new.work.program.selectors, *own_selectors),
        work=replace(group.work, path=new.work.path, program=new.work.program),
        files=new.files,
        attachments=(
            *(one for one in new.attachments if not one.stop),
            *(one for one in group.attachments if one.stop),
        ),
        env=new.env | dict(sorted(group.env.items() - old.env.items())),
        secrets=new.secrets | dict(sorted(group.secrets.items() - old.secrets.items())),
        **inherited,
    )
    return replace(child, groups=(with_selector(group),))
