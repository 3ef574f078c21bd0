"""Measures the CPU, memory and GPU usage of running attempts. The next heartbeat sends the sample to the leader."""

import asyncio
import os
import time
from collections.abc import Iterator
from itertools import islice

import structlog

from tiflow.daemon.eventloop import next_round
from tiflow.exec.agent.gpu_choice import load_of
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.gpus import Card, Measured, measure
from tiflow.exec.linux.usage import Reading, Share, read_trees
from tiflow.exec.run.driver import RunningTasks
from tiflow.exec.run.runner import AgentRunner
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.views.usage import ATTEMPTS_MAX, SAMPLE_AGE_S_MAX

SAMPLE_S = 2.0
IDLE_SAMPLE_S = 20.0  #: sampling interval while the executor runs nothing
IDLE_CORES = 0.05
CPU_SHARE_MAX = 0.01  #: fraction of a core; with much memory or many processes, sampling slows down to stay below it

log = structlog.get_logger()


class Sampler:
    """Periodically measures the CPU, memory and GPU usage of the running attempts.

    CPU usage is the difference between two readings, so only attempts that were running at both readings are
    measured. Shorter attempts count only toward the usage of the whole executor."""

    def __init__(self, context: ExecutorContext, runner: AgentRunner) -> None:
        self._supervisor = context.supervisor
        self._agent = context.agent
        self._gpus = context.gpus
        self._runner = runner
        self._usage = context.usage
        self._readings: dict[int, Reading] = {}  #: readings of the previous sample, by pid
        self._shares: dict[int, Share] = {}  #: see `read_trees`
        self._running: dict[str, list[RunningTasks]] = {}  #: tasks running at the previous sample, by token

    async def run(self) -> None:
        """Take samples until canceled."""
        while True:
            cost_s = 0.0
            try:
                cost_s = await self._sample()
            except Exception:  # a missing sample must not stop the executor and its tasks
                log.exception("metrics_failed", throttle="metrics")
            until_s = time.monotonic() + min(cost_s / CPU_SHARE_MAX, SAMPLE_AGE_S_MAX / 2)
            idle_until_s = time.monotonic() + IDLE_SAMPLE_S
            ended = sum(self._agent.report_queue.totals.values())
            await asyncio.sleep(SAMPLE_S / 2)  # the clock of CPU time is too coarse for a shorter interval
            await next_round(SAMPLE_S)
            while time.monotonic() < until_s or (time.monotonic() < idle_until_s and self._is_idle(ended)):
                await next_round(SAMPLE_S)

    def _is_idle(self, ended: int) -> bool:
        """Whether the executor is idle. `ended` is the number of attempts that had ended at the last sample."""
        newest = self._usage.newest
        if newest is None or newest.cpu_cores > IDLE_CORES or self._running:
            return False
        return not self._agent.slots.busy and ended == sum(self._agent.report_queue.totals.values())

    async def _sample(self) -> float:
        """Take a sample, and return the CPU time that sampling used."""
        running: dict[str, list[RunningTasks]] = {}
        for batch in self._runner.drivers.running_tasks():
            running.setdefault(batch.process.token, []).append(batch)
        pids = await self._supervisor.pids()
        root = self._supervisor.pid
        readings, of_cards, cost_s = await asyncio.to_thread(_timed_read, root, self._shares, self._gpus.cards)
        if root in readings and root in self._readings:
            attempts = islice(self._attempts(running, pids, readings), ATTEMPTS_MAX)
            cpu_cores = _cores(self._readings[root], readings[root])
            memory_bytes, gpus = readings[root].memory_bytes, self._devices(of_cards)
            self._usage.put(pb.Usage(cpu_cores=cpu_cores, memory_bytes=memory_bytes, attempts=attempts, gpus=gpus))
        self._readings, self._running = readings, running
        return cost_s

    def _devices(self, of_cards: dict[Card, Measured]) -> Iterator[pb.GpuUsage]:
        load = load_of(holder.share for holder in self._agent.slots.holders().values())
        for device in self._gpus.devices:
            usage = pb.GpuUsage(device=device, requested=load[device])
            card = self._gpus.card_of(device)
            if card:
                memory_bytes, busy_percent = of_cards[card]
                usage.MergeFrom(pb.GpuUsage(memory_bytes=memory_bytes, busy_percent=busy_percent))
                usage.model, usage.memory_total_bytes = card.model, card.memory_bytes
            yield usage

    def _attempts(
        self, running: dict[str, list[RunningTasks]], pids: dict[str, int], readings: dict[int, Reading]
    ) -> Iterator[pb.AttemptUsage]:
        for token, batches in sorted(running.items(), key=lambda item: len(item[1])):  # shared calls are cut first
            pid = pids.get(token, 0)
            if pid not in readings or pid not in self._readings:
                continue
            cpu_cores = _cores(self._readings[pid], readings[pid])
            calls = sum(len(batch.indexes) for batch in batches)
            before = {(one.run.number, index) for one in self._running.get(token, ()) for index in one.indexes}
            for run, indexes, _ in batches:
                if (run.number, indexes[0]) in before:
                    yield pb.AttemptUsage(
                        fence=run.assignment.fence,
                        start=indexes[0],
                        stop=indexes[-1] + 1,
                        cpu_cores=cpu_cores,
                        memory_bytes=readings[pid].memory_bytes,
                        calls=calls,
                        gpus=run.devices,
                    )


def _timed_read(
    root: int, shares: dict[int, Share], cards: tuple[Card, ...]
) -> tuple[dict[int, Reading], dict[Card, Measured], float]:
    began_s = time.thread_time()
    of_cards = measure(cards) if cards else {}
    return read_trees(root, shares), of_cards, time.thread_time() - began_s


def _cores(before: Reading, after: Reading) -> float:
    """Return the number of cores used between two readings.

    The CPU time drops if a process exits and its parent does not wait for it. It jumps if the earlier reading missed
    a process."""
    cores = (after.cpu_s - before.cpu_s) / (after.at_s - before.at_s)
    return min(max(0.0, cores), os.cpu_count() or 1)
