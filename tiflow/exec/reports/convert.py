"""Converts reports to the messages for the leader."""

from msgspec import msgpack

from tiflow.compat import wire
from tiflow.exec.agent.report_queue import PendingReport, ReportBatch
from tiflow.rpc import tiflow_pb2 as pb

_encode = msgpack.Encoder().encode


def events(batch: ReportBatch) -> pb.Events:
    return pb.Events(seq=batch.seq, events=map(event, batch.reports), may_wait=batch.may_wait)


def event(report: PendingReport) -> pb.TaskEvent:
    """Convert a report to its message for the leader. Raises ValueError if a number is out of range."""
    message = pb.TaskEvent(
        fence=report.fence,
        start=report.start,
        stop=report.stop,
        cause=report.cause,
        results=b"" if report.results is None else _encode(report.results),
        exception=b"" if report.exception is None else _encode(report.exception),
        error=report.error,
        exit_code=report.exit_code,
        final=report.final,
        retry_after_ms=report.retry_after_ms,
        step=report.step,
        log_ends=_encode(report.log_ends) if report.log_ends else b"",
        run_us=report.run_us,
        cpu_us=report.cpu_us,
        memory_bytes=report.memory_bytes,
    )
    return wire.with_kind(message)
