"""Checks the description of a job, turns it into templates and a request, and starts the job.

The functions that admit a description read no state, so a handler can run them in a thread. Their result goes into
an action: `start` for a job, or `store` followed by an action of the scheduler for anything else.

A request is always built here, field by field. A client therefore cannot set the fields that only the cluster may
set: `by`, `key`, `cause`, `handlers`, `schedule`, `scheduled` and `client`.
"""

import re
from collections.abc import Container, Hashable, Mapping, Sequence
from hashlib import blake2b
from itertools import compress
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.base.ids import is_new_id
from tiflow.compat import versions, wire
from tiflow.daemon.offload import INLINE_BYTES_MAX
from tiflow.errors import FailedPrecondition
from tiflow.master.admission import signal_types
from tiflow.master.translation import options, payloads
from tiflow.master.translation.cache import Cache
from tiflow.master.translation.input_jobs import check_command_has_results
from tiflow.sched.actions import calls, jobs, limits
from tiflow.sched.actions.admin.secrets import find_secret
from tiflow.sched.actions.duplicates import repeated_starts, unique_jobs
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.lookup import find_callee, find_template
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.actions.templates import put_template
from tiflow.sched.state.callees import Callee, callee_of
from tiflow.sched.state.calls import Call, CallRequest
from tiflow.sched.state.cluster import Receipt, Template
from tiflow.sched.state.options import CallOptions, FollowUp
from tiflow.sched.state.state import State
from tiflow.spec import model, names, validate
from tiflow.spec.arguments import Arguments, encode_arguments
from tiflow.spec.deployed.apps import DESCRIBE_APP, app_of, deployed_work
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.follow_ups import all_task_specs, changed, follow_ups
from tiflow.spec.idempotency_keys import derive_key, id_is_taken, id_was_canceled
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import (
    TOKEN_CHARS_MAX,
    WEBHOOK,
    Attachment,
    Blob,
    InputJob,
    JobSpec,
    Millis,
    Python,
    StartSignal,
    TaskSpec,
)
from tiflow.spec.packages import check_sent
from tiflow.spec.rules import Length, check_fields, is_generated_id
from tiflow.spec.steps import DATA_BYTES_MAX, check_name

SCHEDULE_BYTES_MAX = 256 << 10  #: of the description of a schedule's runs
#: see `ids.SubmissionTokens` for "#", `web.route.RouteRequest.submission_token` for "=", and `outbox_token` for "@"
_match_numbered_token = re.compile(r"([0-9a-f]{32})([#=@])([0-9]{1,15})").fullmatch
_encode = msgpack.Encoder().encode
_templates = Cache[Hashable, Template](64 << 20)  #: the templates that have passed the checks


class Admitted(Struct, frozen=True):
    """A checked description of a job or a call."""

    templates: tuple[Template, ...]  #: for the call and its follow-ups; deployed functions are not listed
    request: CallRequest
    secrets: tuple[str, ...] = ()  #: the stored secrets that must exist
    #: whether the caller's options must still be checked against the function's options
    needs_function: bool = False
    sources: tuple[InputSource, ...] = ()  #: the jobs among its arguments; see `input_jobs.find_sources`
    checks_deploy: bool = False  #: whether it claims to be the job that imports a new version of an app
    starter: int = 0  #: the uid of the job whose task makes the request
    cron_target: str = ""  #: the module:qualname of the function, if `CallDetails.has_cron` is set
    signal: StartSignal | None = None  #: for the job that the request starts or joins
    level: Level = Level.NEW  #: higher if the leader has verified that a running task makes the request
    waited_ms: int = 0  #: see `StartCall.waited_ms`


def admit(spec: JobSpec, by: str) -> Admitted:
    """Admit a job that starts now.

    Raises:
        InvalidField: The job is invalid. The message names the field, its value and the remedy.
    """
    admitted = _admit_job(spec, by)
    if spec.task.items_from:
        reason = "must be read by the client before it submits the job; only schedules read items at each run"
        raise InvalidField("items", reason, spec.task.items_from)
    if spec.signal is not None:
        return with_signal(admitted, spec.signal)
    work = spec.task.work
    if type(work) is Python and work.function == DESCRIBE_APP and spec.task.count == 1 and not spec.unique:
        return replace(admitted, checks_deploy=True)
    return admitted


