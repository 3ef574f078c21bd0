"""What an executor has measured of its running tasks (see `tiflow.exec.run.usage_sampler`).

Like progress, usage is not replicated. A sample arrives with a heartbeat, replaces the previous one, and is lost with
its session. It stays a protobuf message until someone reads it, so 1,000 executors cost the leader almost nothing.
"""

import time
from collections.abc import Iterable, Iterator
from functools import cached_property

from msgspec.structs import replace

from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.model import AMOUNT_MAX
from tiflow.views.usage import ATTEMPTS_MAX, SAMPLE_AGE_S_MAX, GpuUsage, Usage

CORES_MAX = 1e6
GPUS_MAX, NAME_CHARS_MAX = 128, 100


class Sample:
    def __init__(self, message: pb.Usage | None = None) -> None:
        """Keep an executor's usage report. If the report is missing or invalid, the usage is unknown."""
        if message is not None and not (_is_valid(message) and len(message.attempts) <= ATTEMPTS_MAX):
            message = None
        self._message = message
        self._until_s = time.monotonic() + SAMPLE_AGE_S_MAX

    def of_executor(self, requested: dict[str, int], tasks: int) -> Usage | None:
        """Return the executor's total usage, or None if unknown. `requested` sums the resources of its tasks."""
        if self._message is None or time.monotonic() > self._until_s:
            return None
        return _usage(self._message, requested, tasks=tasks, share=1)

    def gpus(self) -> tuple[GpuUsage, ...] | None:
        if self._message is None or time.monotonic() > self._until_s:
            return None
        return tuple(map(_gpu, self._message.gpus[:GPUS_MAX]))

    def of_tasks(
        self, fence: int, first: int, left: int, resources: dict[str, int], indexes: range
    ) -> Iterator[Usage]:
        """Yield the usage of the tasks with these indexes that were measured and have not ended.

        Args:
            first: The index of the lease's first task.
            left: The bit set `Lease.left`.
        """
        if time.monotonic() > self._until_s:
            return
        for attempt in self._by_fence.get(fence, ()):
            start = max(attempt.start, indexes.start, first) - first
            stop = min(attempt.stop, indexes.stop, first + left.bit_length()) - first
            if start < stop and _is_valid(attempt):
                tasks = ((left & ((1 << stop) - 1)) >> start).bit_count()
                if tasks:
                    usage = _usage(attempt, resources, tasks=tasks, share=tasks / max(tasks, attempt.calls))
                    if attempt.gpus:
                        usage = replace(usage, gpus=tuple(one[:NAME_CHARS_MAX] for one in attempt.gpus[:GPUS_MAX]))
                    yield usage

    @cached_property
    def _by_fence(self) -> dict[int, list[pb.AttemptUsage]]:
        found: dict[int, list[pb.AttemptUsage]] = {}
        if self._message is not None:
            for attempt in self._message.attempts:
                found.setdefault(attempt.fence, []).append(attempt)
        return found


def total_used(samples: Iterable[Sample]) -> tuple[float, int]:
    """Return the cores and the bytes that executors use together. This is cheap enough for each scrape."""
    now_s, cpu_cores, memory_bytes = time.monotonic(), 0.0, 0
    for sample in samples:
        if sample._message is not None and now_s <= sample._until_s:
            cpu_cores += sample._message.cpu_cores
            memory_bytes += sample._message.memory_bytes
    return round(cpu_cores, 6), memory_bytes


def _is_valid(measured: pb.Usage | pb.AttemptUsage) -> bool:
    return 0 <= measured.cpu_cores <= CORES_MAX and measured.memory_bytes <= AMOUNT_MAX


def _gpu(reported: pb.GpuUsage) -> GpuUsage:
    return GpuUsage(
        reported.device[:NAME_CHARS_MAX],
        reported.requested,
        reported.model[:NAME_CHARS_MAX],
        reported.busy_percent if reported.HasField("busy_percent") else None,
        reported.memory_bytes if reported.HasField("memory_bytes") else None,
        reported.memory_total_bytes or None,
    )


def _usage(measured: pb.Usage | pb.AttemptUsage, requested: dict[str, int], *, tasks: int, share: float) -> Usage:
    return Usage(
        round(measured.cpu_cores * share, 6),
        round(measured.memory_bytes * share),
        round(requested.get("cpu", 0) / 1_000 * share, 6),
        round(requested.get("memory", 0) * share),
        tasks,
    )
