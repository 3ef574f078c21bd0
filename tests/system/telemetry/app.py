"""An app that writes its spans and its counters to the directory OUT, through buffers as in production."""

import asyncio
import json
import logging
import os
import threading
import time
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial

import prometheus_client
from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import MetricExporter, PeriodicExportingMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter

import tiflow
import tiflow.opentelemetry

HOUR_MS = 3_600_000  # so only a flush exports anything
IMPORTED_BY = os.getpid()
request_id = ContextVar("request_id", default="")
workflow = partial(tiflow.workflow, keep_warm="1s")  # a worker flushes when it ends


def write(name, /, **fields):
    while os.path.exists(f"{os.environ['OUT']}/down") and name != "records":
        time.sleep(0.05)
    with open(f"{os.environ['OUT']}/{name}", "a") as file:
        file.write(json.dumps(fields) + "\n")


class Spans(SpanExporter):
    def export(self, spans):
        for span in spans:
            ids = {"trace": f"{span.context.trace_id:032x}", "id": span.context.span_id}
            ids |= {
                "parent": span.parent and span.parent.span_id,
                "links": [one.context.span_id for one in span.links],
            }
            times = {"start": span.start_time, "end": span.end_time}
            write("spans", name=span.name, error=span.attributes.get("error.type"), **ids, **times)


class Counts(MetricExporter):
    def export(self, metrics_data, **_):
        for resource in metrics_data.resource_metrics:
            instance = resource.resource.attributes["service.instance.id"]
            for metric in (metric for scope in resource.scope_metrics for metric in scope.metrics):
                write("counts", name=metric.name, instance=instance, value=metric.data.data_points[0].value)

    def force_flush(self, **_):
        return True

    def shutdown(self, **_):
        pass


class Records(logging.Handler):
    def emit(self, record):
        write("records", job=tiflow.current().job_id, text=record.getMessage(), request_id=request_id.get())


class RequestId(tiflow.Middleware):
    @contextmanager
    def around_workflow(self, run):
        token = request_id.set(run.headers.get("request-id", ""))
        try:
            yield
        finally:
            request_id.reset(token)
            if "break-hook" in run.headers:
                raise OSError("the hook is broken")


tracer = trace.get_tracer("library")  # before the provider exists
provider = TracerProvider(shutdown_on_exit=False)
provider.add_span_processor(BatchSpanProcessor(Spans(), schedule_delay_millis=HOUR_MS))
trace.set_tracer_provider(provider)
metrics.set_meter_provider(MeterProvider([PeriodicExportingMetricReader(Counts(), HOUR_MS)], shutdown_on_exit=False))
tiflow.use(tiflow.opentelemetry.Tracing())
tiflow.use(RequestId())
log = logging.getLogger("app")
log.addHandler(Records())
logging.getLogger("tiflow.task").addHandler(Records())
calls = metrics.get_meter("app").create_counter("calls")
exported_calls = prometheus_client.Counter("calls", "The calls of `count`.")


@tiflow.task(recycle_after=3)
def count(_=None):
    calls.add(1)
    exported_calls.inc()
    readers = [thread for thread in threading.enumerate() if "MetricReader" in thread.name]
    return os.getpid() != IMPORTED_BY and len(readers) == 1


@tiflow.task
def echo(value):
    assert not tiflow.is_replaying()
    return value


@tiflow.task
def exits():
    raise SystemExit(0)


@tiflow.task(batch_size=2, batch_wait="1h")
def pair(items):
    return [LookupError() if item == "bad" else item for item in items]


@workflow()
def gate():
    return tiflow.signal("go").result()


@workflow()
def child():
    return echo(1)


@workflow(cron="30 2 1 1 *")
def nightly():
    tiflow.uuid()
    echo(1)
    echo.options(name="renamed").submit(2).result()
    child.submit().result()
    echo.start(3).result()


@workflow()
async def approval(round=0):
    with tracer.start_as_current_span("whole"):
        with tracer.start_as_current_span("before"):
            await echo(1)
        with tracer.start_as_current_span("wait"):
            answer = await tiflow.signal("go")
    if answer == "fail":
        raise LookupError(answer)
    if not round:
        tiflow.continue_as_new(1)


@workflow()
def waits_for_an_earlier_future():
    answer = tiflow.signal("go")
    if not tiflow.is_replaying():
        tracer.start_span("once").end()
    with tracer.start_as_current_span("wait"):
        tracer.start_span("inside").end()
        answer.result()


@workflow()
def loop_over_futures():
    futures = [gate.options(id=f"{tiflow.current().job_id}-{number}").submit() for number in range(3)]
    for number, future in enumerate(futures):
        log.info("before %s", number)
        future.result()
    log.info("end")


@workflow()
async def async_branches():
    async def branch(number):
        log.info("before %s", number)
        await gate.options(id=f"{tiflow.current().job_id}-{number}").submit()
        log.info("after %s", number)

    await asyncio.gather(*map(branch, range(3)))


@workflow()
def many_waits(round=0):
    log.info("round %s", round)
    if round:
        return
    answer = tiflow.signal("go")
    with suppress(TimeoutError):
        answer.result(timeout=0.2)
    log.info("timed out")
    echo(1)
    log.info("after a step")
    thread = threading.Thread(target=copy_context().run, args=(lambda: seen.append(tiflow.is_replaying()),))
    seen = []
    thread.start()
    thread.join()
    assert seen == [False]
    answer.result()
    log.info("answered")
    tiflow.signal("go").result()
    tiflow.continue_as_new(1)


@workflow()
def crashes_once(mark):
    tiflow.signal("go").result()
    echo(1)
    tiflow.now()
    if not os.path.exists(mark):
        os.mkdir(mark)
        os._exit(1)
    log.info("after the crash")


@workflow()
def cleans_up():
    log.info("before")
    try:
        tiflow.signal("go").result()
    except tiflow.errors.Canceled:
        log.info("cleaning up")
        raise


@workflow()
def differs(mark):
    with tracer.start_as_current_span("open"):
        echo(os.path.exists(mark))
        tiflow.signal("go").result()


@workflow()
def waits_twice():
    for _ in range(2):
        log.info("%s", os.getpid())
        tiflow.signal("go").result()