def admit_schedule(spec: JobSpec, name: str, by: str) -> Admitted:
    """Admit the runs of a schedule, which may read their items from a file or a glob. The request has no id."""
    admitted = _admit_job(replace(spec, id=name), by)
    validate.check_starts_at_once(spec, "a schedule", "use cron and overlap instead")
    size = model.encoded_bytes(spec)
    if size > SCHEDULE_BYTES_MAX:
        reason = f"must have at most {SCHEDULE_BYTES_MAX} bytes for a schedule, got {size}; let a task read the items"
        raise InvalidField("spec", reason)
    return replace(admitted, request=replace(admitted.request, id=""))


def admit_task_spec(task: TaskSpec, project: str) -> Admitted:
    """Admit the spec of a step or of submitted calls. A single task becomes a call, and any other count a map."""
    validate.check_size(task)
    validate.check_tasks(task)
    if task.items_from:
        raise InvalidField("items", "must be read by the client", task.items_from)
    template = _template_of(task, project)
    request = CallRequest(template.name, project=project, items=None if task.count == 1 else task.count)
    return Admitted((template,), with_tasks(request, _arguments_of(task), _keys_of(task)), template.options.secrets)


def admit_copy(job: Call, spec: JobSpec, job_id: str, by: str) -> Admitted:
    """Admit a copy of a job, given the result of `payloads.spec_of`. The copy keeps the time of a scheduled run."""
    spec, request = replace(spec, id=job_id), job.request
    task = spec.task
    if payloads.is_deployed(request.function) and not payloads.is_child(job):
        return _admit_copy_by_name(request, spec, by)
    if isinstance(task.work, Python):  # only its parent can pass a child to another version, so it keeps its code
        spec = replace(spec, task=replace(task, work=replace(task.work, deployed="")))
    admitted = admit(spec, by)
    return replace(admitted, request=replace(admitted.request, scheduled=request.scheduled))


def _admit_copy_by_name(request: CallRequest, spec: JobSpec, by: str) -> Admitted:
    """Admit a copy of a call of a deployed function. It has only what the caller sent, so it suits any version."""
    validate.check_job_fields(spec)
    explicit = () if request.overrides is None else request.overrides.names
    templates: list[Template] = []
    overrides = options.with_values(request.overrides, own_follow_up_options(spec, explicit, spec.id, templates))
    copy = replace(
        request, id=spec.id, by=by, overrides=overrides, digest=0, key="", cause=None, handlers=(), schedule=""
    )
    sources = sources_of(_arguments_of(spec.task).input_jobs)
    return Admitted(tuple(templates), copy, secrets_of(templates), sources=sources)


def is_expensive(spec: JobSpec | TaskSpec) -> bool:
    """Whether admitting a description may take so long that it belongs in a thread."""
    if isinstance(spec, JobSpec):
        spec = changed(spec, lambda job: job)  # this refuses follow-ups that are nested too deeply to encode
    if model.encoded_bytes(spec) > INLINE_BYTES_MAX:
        return True
    task_specs = all_task_specs(spec) if isinstance(spec, JobSpec) else (spec,)
    return any(selector.op == "regex" for task in task_specs for selector in task.selectors)


