"""The handler that starts a function of an app by its name. It turns the request into an ordinary submission."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base.counting import VALUES_MAX, has_more_values, has_too_many_values
from tiflow.daemon.offload import offload
from tiflow.errors import AlreadyExists, InvalidArgument, NotFound, Rejected
from tiflow.master.api.jobs import JobService
from tiflow.master.context import Context
from tiflow.master.views.jobs import job_info
from tiflow.python import texts
from tiflow.python.encoding import json_item
from tiflow.rpc import api
from tiflow.sched.apply.apps import find_app
from tiflow.sched.apply.submissions import repeated
from tiflow.sched.state.tables import Tables
from tiflow.security.principal import Caller
from tiflow.spec import names
from tiflow.spec.deployed import calls
from tiflow.spec.deployed.apps import AppFunction, deployed_work
from tiflow.spec.deployed.call_options import argument_keys, with_caller_options
from tiflow.spec.deployed.json_arguments import TooCostly, convert_arguments, json_digest, parse_arguments
from tiflow.spec.deployed.signatures import POSITIONAL_OR_KEYWORD
from tiflow.spec.keys import id_is_taken
from tiflow.spec.model import Call, JobSpec
from tiflow.views.records import JobInfo

#: The budget for checking JSON arguments against type hints, in the steps of `convert_arguments`. It grows with the
#: size of the arguments, and the largest budget takes about a second.
STEPS_MIN, STEPS_PER_BYTE, STEPS_MAX = 20_000, 10, 300_000
#: A call within these limits is built in the event loop, in about a millisecond. Other calls use the offload thread.
INLINE_TEXT_BYTES_MAX, INLINE_STEPS_MAX, INLINE_OPTION_VALUES_MAX = 4 << 10, 500, 60


class CallService:
    def __init__(self, context: Context, jobs: JobService) -> None:
        self._context = context
        self._jobs = jobs

    async def start_call(self, request: api.StartCall, caller: Caller) -> JobInfo:
        _ = self._context.leader
        try:
            spec = await _spec_of(self._context.state, request)
        except Rejected:
            # A refusal must not be based on an outdated state, and a resent request may predate a deploy.
            state = await self._context.read()
            earlier = state.jobs.get(request.new_id)
            if earlier is not None and earlier.token == request.token:
                return job_info(state, earlier)
            token_at_ms = self._context.proposer.log_time_ms(request.token_at_ms)
            archived = repeated(state, request.new_id, request.token, token_at_ms, any_id=False)
            if archived is not None:
                return await self._jobs.submitted_info(archived)
            spec = await _spec_of(state, request)
        try:
            submission = api.SubmitJob(spec, request.token, request.token_at_ms, request.waiter)
            return await self._jobs.submit_job(submission, caller)
        except AlreadyExists:
            if request.is_id_generated:
                raise
            state, earlier = await self._context.find(await self._context.read(), request.new_id)
            if not _is_same_call(earlier.spec, spec):
                raise id_is_taken(request.new_id, " with a different function or different arguments") from None
            return job_info(state, earlier)


def _is_same_call(earlier: JobSpec, new: JobSpec) -> bool:
    """Whether two jobs call the same function by name, with equal arguments."""
    earlier_work, new_work = deployed_work(earlier), deployed_work(new)
    if earlier_work is None or new_work is None or earlier_work.deployed != new_work.deployed:
        return False
    if earlier.call and new.call and earlier.call.digest == new.call.digest != 0:
        return True
    return _encoded_arguments(earlier) == _encoded_arguments(new)


def _encoded_arguments(spec: JobSpec) -> object:
    group = spec.groups[0]
    return group.items, [attachment for attachment in group.attachments if attachment.stop]


async def scheduled_call(state: Tables, request: api.CreateSchedule) -> JobSpec:
    """Return the job of a schedule that calls a deployed function. Each run is bound to the current version."""
    project = request.spec.project
    if names.project_in(request.function, project) != project:
        raise InvalidArgument(
            f"function = {request.function[:200]}: must be in the project of the schedule, {project}"
        )
    function = names.key_of(project, names.bare(request.function))
    call = api.StartCall(function, request.arguments, request.name, request.token, 0, is_id_generated=True)
    return await _spec_of(state, call)


async def _spec_of(state: Tables, request: api.StartCall) -> JobSpec:
    """Return the job for a request. It has no code yet, which keeps its log entry small."""
    build = partial(_build, request, _find(state, request))
    arguments, text_bytes = request.arguments, 0
    if isinstance(arguments, api.JsonArguments):
        text_bytes = len(arguments.text)
    if text_bytes <= INLINE_TEXT_BYTES_MAX and not _has_large_options(request):
        with suppress(TooCostly):
            return build(INLINE_STEPS_MAX)
    return await offload(partial(build, min(STEPS_MAX, STEPS_MIN + STEPS_PER_BYTE * text_bytes)))


def _has_large_options(request: api.StartCall) -> bool:
    if not request.options:
        return False
    encoded = msgpack.encode(request.options)
    return len(encoded) > INLINE_TEXT_BYTES_MAX or has_more_values(encoded, INLINE_OPTION_VALUES_MAX)


def _build(request: api.StartCall, function: AppFunction, steps_max: int) -> JobSpec:
    name = names.bare(request.function)
    arguments = request.arguments
    if isinstance(arguments, api.JsonArguments):
        arguments = _from_json(name, function, arguments.text, steps_max, needs_digest=not request.is_id_generated)
    return _job(request.new_id, name, function, arguments, request.options)


def _find(state: Tables, request: api.StartCall) -> AppFunction:
    key, slash, bare_name = request.function.partition("/")
    name = names.bare(request.function)
    if not slash:
        raise InvalidArgument(f"function = {name[:200]}: must be APP/FUNCTION; `tiflow app list` lists the apps")
    app = find_app(state, key)
    try:
        function = calls.find_function(app.current.version, name)
    except InvalidArgument as error:
        if not request.target:
            raise NotFound(str(error)) from None
        module = request.target.partition(":")[0]
        raise NotFound(f"{error} (if it is new, list {module} in `modules` and run `tiflow deploy`)") from None
    # An old caller may know the function under the module of an earlier version.
    known = (release.version.functions.get(bare_name) for release in app.releases)
    if request.target and not any(one is not None and one.target == request.target for one in known):
        raise NotFound(
            f"{name} is {function.target}, but the caller expects {request.target}; deploy the caller's function, or "
            f'use client.function("{name}")'
        )
    return function


def _from_json(
    name: str, function: AppFunction, text: bytes, steps_max: int, *, needs_digest: bool
) -> api.EncodedArguments:
    if has_too_many_values(text):
        raise InvalidArgument(f"{name}: the arguments must have at most {VALUES_MAX} values; pass a URL instead")
    args, kwargs = parse_arguments(text)
    calls.check_arguments(name, function, Call(len(args), tuple(kwargs)))
    try:
        args, kwargs = convert_arguments(function.parameters, args, kwargs, steps_max=steps_max)
    except InvalidArgument as error:
        raise type(error)(f"{name}: {error}") from None
    keys = argument_keys([value] for value in (*args, *kwargs.values()))
    items, described = (msgpack.encode([json_item(text)]),), texts.describe_arguments(args, kwargs)
    digest = json_digest(text) if needs_digest else 0
    return api.EncodedArguments(items, len(args), tuple(kwargs), keys=keys, texts=described, digest=digest)


def _job(
    id: str, name: str, function: AppFunction, arguments: api.EncodedArguments, options: Mapping[str, Any]
) -> JobSpec:
    if function.is_workflow and arguments.map_count is not None:
        raise InvalidArgument(f"{name} is a workflow and does not support start_map; start it once per item")
    if not all(one.stop and one.role in ("value", "items") for one in arguments.attachments):
        raise InvalidArgument("attachments: must be the arguments of tasks")
    call = Call(arguments.positional, arguments.keywords, arguments.keys, digest=arguments.digest)
    calls.check_arguments(name, function, call)
    is_map = arguments.map_count is not None
    spec = replace(function.job, id=id, call=call, is_call=not (is_map or function.is_workflow))
    spec = with_caller_options(spec, options)
    assert spec.call is not None
    count = 1 if arguments.map_count is None else arguments.map_count
    own = replace(spec.groups[0], limits=(), count=count, items=arguments.items, attachments=arguments.attachments)
    spec = replace(spec, groups=(calls.called_group(function, own, spec.call),))
    parameters = tuple(one.name for one in function.parameters if one.kind <= POSITIONAL_OR_KEYWORD)
    if is_map:
        return replace(spec, parameters=parameters[: texts.ARGUMENTS_MAX])
    if spec.groups[0].show_values:
        return replace(spec, arguments=texts.join_arguments(parameters, arguments.texts))
    return spec
