"""The part of the shared memory that tells the agent which step a workflow is running, and for how long.

The worker writes it, and the agent reads it. `tiflow.exec.agent.local_steps` explains why they need no lock.
"""

import mmap

from msgspec import msgpack

from tiflow.exec.agent.local_steps import TimedStep
from tiflow.exec.linux.procs import boot_ns
from tiflow.spec.model import Millis
from tiflow.spec.steps import SHOWN_AFTER_MS, RunningStep, StepRequest, StepSpec

#: words of the shared memory; `main` lists the others
STEP = 15  #: the step that is to blame if the process dies, or 0
SINCE_NS = 25  #: when that step began, CLOCK_BOOTTIME; 0 once it has ended. It is written last, and read first
TIMEOUT_MS = 26  #: the time limit of that step; 0 for none
SPEC_BYTES = 27  #: the size of its `StepSpec`, which ends where the shared memory ends

_encode = msgpack.Encoder().encode
_decode_spec = msgpack.Decoder(StepSpec).decode


class StepClock:
    def __init__(self, memory: mmap.mmap, words: memoryview) -> None:
        self._memory = memory
        self._words = words
        self._announced_ns = 0  #: SINCE_NS of the last step that `announcement` has returned

    def set(self, spec: StepSpec | None, timeout_ms: Millis = 0) -> None:
        """See `running.WorkflowHost.clock_step`."""
        if spec is None:
            self._words[SINCE_NS] = 0
            return
        data = _encode(spec)
        self._memory[-len(data) :] = data
        self._words[SPEC_BYTES] = len(data)
        self._words[TIMEOUT_MS] = timeout_ms
        self._words[SINCE_NS] = boot_ns()

    # ---- in the agent, which must expect that a task has overwritten the memory

    @property
    def marked_step(self) -> int:
        return self._words[STEP] & 0xFFFFFFFF

    def timed_step(self) -> TimedStep | None:
        """Return the running step if it has a time limit."""
        since_ns = self._words[SINCE_NS]
        number, timeout_ms = self.marked_step, self._words[TIMEOUT_MS]
        if not (since_ns and number and timeout_ms):
            return None
        return TimedStep(number, since_ns / 1e9, timeout_ms / 1_000)

    def announcement(self) -> bytes:
        """Return a request that lets the leader show a step that lasts, once for each step; otherwise b""."""
        since_ns = self._words[SINCE_NS]
        if not since_ns or since_ns <= self._announced_ns:
            return b""
        run_us = (boot_ns() - since_ns) // 1_000
        if run_us < 1_000 * SHOWN_AFTER_MS:
            return b""
        self._announced_ns = since_ns
        try:
            spec = _decode_spec(self._memory[-self._words[SPEC_BYTES] :])
        except (ValueError, RecursionError):
            return b""
        return _encode(StepRequest(is_told=True, running=RunningStep(spec, run_us)))