def _admit_job(spec: JobSpec, by: str) -> Admitted:
    is_by_name = deployed_work(spec) is not None
    validate.check_job(spec, validate.check_task_spec if is_by_name else validate.check_tasks)
    if spec.has_submitted_calls:
        raise InvalidField("open", "applies only to workflows; use submit or map for calls that belong to a client")
    if spec.if_exists != "join" and not spec.unique:
        raise needs_unique(spec.if_exists)
    _check_limits_agree(spec)
    task = spec.task
    project, arguments = spec.project, _arguments_of(task, spec.parameters)
    request = CallRequest(
        "",
        id=spec.id,
        project=project,
        by=by,
        preview=spec.arguments,
        items=_items_of(spec),
        unique=spec.unique,
        delay_ms=spec.delay_ms,
        start_at_ms=spec.start_at_ms,
    )
    if is_by_name:
        return _admit_by_name(spec, request, arguments)

    templates = [_template_of(task, project, spec.id)]
    values = options.without_defaults(options.job_options(spec))
    values |= follow_up_options(spec, spec.id, templates)
    own, secrets = options.overrides_of(spec.call or model.CallDetails(), project), secrets_of(templates)
    if own is not None:
        secrets += own.values.secrets
    request = replace(request, function=templates[0].name, overrides=options.with_values(own, values))
    request = with_tasks(request, arguments, _keys_of(task))
    admitted = Admitted(tuple(templates), request, secrets, own is not None, sources_of(arguments.input_jobs))
    if spec.call is not None and spec.call.has_cron and isinstance(task.work, Python):
        return replace(admitted, cron_target=task.work.function)
    return admitted


def as_run(state: State, admitted: Admitted) -> CallRequest:
    """Return a job's request, linked to the schedule that runs the same function in a deployed app, if there is one.
    A script that starts a function with `cron` thus queues behind the scheduled runs.

    Raises FailedPrecondition if several apps schedule the function."""
    request, found = admitted.request, []
    for function, schedule in list(state.index.scheduled.items()):
        template = state.index.current.get(function)
        if template is None or template.project != request.project:
            continue
        target = payloads.function_of(template).target
        if admitted.cron_target in (target, f"__main__:{target.partition(':')[2]}"):
            found.append(schedule)
    if len(found) > 1:
        raise FailedPrecondition(
            f"{admitted.cron_target} has several schedules: {', '.join(map(names.bare, sorted(found)))}; set "
            "TIFLOW_APP to the app whose function you mean"
        )
    return replace(request, schedule="".join(found))


def needs_unique(if_exists: str) -> InvalidField:
    return InvalidField("if_exists", "has no effect without unique; add a key, or remove it", if_exists)


def with_signal(admitted: Admitted, signal: StartSignal) -> Admitted:
    """Check the option `signal`, and add it to an admitted job. Raises InvalidArgument."""
    check_name(signal.name)
    Length(1, DATA_BYTES_MAX).check("signal", signal.data)
    if not admitted.request.unique:
        reason = "needs the option unique, whose key finds the run that receives it; add a key, or use Job.signal"
        raise InvalidField("signal", reason, signal.name)
    return replace(admitted, signal=signal)


def _admit_by_name(spec: JobSpec, request: CallRequest, arguments: Arguments) -> Admitted:
    """Admit a job that calls a deployed function. Only the count and the items of its task spec apply."""
    task, call = spec.task, spec.call or model.CallDetails()
    values = options.job_options(spec)
    templates: list[Template] = []
    values |= own_follow_up_options(spec, call.explicit, spec.id, templates)
    overrides = options.with_values(options.overrides_of(call, spec.project), values)
    assert overrides is not None
    request = replace(request, function=_deployed_name(spec), overrides=overrides)
    arguments = replace(arguments, positional=call.positional, keywords=call.keywords)
    keys = _keys_of(task) | keys_by_argument(call.positional, call.keywords, call.keys)
    secrets = overrides.values.secrets + secrets_of(templates)
    request = with_tasks(request, arguments, keys)
    return Admitted(tuple(templates), request, secrets, call.overrides is not None, sources_of(arguments.input_jobs))


def _deployed_name(spec: JobSpec) -> str:
    work = deployed_work(spec)
    assert work is not None
    if not payloads.is_deployed(work.deployed):
        raise InvalidField("deployed", "must be APP/FUNCTION", work.deployed)
    return names.key_of(spec.project, work.deployed)


def _check_limits_agree(spec: JobSpec) -> None:
    """Raise FailedPrecondition if a job and its follow-ups define a limit in different ways."""
    defined: dict[str, LimitSpec] = {}
    for task in all_task_specs(spec):
        for use in task.limits:
            limit = use.limit
            if not limit.name or limit.is_reference:
                continue
            other = defined.setdefault(limit.name, limit)
            if (other.values, bool(other.key)) != (limit.values, bool(limit.key)):
                raise FailedPrecondition(
                    f"limit {limit.name}: the job defines it twice with different values; define it once, or use two "
                    "names"
                )


