"""The rule that decides when a worker process is replaced: after a number of calls, or when it leaks memory.

A leak differs from a cache in that it repeats. So two increases of memory are excused for each function: the first,
which includes its imports, and the largest of the later ones, which may be a model that was loaded on demand. All
other growth counts as leaked. The rule is the same for plain calls and for async calls that share their process.
"""

CALLS_MAX = 100_000  #: for tasks without `recycle_after`


class Lifetime:
    """What is left of the life of a process. It begins no further call once `calls_left` is 0 or it `is_leaking`."""

    def __init__(self, recycle_after: int, growth_bytes_max: int) -> None:
        self.calls_left = recycle_after or CALLS_MAX
        #: While calls are running, this is only a suspicion, because the memory may belong to these calls. The
        #: process lets them end, and the measurement after the last one decides.
        self.is_leaking = False
        self.largest_growth: dict[str, int] = {}  #: in bytes, by measured function; the first growth is left out
        self._growth_bytes_max = growth_bytes_max  #: 0: unlimited
        self._resident_bytes = 0  #: at the last measurement
        self._leaked_bytes = 0  #: negative if excused memory was freed
        self._in_use_bytes = 0  #: the most memory that running calls have turned out to need, after a suspicion

    def measure(self, function: str, resident_bytes: int, *, is_idle: bool) -> None:
        """Update `is_leaking` after a call of `function`. `is_idle` means that no other call is running."""
        if self.is_leaking and not is_idle:
            return
        growth_bytes = resident_bytes - self._resident_bytes
        self._resident_bytes = resident_bytes
        if self.is_leaking:
            self._in_use_bytes = max(self._in_use_bytes, -growth_bytes)

        if function not in self.largest_growth:
            self.largest_growth[function] = 0
            self._leaked_bytes += min(growth_bytes, 0)
        elif growth_bytes > self.largest_growth[function]:
            self._leaked_bytes += self.largest_growth[function]
            self.largest_growth[function] = growth_bytes
        else:
            self._leaked_bytes += growth_bytes

        leaked_bytes = self._leaked_bytes
        if not is_idle:
            leaked_bytes -= self._in_use_bytes
        self.is_leaking = 0 < self._growth_bytes_max < leaked_bytes
