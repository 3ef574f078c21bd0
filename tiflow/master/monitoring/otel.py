"""Sends traces with the OpenTelemetry SDK. Only masters with `traces.endpoint` import this module."""

import threading
from itertools import accumulate, pairwise
from queue import SimpleQueue

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_ON
from opentelemetry.trace import StatusCode, set_span_in_context

from tiflow.master.leader.traces import OPEN_MAX, Trace

SPANS_PER_TRACE = 8
SPANS_PER_REQUEST = 128  #: kept small, because encoding spans competes with the event loop
CLOSE_S = 2.0  #: the longest time for which an unreachable collector may delay a master's shutdown


class _Ids(RandomIdGenerator):
    """Gives spans the ids that the task already got in TRACEPARENT."""

    trace_id = span_id = 0

    def generate_trace_id(self) -> int:
        return self.trace_id

    def generate_span_id(self) -> int:
        return self.span_id or super().generate_span_id()


class Exporter:
    """Creates and sends spans in the background. The SDK drops them if the collector does not keep up."""

    def __init__(self, endpoint: str, master: str) -> None:
        self._ids = _Ids()
        resource = Resource.create({"service.name": "tiflow", "service.instance.id": master})
        self._provider = TracerProvider(ALWAYS_ON, resource, shutdown_on_exit=False, id_generator=self._ids)
        exporter = OTLPSpanExporter(endpoint.rstrip("/").removesuffix("/v1/traces") + "/v1/traces")
        self._provider.add_span_processor(
            BatchSpanProcessor(exporter, SPANS_PER_TRACE * OPEN_MAX, max_export_batch_size=SPANS_PER_REQUEST)
        )
        self._tracer = self._provider.get_tracer("tiflow")
        self._queue: SimpleQueue[Trace | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="traces", daemon=True)
        self._thread.start()

    def export(self, trace: Trace) -> None:
        self._queue.put(trace)

    def close(self) -> None:
        self._queue.put(None)
        self._thread.join(CLOSE_S)

    def _run(self) -> None:
        while trace := self._queue.get():
            self._create_spans(trace)
        self._provider.shutdown()

    def _create_spans(self, trace: Trace) -> None:
        # steps can overlap: a small job is submitted and placed by the same commit
        times_ms = accumulate([*(at_ms for _, at_ms in trace.steps), trace.ended_at_ms], max)
        times_ns = [round(at_ms * 1_000) * 1_000 for at_ms in times_ms]
        self._ids.trace_id, self._ids.span_id = trace.id, 0
        root = self._tracer.start_span(
            "task",
            start_time=times_ns[0],
            attributes={
                "tiflow.job": trace.placement.job_id,
                "tiflow.group": trace.placement.group,
                "tiflow.index": trace.index,
                "tiflow.attempt": trace.placement.attempt,
                "tiflow.executor": trace.executor,
                "tiflow.outcome": trace.outcome,
            },
        )
        if trace.outcome in ("failed", "lost"):
            root.set_status(StatusCode.ERROR, trace.error)
        for (name, _), (start_ns, end_ns) in zip(trace.steps, pairwise(times_ns), strict=True):
            self._ids.span_id = trace.run_id if name == "run" else 0
            self._tracer.start_span(name, set_span_in_context(root), start_time=start_ns).end(end_ns)
        root.end(times_ns[-1])