# ---- templates


def _template_of(task: TaskSpec, project: str, job_id: str = "") -> Template:
    """Return the template of a spec that has passed `check_tasks`. The rest is checked only the first time."""
    check_files_are_sent(task)
    shared = replace(
        versions.read_task(task),
        count=1,
        items=(),
        items_glob="",
        items_file="",
        cause=None,
        scheduled=None,
        keys_by_item=False,
    )
    if task.attachments:
        shared = replace(shared, attachments=tuple(one for one in task.attachments if not one.stop))
    if task.work.input_jobs:
        shared = replace(shared, work=replace(task.work, input_jobs=()))
    if task.limits:
        shared = replace(shared, limits=tuple(LimitUse(use.limit) for use in task.limits))
    if all(use.limit.name for use in task.limits):
        job_id = ""  # only a limit without a name makes the template depend on its job

    key = (project, job_id, _encode(shared))
    template = _templates.get(key)
    if template is not None:
        return template
    validate.check_regex_count(task)
    validate.check_task_spec(task)
    template = Template(
        "",
        options=options.task_options(shared, project, job_id),
        payload=_encode(wire.task_to_send(options.with_retry_defaults(shared))),
        blobs=blobs_of(shared.attachments),
        is_workflow=shared.is_workflow,
        is_notification=isinstance(shared.work, model.Python) and shared.work.function == WEBHOOK,
        project=project,
        process_key=_process_key(shared, project),
    )
    if not shared.is_attached:
        template = replace(template, app=app_of(shared, project))
    return _templates.add(key, _named(template), 2 * len(template.payload))


def _process_key(task: TaskSpec, project: str) -> str:
    """Return a digest of what the calls of one function must have in common to share a process.

    It covers what the executor applies once per process, and what the scheduler holds once per allocation.
    """
    work = task.work
    if task.calls_per_worker == 1 or not isinstance(work, Python) or not work.program.id:
        return ""
    files = [one.blob for one in task.attachments if one.role in ("pack", "packages")]
    code = project, work.program, work.path, task.directory, task.files, files, task.packages, task.image
    serial = [use.limit.name for use in task.limits if use.limit.concurrency == 1 and not use.limit.key]
    settings = (
        task.setup,
        task.env,
        task.secrets,
        task.threads,
        task.ulimits,
        task.recycle_after,
        serial,
    )
    allocation = task.resources, task.selectors, task.calls_per_worker, task.preemptible, task.lease_ms
    key = blake2b(_encode((code, settings, allocation)), digest_size=16).hexdigest()
    if task.at_most_once:  # a shutdown stops the other calls earlier
        key += "-once"
    return key


def _named(template: Template) -> Template:
    """Name a template after its content. No app or function has a name that begins with "#"."""
    digest = blake2b(_encode(replace(template, name="")), digest_size=16).hexdigest()
    return replace(template, name=names.key_of(template.project, f"#{digest}"))


def check_files_are_sent(task: TaskSpec) -> None:
    """Raise InvalidField if a task spec still refers to files on the machine of its client."""
    if task.packages is not None:
        check_sent(task)
    if task.files is None:
        return
    has_pack = any(attachment.role == "pack" for attachment in task.attachments)
    if not task.files.is_sent or (task.files.base and not has_pack):
        raise InvalidField("files", "have not been sent; submit the job file with a client, or clone the job")


def blobs_of(attachments: Sequence[Attachment]) -> tuple[Blob, ...]:
    return tuple(dict.fromkeys(attachment.blob for attachment in attachments))


def secrets_of(templates: Sequence[Template]) -> tuple[str, ...]:
    return tuple(name for template in templates for name in template.options.secrets)


# ---- follow-ups


def follow_up_options(spec: JobSpec, job_id: str, templates: list[Template]) -> dict[str, Any]:
    """Return the options `on_failure` and `on_success` of a checked job, and add their templates to `templates`."""
    values = {}
    for key, follow_up in follow_ups(spec):
        values[key] = _follow_up_of(replace(follow_up, project=spec.project), f"{job_id}.{key}", templates)
    return values


