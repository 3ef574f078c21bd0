"""Continues the caller's trace in tasks, steps and child workflows. This needs the package opentelemetry-api.

Install it in callers and in worker processes, after you have configured your tracer provider::

    import tiflow.opentelemetry

    tiflow.use(tiflow.opentelemetry.Tracing())
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from opentelemetry import context, propagate, trace

import tiflow
from tiflow.python.middleware import IncomingCall, OutgoingCall
from tiflow.python.snooze import snoozes_in
from tiflow.sdk.current import stop_reason
from tiflow.spec.failures import describe

__all__ = ["Tracing"]


class Tracing(tiflow.Middleware):
    """Records a span for sending each call, and a span for each attempt of a task or a step.

    The spans follow OpenTelemetry's semantic conventions for messaging, in which a function is a destination. The
    steps of a workflow and of its children belong to the span that has started the workflow. A batch
    has a span of its own, with links to the spans of its calls.

    Args:
        tracer_provider: By default, the global provider.
    """

    def __init__(self, tracer_provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("tiflow", tiflow.__version__, tracer_provider)

    def before_call(self, call: OutgoingCall) -> None:
        attributes = _attributes(call.name, call.method, "send")
        with self._tracer.start_as_current_span(
            f"{call.method} {call.name}", kind=trace.SpanKind.PRODUCER, attributes=attributes
        ):
            propagate.inject(call.headers)

    @contextmanager
    def around(self, attempt: IncomingCall) -> Iterator[None]:
        with ExitStack() as stack:
            # A batch belongs to no single trace, so each caller's trace gets a span of its own.
            of_calls = [stack.enter_context(self._process(call, _of_attempt(call))) for call in attempt.batch]
            attributes = _of_attempt(attempt)
            if attempt.batch:
                attributes = _attributes(attempt.name, "process", "process")
                attributes["messaging.batch.message_count"] = len(attempt.batch)
            links = [trace.Link(span.get_span_context()) for span in of_calls]
            yield from _noting_errors([stack.enter_context(self._process(attempt, attributes, links)), *of_calls])
            for span, outcome in zip(of_calls, attempt.result if of_calls and attempt.result else (), strict=False):
                if isinstance(outcome, Exception) and not snoozes_in(outcome):
                    span.set_status(trace.StatusCode.ERROR, describe(outcome))
                    span.set_attribute("error.type", type(outcome).__qualname__)

    @contextmanager
    def _process(
        self, call: IncomingCall, attributes: dict[str, str | int], links: Sequence[trace.Link] = ()
    ) -> Iterator[trace.Span]:
        token = context.attach(propagate.extract(call.headers))  # this includes the caller's baggage
        try:
            with self._tracer.start_as_current_span(
                f"process {call.name}", kind=trace.SpanKind.CONSUMER, attributes=attributes, links=links
            ) as span:
                yield span
        finally:
            context.detach(token)


def _noting_errors(spans: list[trace.Span]) -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        reason = stop_reason()
        is_snooze = reason is None and snoozes_in(error)
        for span in spans:
            if is_snooze:
                span.set_attribute("tiflow.snoozed", value=True)
            elif reason is not None or isinstance(error, Exception):
                span.set_attribute("error.type", reason or type(error).__qualname__)
            if reason is not None:  # OpenTelemetry itself notes only ordinary exceptions
                span.set_status(trace.StatusCode.ERROR, f"stopped: {reason}")
        if not is_snooze:  # else the spans end without an error; middleware cannot hide an exception from tiflow
            raise


def _of_attempt(call: IncomingCall) -> dict[str, str | int]:
    current = call._attempt or tiflow.current()
    attributes = _attributes(call.name, "process", "process")
    attributes |= {"messaging.message.id": current.job_id, "tiflow.attempt": current.attempt}
    if current.step:
        attributes["tiflow.step"] = current.step
    return attributes


def _attributes(name: str, operation: str, kind: str) -> dict[str, str | int]:
    return {
        "messaging.system": "tiflow",
        "messaging.destination.name": name,
        "messaging.operation.name": operation,
        "messaging.operation.type": kind,
    }
