"""Records one trace for a call or a run, from its caller to its last step. This needs the package opentelemetry-api.

Install it in callers and in worker processes, after you have configured your tracer provider::

    import tiflow.opentelemetry

    tiflow.use(tiflow.opentelemetry.Tracing())
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import Context, ContextVar
from functools import partial
from typing import Any
from weakref import WeakSet

from opentelemetry import context, propagate, trace

import tiflow
from tiflow.base.context_variables import SetTo
from tiflow.base.task_variables import task_variables
from tiflow.errors import Canceled
from tiflow.python import flushing, middleware, running
from tiflow.python.middleware import IncomingCall, OutgoingCall
from tiflow.python.runner import Runner, workflow_runner
from tiflow.python.snooze import snoozes_in
from tiflow.sdk.current import stop_reason
from tiflow.spec.failures import describe
from tiflow.spec.idempotency_keys import derive_key
from tiflow.spec.traces import TRACING_MODULE, trace_of, trace_of_run

__all__ = ["Tracing"]

_CONSUMER = trace.SpanKind.CONSUMER
#: tiflow's own tasks that make no spans. The calls that a sweep starts continue the traces of their rows.
_CHORES = ("tiflow.sdk.workflow:_uuid", "tiflow.outbox.sweeper:BaseOutbox._sweep")
#: A parent that is not sampled. It also silences the spans of instrumented libraries, such as a database's driver.
_UNSAMPLED = trace.set_span_in_context(trace.NonRecordingSpan(trace.SpanContext(1, 1, True)), context.Context())
_NS_PER_MS = 1_000_000


class Tracing(tiflow.Middleware):
    """Records a span for sending each call, for each attempt of a task or a step, and for each run of a workflow.

    The spans follow OpenTelemetry's semantic conventions for messaging, in which a function is a destination. The
    steps and children of a workflow, and the spans of its own code, lie below the span of its run. A replay repeats
    none of them. A batch has one span, with links to its callers.

    Args:
        tracer_provider: By default, the global provider. Workflows need the provider of opentelemetry-sdk.
    """

    def __init__(self, tracer_provider: trace.TracerProvider | None = None) -> None:
        self._provider = tracer_provider
        self._tracer = self._new_tracer()
        middleware.installing_modules[TRACING_MODULE] = None  # so the masters know that a run has a trace
        if tracer_provider is not None:
            flushing.other_providers.add(tracer_provider)

    def _new_tracer(self) -> Any:
        return trace.get_tracer("tiflow", tiflow.__version__, self._provider)

    def _has_sdk(self) -> bool:
        if isinstance(self._tracer, trace.ProxyTracer):  # the app may have set its provider since
            self._tracer = self._new_tracer()
        return hasattr(self._tracer, "span_processor")

    def before_call(self, call: OutgoingCall) -> None:
        attributes = _attributes(call.name, call.method, "send")
        with self._tracer.start_as_current_span(
            f"{call.method} {call.name}", kind=trace.SpanKind.PRODUCER, attributes=attributes
        ):
            propagate.inject(call.headers)

    @contextmanager
    def around(self, attempt: IncomingCall) -> Iterator[None]:
        if attempt._target in _CHORES:
            with _attached(_UNSAMPLED):
                yield
            return
        current, name = tiflow.current(), attempt._listed_name
        parent, links = propagate.extract(attempt.headers), list[trace.Link]()  # this includes the caller's baggage
        attributes = _attributes(name, "process", "process")
        if attempt.batch:
            attributes["messaging.batch.message_count"] = len(attempt.batch)
            links = list(self._links_to(attempt.batch))
        else:
            parent = self._below_run(parent, running.current())
            attributes |= {"messaging.message.id": current.job_id, "tiflow.attempt": current.attempt}
            if current.step:
                attributes["tiflow.step"] = current.step
        options = {"kind": _CONSUMER, "attributes": attributes, "links": links}
        with SetTo(_own_trace, self._trace_of_job()):
            span = self._tracer.start_span(f"process {name}", parent, **options)
        with _attached(parent), trace.use_span(span, end_on_exit=True):
            yield from _noting_errors(span)
            if attempt.batch:
                _note_failed_items(span, attempt.result or ())

    @contextmanager
    def around_workflow(self, run: IncomingCall) -> Iterator[None]:
        caller, runner, current = propagate.extract(run.headers), workflow_runner.get(), running.current()
        with _attached(caller):
            if runner is None or current is None or not self._has_sdk():
                yield
                return
            _prepare_for_replays(self._tracer)
            attributes = _attributes(run.name, "process", "process") | {"messaging.message.id": current.job_id}
            options = {
                "kind": _CONSUMER,
                "attributes": attributes,
                "start_time": runner.began_ms() * _NS_PER_MS or None,
            }
            with SetTo(_replay, _ReplayedSpans(runner, current.key)):
                with SetTo(_own_trace, trace_of_run(current.key)):
                    span = self._tracer.start_span(f"process {run.name}", **options)
                with _ending_run(span), trace.use_span(span):
                    headers: dict[str, str] = {}
                    propagate.inject(headers)
                    with SetTo(middleware.child_headers, headers):
                        yield from _noting_errors(span)

    def _trace_of_job(self) -> str:
        """Return the trace that the masters name for the running task if its caller has none; otherwise ""."""
        task = running.app_task_spec()
        if task is None or not self._has_sdk():
            return ""
        _prepare_for_replays(self._tracer)
        return trace_of(task, task_variables().get("TIFLOW_JOB_KEY", ""), {})

    def _below_run(self, caller: context.Context, attempt: running.AttemptRecord | None) -> context.Context:
        """Return the context of a step. It may run in any process, so it works out the span of its run again."""
        if not (isinstance(attempt, running.StepAttempt) and self._has_sdk()):
            return caller
        run_key = attempt.run_key
        trace_id = trace.get_current_span(caller).get_span_context().trace_id or int(trace_of_run(run_key), 16)
        sampling = self._tracer.sampler.should_sample(caller, trace_id, "process", _CONSUMER)
        flags = trace.TraceFlags(trace.TraceFlags.SAMPLED if sampling.decision.is_sampled() else 0)
        of_run = trace.SpanContext(trace_id, _span_id(run_key), True, flags, sampling.trace_state)
        return trace.set_span_in_context(trace.NonRecordingSpan(of_run), caller)

    def _links_to(self, calls: Sequence[IncomingCall]) -> Iterator[trace.Link]:
        for call in calls:
            assert call._attempt is not None
            caller = self._below_run(propagate.extract(call.headers), call._attempt)
            target = trace.get_current_span(caller).get_span_context()
            if target.is_valid:
                yield trace.Link(target, {"messaging.message.id": call._attempt.job_id})


@contextmanager
def _attached(parent: context.Context) -> Iterator[None]:
    token = context.attach(parent)
    try:
        yield
    finally:
        context.detach(token)


@contextmanager
def _ending_run(span: trace.Span) -> Iterator[None]:
    """End the span of a run, also if tiflow fails the run without unwinding its function."""

    def fail(error: str) -> None:
        span.set_status(trace.StatusCode.ERROR, error)
        span.set_attribute("error.type", "tiflow.TaskFailed")
        Context().run(span.end)  # outside the replay, which would drop it

    middleware.on_aborted_run.append(fail)
    try:
        yield
    finally:
        middleware.on_aborted_run.remove(fail)
        if span.is_recording():
            span.end()


def _noting_errors(span: trace.Span) -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        reason = "canceled" if isinstance(error, Canceled) else stop_reason()
        if reason is None and snoozes_in(error):
            span.set_attribute("tiflow.snoozed", value=True)
            return  # the span ends without an error; middleware cannot hide an exception from tiflow
        has_exited = isinstance(error, SystemExit) and not running.has_succeeded(error)  # older code may exit with 0
        if reason is not None or has_exited or isinstance(error, Exception):
            span.set_attribute("error.type", reason or type(error).__qualname__)
        if reason is not None:  # OpenTelemetry itself notes only ordinary exceptions
            span.set_status(trace.StatusCode.ERROR, f"stopped: {reason}")
        elif has_exited:
            span.set_status(trace.StatusCode.ERROR, describe(error))
        raise


def _note_failed_items(span: trace.Span, outcomes: Sequence[object]) -> None:
    errors = [one for one in outcomes if isinstance(one, Exception) and not snoozes_in(one)]
    if errors:
        span.set_status(trace.StatusCode.ERROR, describe(errors[0]))
        span.set_attributes({"error.type": type(errors[0]).__qualname__, "tiflow.failed_items": len(errors)})


def _attributes(name: str, operation: str, kind: str) -> dict[str, str | int]:
    return {
        "messaging.system": "tiflow",
        "messaging.destination.name": name,
        "messaging.operation.name": operation,
        "messaging.operation.type": kind,
    }


# ---- the spans of a workflow's own code; see decisions/telemetry.md


def _span_id(run_key: str, *position: int | str) -> int:
    return int(derive_key(run_key, "span", *position)[:16], 16)


class _ReplayedSpans:
    """Gives a span the same id in each replay, because its children may have been exported by an earlier replay."""

    def __init__(self, runner: Runner, run_key: str) -> None:
        self.runner, self.run_key = runner, run_key
        self.has_own_span = False  #: the first span of a replay is that of the run
        self.first_starts_ns: dict[int, int] = {}  #: by id, for the spans that an earlier replay has started too
        self.name = ""  #: of the span that is being started
        self._counts = Counter[tuple[int, int, str]]()

    def next_id(self) -> int:
        if not self.has_own_span:
            self.has_own_span = True
            return _span_id(self.run_key)
        round, steps, first_ms = self.runner.position()
        place = round, steps, self.name  # with the name, a span that only some replays start shifts no other
        self._counts[place] += 1
        span_id = _span_id(self.run_key, *place, self._counts[place])
        if first_ms and self.runner.is_replaying():
            self.first_starts_ns[span_id] = first_ms * _NS_PER_MS
        return span_id


_replay: ContextVar[_ReplayedSpans | None] = ContextVar("replayed_spans", default=None)
_own_trace = ContextVar("own_trace", default="")  #: set while the span of a job starts
_prepared: WeakSet[Any] = WeakSet()


def _prepare_for_replays(tracer: Any) -> None:
    """Wrap the generator of ids, the sampler and the span processor that all tracers of a provider share.

    Libraries have taken their tracers before `Tracing` was installed, so new objects would not reach them."""
    ids, sampler, processor = tracer.id_generator, tracer.sampler, tracer.span_processor
    if sampler not in _prepared:
        _prepared.add(sampler)
        sampler.should_sample = partial(_note_name, sampler.should_sample)
    if processor not in _prepared:
        _prepared.add(processor)
        processor.on_end = partial(_on_end, processor.on_end)
    if ids not in _prepared:
        _prepared.add(ids)
        ids.generate_trace_id = partial(_next_trace_id, ids.generate_trace_id)
        ids.generate_span_id = partial(_next_span_id, ids.generate_span_id)


def _note_name(sample: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """The SDK tells the name of a span only to the sampler, just before it asks for an id."""
    if (spans := _replay.get()) is not None and len(args) > 2:
        spans.name = str(args[2])
    return sample(*args, **kwargs)


def _next_trace_id(generate: Callable[[], int]) -> int:
    return int(_own_trace.get() or "0", 16) or generate()


def _next_span_id(generate: Callable[[], int]) -> int:
    spans = _replay.get()
    return generate() if spans is None else spans.next_id()


def _on_end(export: Callable[[Any], None], span: Any) -> None:
    spans = _replay.get()
    if spans is None:
        return export(span)
    start_ns = spans.first_starts_ns.pop(span.context.span_id, 0)
    if spans.runner.is_replaying():
        return None
    if 0 < start_ns < span.start_time:  # it was open while the workflow waited
        names = "name context parent resource attributes events links kind status end_time instrumentation_scope"
        fields: Mapping[str, Any] = {name: getattr(span, name) for name in names.split()}
        span = type(span)(**fields, start_time=start_ns)
    return export(span)