def own_follow_up_options(
    spec: JobSpec, explicit: Container[str], job_id: str, templates: list[Template]
) -> dict[str, Any]:
    """Return the follow-up options that a caller has set or removed, and add their templates to `templates`."""
    values: dict[str, Any] = {}
    for key in ("on_failure", "on_success"):
        if key in explicit:
            values[key] = None
        else:
            spec = replace(spec, **{key: None})
    return values | follow_up_options(spec, job_id, templates)


def _follow_up_of(spec: JobSpec, job_id: str, templates: list[Template]) -> FollowUp:
    """Admit a follow-up, and add its template, which also has its job options and blobs, to `templates`."""
    task = spec.task
    if deployed_work(spec) is not None:
        return FollowUp(_deployed_name(spec), delay_ms=spec.delay_ms, start_at_ms=spec.start_at_ms, takes_event=True)
    if spec.if_exists != "join":
        raise InvalidField("if_exists", "does not apply to a follow-up, which starts once; remove it", spec.if_exists)
    template = _template_of(task, spec.project, job_id)
    values = options.job_options(spec) | follow_up_options(spec, job_id, templates)
    template = replace(template, options=replace(template.options, **values), blobs=blobs_of(task.attachments))
    templates.append(_named(template))

    items = _items_of(spec)
    if items == 1 and template.is_notification:
        items = None  # its only item is the URL
    request = with_tasks(CallRequest(""), _arguments_of(task, spec.parameters), _keys_of(task))
    takes_event = isinstance(task.work, Python) and items is None and not template.is_notification
    name = templates[-1].name
    return FollowUp(name, request.arguments, request.limit_keys, items, spec.delay_ms, spec.start_at_ms, takes_event)


# ---- tasks


def with_tasks(request: CallRequest, arguments: Arguments, keys: Mapping[int | str, Sequence[str]]) -> CallRequest:
    """Return a request with these arguments, their blobs and their limit keys filled in; see `limits.encode_keys`."""
    request = replace(request, arguments=encode_arguments(arguments), limit_keys=b"", blobs=())
    if keys:
        request = replace(request, limit_keys=limits.encode_keys(keys))
    if arguments.attachments:
        request = replace(request, blobs=blobs_of(arguments.attachments))
    return request


def keys_by_argument(
    positional: int, keywords: Sequence[str], keys: Sequence[tuple[str, ...]]
) -> dict[int | str, tuple[str, ...]]:
    """Map the position or the name of each argument to its limit keys. Arguments without keys are left out."""
    arguments: tuple[int | str, ...] = (*range(positional), *keywords)
    return dict(compress(zip(arguments, keys, strict=False), keys))


def _items_of(spec: JobSpec) -> int | None:
    count = spec.task.count
    if count == 1 and not spec.is_map:
        return None
    return count


def _arguments_of(task: TaskSpec, parameters: tuple[str, ...] = ()) -> Arguments:
    attachments = tuple(attachment for attachment in task.attachments if attachment.stop)
    return Arguments(task.items, attachments, parameters=parameters, input_jobs=task.work.input_jobs)


def sources_of(input_jobs: Sequence[InputJob]) -> tuple[InputSource, ...]:
    """Check the jobs among the arguments of a call, and return them as the sources of its inputs."""
    for job in input_jobs:
        check_fields(job, "input_jobs.")
    return tuple(InputSource(job.uid) for job in input_jobs)


def _keys_of(task: TaskSpec) -> dict[int | str, tuple[str, ...]]:
    columns: dict[int | str, tuple[str, ...]] = {}
    for use in task.limits:
        if use.keys:
            columns[use.limit.key] = use.keys
        if use.costs:
            columns[use.limit.cost] = use.costs
    return columns


# ---- starting


def with_priority(admitted: Admitted, priority: int) -> Admitted:
    overrides = options.with_values(admitted.request.overrides, {"priority": priority})
    return replace(admitted, request=replace(admitted.request, overrides=overrides))


