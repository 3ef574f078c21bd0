"""Converts task events from executors to log commands. The events are validated and limited in size."""

from msgspec import convert, msgpack

from tiflow.base.counting import array_length
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.admission import BOUNDS
from tiflow.sched.state.commands import TaskEvent
from tiflow.spec.failures import cut
from tiflow.spec.model import (
    AMOUNT_MAX,
    DURABLE_INLINE_BYTES_MAX,
    ERROR_CHARS_MAX,
    EXECUTOR_FAULT,
    KEPT_TEXT_CHARS_MAX,
    BatchResult,
    Blob,
    KeptResult,
    Result,
    decode_exception,
    decode_results,
)

_decode_batch = msgpack.Decoder(tuple[BatchResult, ...]).decode


def task_event(event: pb.TaskEvent) -> TaskEvent:
    """Convert an event. Unreadable results count as a failure, since another attempt may succeed elsewhere."""
    if event.results and (problem := _results_problem(event)):
        error = f"its executor reported results that cannot be read: {problem}"
        return TaskEvent(
            event.placement,
            event.start,
            event.stop,
            "failed",
            error=error[:ERROR_CHARS_MAX],
            exit_code=EXECUTOR_FAULT,
        )
    return TaskEvent(
        placement=event.placement,
        start=event.start,
        stop=event.stop,
        kind=event.kind,
        results=event.results,
        exception=event.exception if _is_valid_exception(event.exception) else b"",
        error=event.error and cut(event.error[:ERROR_CHARS_MAX]),
        exit_code=event.exit_code,
        final=event.final,
        step=event.step,
        run_ms=event.run_us // (1_000 * max(1, event.stop - event.start)),
        cpu_us=min(event.cpu_us, AMOUNT_MAX),
        memory_bytes=min(event.memory_bytes, AMOUNT_MAX),
    )


def _results_problem(event: pb.TaskEvent) -> str:
    """Return what is wrong with the results of an event; "" if they are valid."""
    tasks = event.stop - event.start
    results = array_length(event.results)
    if results > BOUNDS.placement_tasks_max:  # too expensive to decode
        return f"{results} results for at most {BOUNDS.placement_tasks_max} tasks"
    try:
        results = len(_decode_batch(event.results)) if results > 1 else _count_single(event.results)
    except ValueError as error:
        return str(error)
    return "" if results == tasks else f"{results} results for {tasks} tasks"


def _count_single(data: bytes) -> int:
    """Raises ValueError."""
    results = decode_results(data)
    for result in results:
        _check_blob(result)
    return len(results)


def _is_valid_exception(data: bytes) -> bool:
    if not 0 < len(data) <= 2 * DURABLE_INLINE_BYTES_MAX + 4 * KEPT_TEXT_CHARS_MAX:
        return False
    try:
        _check_blob(decode_exception(data))
    except ValueError:
        return False
    return True


def _check_blob(result: Result) -> None:
    """Raises ValueError. The archive could not read back the name of a blob that is invalid."""
    if isinstance(result, KeptResult) and result.is_blob:
        convert(result.blob, Blob)
