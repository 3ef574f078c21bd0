"""Decides which findings a destination is told, and when. All times are in seconds, on any steady clock."""

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from math import inf

from tiflow.master.alerts.findings import Finding

SETTLE_S = 60.0  #: a condition must last this long, so that restarts and elections alert nobody
GATHER_S = 10.0  #: a message waits this long for further findings
REPEAT_S = 3_600.0  #: pause before a problem that has grown is announced again
#: Pause between the announcements of a problem and of its return. It doubles with each return, up to `REPEAT_S`.
RETURN_S = 300.0
QUIET_S = 600.0  #: an event has ended only after this time, because a job is not listed while its retry runs
BURST, PACE_S = 3, 900.0  #: a destination receives this many messages at once, and then one in this time
RETRY_S, RETRY_S_MAX = 10.0, 300.0  #: pauses after failed deliveries
TRACKED_MAX = 10_000  #: problems that are remembered, and findings that wait for their delivery


@dataclass(slots=True)
class _Tracked:
    """When a problem was seen, and when it was announced to a destination."""

    since_s: float  #: start of its current appearance
    seen_s: float  #: time of the last reading that had it
    announced_s: float = -inf
    growth: int = 0  #: `Finding.growth` when it was announced
    is_announced: bool = False  #: whether its current appearance was announced
    announcements: int = 0  #: the number of its appearances that were announced


class Announcements:
    """Decides which findings are sent to one alert destination, and when. Call `observe` with each reading of the
    status, send what `due` returns, and report the outcome with `delivered` or `failed`."""

    def __init__(self) -> None:
        self._tracked: dict[Hashable, _Tracked] = {}  #: the least recently seen first
        self._observed_s = -inf
        #: A finding stays here until it is delivered, even if its problem ends in the meantime.
        self._unsent: dict[Hashable, Finding] = {}
        self._send_at_s = -inf
        self._paced_s = -inf  #: when the messages so far would have ended if each had taken `PACE_S`
        self._retry_s = RETRY_S

    def observe(self, findings: Iterable[Finding], now_s: float) -> None:
        for finding in findings:
            tracked = self._track(finding, now_s)
            if finding.key in self._unsent:
                self._unsent[finding.key] = finding
            elif _is_news(finding, tracked, now_s):
                self._announce(finding, tracked, now_s)
        self._observed_s = now_s
        self._forget(now_s)

    def due(self, now_s: float) -> list[Finding]:
        """Return the findings to send now, if any. A critical finding is exempt from the rate limit."""
        if now_s < self._send_at_s:
            return []
        findings = list(self._unsent.values())
        has_room = now_s >= self._paced_s - (BURST - 1) * PACE_S
        if has_room or any(one.is_critical for one in findings):
            return findings
        return []

    def delivered(self, findings: Sequence[Finding], now_s: float) -> None:
        for finding in findings:
            del self._unsent[finding.key]
            if tracked := self._tracked.get(finding.key):
                tracked.announced_s, tracked.growth = now_s, finding.growth
        self._paced_s = min(max(self._paced_s, now_s) + PACE_S, now_s + BURST * PACE_S)
        self._retry_s = RETRY_S

    def failed(self, now_s: float) -> None:
        self._send_at_s = now_s + self._retry_s
        self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)

    def _track(self, finding: Finding, now_s: float) -> _Tracked:
        tracked = self._tracked.pop(finding.key, None) or _Tracked(now_s, now_s)
        was_absent = tracked.seen_s < self._observed_s
        if was_absent and (not finding.is_event or now_s - tracked.seen_s >= QUIET_S):
            tracked.since_s, tracked.is_announced = now_s, False
        tracked.seen_s = now_s
        self._tracked[finding.key] = tracked
        return tracked

    def _announce(self, finding: Finding, tracked: _Tracked, now_s: float) -> None:
        if len(self._unsent) >= TRACKED_MAX and not finding.is_critical:
            return  # it is still news after the next delivery
        if not self._unsent:
            self._send_at_s = now_s + GATHER_S
        self._unsent[finding.key] = finding
        if not tracked.is_announced:
            tracked.is_announced = True
            tracked.announcements += 1

    def _forget(self, now_s: float) -> None:
        surplus = len(self._tracked) - TRACKED_MAX
        ended: list[Hashable] = []
        for key, tracked in self._tracked.items():
            is_recent = now_s - tracked.seen_s < REPEAT_S
            if tracked.seen_s == now_s or (is_recent and len(ended) >= surplus):
                break
            ended.append(key)
        for key in ended:
            del self._tracked[key]


def _is_news(finding: Finding, tracked: _Tracked, now_s: float) -> bool:
    silent_s = now_s - tracked.announced_s
    if tracked.is_announced:
        return finding.growth > tracked.growth and silent_s >= REPEAT_S
    if not finding.is_event and now_s - tracked.since_s < SETTLE_S:
        return False
    returns = min(tracked.announcements - 1, 10)
    return silent_s >= min(RETURN_S * 2.0**returns, REPEAT_S)