def token_of(text: str, at_ms: Millis, job_id: str) -> Token:
    """Parse the token of a request, which the client first sent at this log time. Raises InvalidField.

    A token without a number counts as a client that starts only this one job.
    """
    project = names.project_in(job_id)
    found = _match_numbered_token(text)
    if found is not None:
        key, mark, number = found[1], found[2], int(found[3])
        return Token(names.key_of(project, key), number, at_ms, mark != "#", mark == "@")
    Length(1, TOKEN_CHARS_MAX).check("token", text)
    return Token(names.key_of(project, f"{text}/{names.bare(job_id)}"), 0, at_ms)


def may_be_archived(job_id: str, wall_ms: Millis) -> bool:
    """Whether the archive must be searched for an id before a job starts with it."""
    return not (is_generated_id(job_id) and is_new_id(job_id, wall_ms))


def store(state: State, admitted: Admitted, level: Level = Level.NEW, version: str = "") -> None:
    """An action that stores the templates of a description, and defines their limits.

    Args:
        version: For a child workflow, the version of its parent. Any other call uses the current version.

    Raises:
        InvalidField: The caller's options conflict with the deployed function's options.
        NotFound: A secret, a limit or the project does not exist.
        PermissionDenied: A secret belongs to another project.
    """
    project, templates = admitted.request.project, admitted.templates
    for name in admitted.secrets:  # this reports a wrong name early; dispatch checks again
        find_secret(state, project, name)
    if len(templates) > 1:  # one template may refer to a limit that another template defines
        defined = [limit for template in templates for limit in template.options.limits if not limit.is_reference]
        limits.define(state, project, defined)
    for template in templates:
        put_template(state, template, level)
        _check_room_for_follow_ups(state, project, template.options, level)
    overrides = admitted.request.overrides
    if overrides is None:
        return
    _check_room_for_follow_ups(state, project, overrides.values, level)
    if admitted.needs_function:
        template = find_template(state, admitted.request, version)
        task = options.with_overrides(payloads.task_spec_of_template(state, template), template.options, overrides)
        validate.check_task_spec(validate.with_any_keys(replace(task, attachments=())))


def _check_room_for_follow_ups(state: State, project: str, values: CallOptions, level: Level) -> None:
    """Check at a job's start that the items of its follow-ups fit into the project's quota of tasks, because that
    quota is not checked when a follow-up starts."""
    for follow_up in (values.on_failure, values.on_success):
        if follow_up is not None and follow_up.items:
            check_quota(state, project, min(level, Level.ADDED), 0, items=follow_up.items)


def start(
    state: State, admitted: Admitted, token: Token, sources: Sequence[InputSource] = (), archived: Call | None = None
) -> Receipt:
    """An action that starts a job. See `store` and `jobs.start` for the errors.

    Args:
        archived: The job that had the same id, if `may_be_archived` has required a search. It counts only if it is
            not in the state.
    """
    request = admitted.request
    receipt = state.receipts.get(token.client)
    if receipt is not None and receipt.number == token.number:
        return receipt
    uid = state.index.jobs.get(request.id)
    if uid is not None:
        earlier = _earlier_job(state, admitted, token, state.calls[uid])
    elif archived is not None or request.id in state.taken_ids:
        earlier = _earlier_job(state, admitted, token, archived)
    else:
        earlier = None
    if earlier is not None:
        has_started = _has_started(state, token, earlier)
        if admitted.signal is not None and not has_started:
            send_signal(state, admitted.signal, earlier, request.id)
        if request.origins and not has_started and earlier.uid in state.calls:
            unique_jobs.join(state, state.calls[earlier.uid], request)
        return Receipt(token.client, token.number, earlier.uid, earlier.request.id, has_started, 0)
    if admitted.cron_target:
        request = as_run(state, admitted)
    level = admitted.level
    if admitted.checks_deploy and not state.index.unique.with_prefix((request.project, DESCRIBE_APP), 1):
        # A full project can deploy a fix. Anyone can make that claim, so the key admits only one such job at a time.
        request = replace(request, unique=DESCRIBE_APP)
        level = Level.RUNNING
    if admitted.templates or admitted.secrets or admitted.needs_function:
        store(state, admitted, min(level, Level.RUNNING))  # code is no backlog, so more of it would stop all calls
    sources = sources or admitted.sources
    receipt = jobs.start(state, request, token, sources, level, admitted.starter, admitted.waited_ms)
    if admitted.sources and receipt.is_new:
        check_command_has_results(state, state.calls[receipt.uid])
    if admitted.signal is not None:
        send_signal(state, admitted.signal, state.calls[receipt.uid], request.id)
    return receipt


