"""Decides whether a member is stuck.

Time is counted in ticks of the agent, not read from a clock. So a pause of the agent or of the whole machine does not
make healthy members look stuck.
"""

from tiflow.exec.worker.member_protocol import HEARTBEAT_S

START_TIMEOUT_S = 300.0  #: time until the first heartbeat, in which the job type is imported
LAST_S = 5.0  #: time until the kill, after `give_up` was called


class Liveness:
    """The liveness of one attempt. It is shown as stuck after half its timeout, and killed after the full timeout."""

    def __init__(self) -> None:
        self._timeout_s = START_TIMEOUT_S  #: 0: unlimited
        self._silent_s = 0.0
        self._has_started = False
        self._given_up: str | None = None  #: once set, the final value of `stuck`

    def beat(self, timeout_s: float) -> None:
        """Record a heartbeat."""
        if self._given_up is None:
            self._timeout_s = max(timeout_s, 4 * HEARTBEAT_S) if timeout_s > 0 else 0
            self._silent_s, self._has_started = 0.0, True

    def give_up(self, reason: str) -> None:
        """Expire the attempt soon, whatever it sends. `reason` is "" if it has ended and only needs to exit."""
        if self._given_up is None:
            self._given_up, self._timeout_s, self._silent_s = reason and f"stuck: {reason}", LAST_S, 0.0

    def tick(self) -> None:
        """Record that HEARTBEAT_S has passed."""
        self._silent_s += HEARTBEAT_S

    @property
    def stuck(self) -> str:
        """Why the attempt is stuck; "": it is not."""
        if self._given_up is not None:
            return self._given_up
        if not 0 < self._timeout_s / 2 < self._silent_s:
            return ""
        if not self._has_started:
            return f"stuck: the import of its job type has taken {self._silent_s:g} s"
        return f"stuck: no heartbeat for {self._silent_s:g} s; run blocking calls with asyncio.to_thread"

    @property
    def expired(self) -> bool:
        """Whether the process must be killed."""
        return 0 < self._timeout_s <= self._silent_s
