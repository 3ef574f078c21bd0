"""With `if_exists="queue"`, the job that waits takes the arguments of the newest call.

The job keeps its id, its times and its options. Its digest becomes negative, so that a repeat of its own start still
finds it, but a call without its `unique` key does not.
"""

from operator import attrgetter

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.sched.actions import calls, inputs, limit_costs, limits
from tiflow.sched.actions.lookup import find_template, options_of, template_of
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.state.calls import Call, CallRequest, Event, Phase
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.state import State
from tiflow.security.principal import lesser_author

_input_of = attrgetter("arguments", "items", "scheduled")  #: the time becomes the argument for `tiflow.SCHEDULED`


def has_same_input(old: CallRequest, new: CallRequest) -> bool:
    """Whether two requests certainly have equal arguments. Masters load no pickles, so they compare encodings."""
    return _input_of(old) == _input_of(new)


def update(state: State, job: Call, request: CallRequest, level: Level, *, has_inputs: bool) -> Call | None:
    """Give a waiting job the arguments of a newer request, and return it; None if the request needs its own job.

    Raises:
        QuotaExceeded: The project has no room for the larger arguments.
    """
    if job.started_at_ms:
        return None
    if has_same_input(job.request, request):
        return job
    template = template_of(state, job)
    if template is None or has_inputs or not _can_change(state, job, request):
        return None
    if template.name != request.function and not _are_exchangeable(template, find_template(state, request)):
        return None

    newest = replace(
        job.request,
        function=request.function,  # the pickles of a script belong to the code that was sent with them
        arguments=request.arguments,
        scheduled=request.scheduled,
        preview=request.preview,
        limit_keys=request.limit_keys,
        blobs=request.blobs,
        author=lesser_author(job.request.author, request.author),
        digest=-abs(job.request.digest) if state.is_upgraded else job.request.digest,
    )
    updated = replace(job, request=newest, request_bytes=len(msgpack.encode(newest)))
    options = options_of(state, job)
    keys = limits.keys_of(state, updated, template, options)
    has_other_keys = keys != limits.keys_of(state, job, template, options)
    if keys is None or (has_other_keys and job.uid in state.places):
        return None
    limit_costs.check_fits(state, updated, template, options)
    if updated.request_bytes > job.request_bytes:
        check_quota(state, request.project, min(level, Level.RUNNING), updated.request_bytes - job.request_bytes)
    if job.phase is Phase.QUEUED and job.keys != keys:
        return calls.wait(state, updated)
    return state.calls.put(updated)


def _are_exchangeable(old: Template, new: Template) -> bool:
    """Whether a waiting job can move between two templates of one function. A deployed job never leaves its app."""
    if old.version or new.version:
        return False
    return old.is_workflow == new.is_workflow and old.options.limits == new.options.limits


def _can_change(state: State, job: Call, request: CallRequest) -> bool:
    """Whether a waiting job can take a request's arguments: nothing depends on the old ones, and the new ones fit."""
    old = job.request
    if old.items is not None or request.items is not None or inputs.inputs_of(state, job.uid):
        return False
    if job.owner or old.cause is not None or (old.schedule and old.scheduled != request.scheduled):
        return False
    return not any(note.event is Event.STARTED for note in job.notes)  # it has run before a restore