def send_signal(state: State, signal: StartSignal, job: Call, start_id: str) -> None:
    """Send the signal of a start, in the action that has started or joined the job.

    A user repeats a start by giving it the same id, so a start with the same `start_id` and signal sends nothing.
    """
    token = derive_key("start", start_id, signal.name, blake2b(signal.data).hexdigest())
    if job.outcome is not None and (job.uid, token) not in state.signals:
        raise FailedPrecondition(
            f"signal: job {job.request.id} has already ended, so it cannot receive the signal; if this repeats an "
            "earlier start, that start has delivered the signal; otherwise, use a new id for each signal"
        )
    signal_types.send(state, job.request.id, job.uid, token, signal.name, signal.data, is_of_start=True)


def _has_started(state: State, token: Token, job: Call) -> bool:
    """Whether an earlier copy of a request has created a job.

    The scheduler drops old receipts to make room, but the key of a job still identifies its request.
    """
    key = derive_key(state.cluster_row.origin, token.client, token.number)
    return token.is_idempotency_key and job.request.key == key


def _callee_of(state: State, admitted: Admitted) -> Callee:
    function = admitted.request.function
    for template in admitted.templates:  # they may not be stored yet
        if template.name == function:
            return callee_of(template)
    return find_callee(state, function)


def job_joined_by_step(state: State, admitted: Admitted, starter: int, holder: Call | None) -> Call | None:
    """Return the job that a workflow's `start` joins because its id is taken, or None if the scheduler must decide.

    Args:
        starter: The uid of the workflow. It joins neither itself nor its parents, because it could wait forever.
        holder: The job with the id, which may be archived.

    Raises:
        AlreadyExists: The job with the id does other work.
    """
    job_id = admitted.request.id
    if holder is None and job_id not in state.taken_ids:
        return None
    if holder is not None and unique_jobs.is_within(state, starter, holder):
        raise id_is_taken(job_id)
    return _earlier_job(state, admitted, None, holder)


def _earlier_job(state: State, admitted: Admitted, token: Token | None, holder: Call | None) -> Call | None:
    """Return the job that answers a request whose id is taken, or None if the scheduler must decide.

    Args:
        token: None for the step of a workflow, which is recorded and thus never repeated.
        holder: The job with the id; None if an earlier request with the id has joined another job.

    Raises:
        AlreadyExists: The holder does other work.
    """
    request = admitted.request
    if holder is None:
        joined = state.calls.get(state.taken_ids[request.id].uid)
        if joined is None or joined.request.unique != request.unique:
            raise id_is_taken(request.id)
        if not _callee_of(state, admitted).is_same(find_callee(state, joined.request.function)):
            raise id_is_taken(request.id, " with a different function")
        if calls.is_given_up(joined):
            raise id_was_canceled(request.id)
        return joined
    if token is not None and _has_started(state, token, holder):
        return holder
    if token is not None and token.is_idempotency_key and token.client in state.receipts:
        return None
    has_key = request.unique and holder.request.unique == request.unique and holder.outcome is None
    if has_key and unique_jobs.if_exists_of(state, request) == "join":
        return None
    # After AlreadyExists, the client would start the same work with another id.
    if token is not None and is_generated_id(request.id):
        repeated_starts.check_not_forgotten(state, request, token, state.receipts.get(token.client))
    if not request.digest:
        raise id_is_taken(request.id)
    if not unique_jobs.is_same_call(holder.request, request):
        raise id_is_taken(request.id, " with a different function or different arguments")
    if calls.is_given_up(holder):
        raise id_was_canceled(request.id)
    return holder
