"""The rule that decides when a worker process is replaced: after a number of calls, or when it has grown too large.

Nothing tells a leak from a cache, so growth alone is never a reason. A process is too large when it exceeds the
`memory` that its calls reserve, or the room that its executor has left. Even then, a replacement must gain something.
A new process would allocate again what the first call of each function has allocated, so only later growth counts.
"""

CALLS_MAX = 100_000  #: for tasks without `recycle_after`
#: A replacement must free this many bytes, and this fraction of the process. Any heap varies by smaller amounts.
GAIN_BYTES_MIN, GAIN_MIN = 16 << 20, 0.1


class Lifetime:
    """Decides when a worker is replaced. It begins no further call if `calls_left` is 0 or it `is_too_large`."""

    def __init__(self, recycle_after: int) -> None:
        self.calls_left = recycle_after or CALLS_MAX
        #: While calls are running, the memory may belong to these calls. The process then lets them end, and the
        #: measurement after the last one decides.
        self.is_too_large = False
        self._in_use_bytes = 0  #: the most memory that running calls have turned out to free in that way
        self._functions: set[str] = set()  #: the functions whose first call was measured
        self._resident_bytes = 0  #: at the last measurement
        self._reserved_bytes = 0  #: the largest reservation of a call so far
        self._grown_bytes = 0  #: the growth after the first calls
        self._unreserved_bytes = 0  #: the growth in calls without a reservation, which other calls do not answer for

    def measure(
        self, function: str, resident_bytes: int, reserved_bytes: int, room_bytes: int, *, is_idle: bool
    ) -> str:
        """Decide after a call whether the worker has grown too large. Return a line for the log if so, or "".

        Args:
            resident_bytes: The memory that the process does not share with others.
            reserved_bytes: The option `memory` of the call, or 0.
            room_bytes: The memory that the executor can spare for this process.
            is_idle: Whether no other call is running.
        """
        if self.is_too_large and not is_idle:
            return ""
        growth_bytes = resident_bytes - self._resident_bytes
        self._resident_bytes = resident_bytes
        self._reserved_bytes = max(self._reserved_bytes, reserved_bytes)
        if not reserved_bytes:
            self._unreserved_bytes = max(0, self._unreserved_bytes + growth_bytes)
        if function in self._functions or growth_bytes < 0:
            self._grown_bytes += growth_bytes
        self._functions.add(function)
        if self.is_too_large:
            self._in_use_bytes = max(self._in_use_bytes, -growth_bytes)

        self.is_too_large = False
        gain_bytes = self._grown_bytes
        if not is_idle:
            gain_bytes -= self._in_use_bytes
        if gain_bytes < max(GAIN_BYTES_MIN, GAIN_MIN * resident_bytes):
            return ""

        if reserved_bytes and resident_bytes - self._unreserved_bytes > self._reserved_bytes:
            reason = f"its calls reserve only {self._reserved_bytes >> 20} MiB; raise `memory`, or look for a leak"
        elif resident_bytes > max(room_bytes, self._reserved_bytes):
            reason = "the executor is short of memory; reserve enough with `memory`, or look for a leak"
        else:
            return ""
        self.is_too_large = True
        verdict = "will be replaced" if is_idle else "takes no new calls"
        return f"tiflow: this worker process {verdict}: it has grown to {resident_bytes >> 20} MiB, and {reason}\n"
