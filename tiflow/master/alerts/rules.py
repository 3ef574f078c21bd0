"""Decides which findings a destination is told, and when. All times are in seconds, on any steady clock."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from tiflow.master.alerts.findings import Finding, Key
from tiflow.sched.state.access import Told

SETTLE_S = 60.0  #: a condition must last, or be over, for this long, so that restarts alert nobody
TAKEOVER_S = 180.0  #: a new leader may need this long to find a problem again, such as data with too few copies
GATHER_S = 10.0  #: a message waits this long for further findings
REPEAT_S = 3_600.0  #: pause before a problem that has grown is announced again
#: Pause before the return of a failure is announced, or the end of a condition that had returned. It doubles with
#: each return, up to `REPEAT_S`. So the last word about a condition that comes and goes is that it needs attention.
RETURN_S = 300.0
QUIET_S = 600.0  #: an event has ended only after this time, because a job is not listed while its retry runs
BURST, PACE_S = 3, 900.0  #: a destination receives this many messages at once, and then one in this time
INFRASTRUCTURE_PACE_S = 60.0
RETRY_S, RETRY_S_MAX = 10.0, 300.0  #: pauses after failed deliveries
TRACKED_MAX = 10_000  #: problems that are remembered, and findings that wait for their delivery


@dataclass(slots=True)
class _Tracked:
    """When a problem was seen, and when it was announced to a destination."""

    since_s: float  #: start of its current appearance
    seen_s: float  #: time of the last reading that had it
    critical_since_s: float = inf
    absent_since_s: float = inf  #: since when the readings have shown that it is over
    announced_s: float = -inf
    told: Told | None = None  #: None if the destination does not know of it, or knows that it has ended
    announcements: int = 0  #: the number of its appearances that were announced


class Announcements:
    """Decides what is sent in one lane of an alert destination, and when. Call `observe` with each reading of the
    status, send what `due` returns, and report the outcome with `delivered` or `failed`."""

    def __init__(self, pace_s: float, inherited: Iterable[Told] = (), now_s: float = 0) -> None:
        self._pace_s = pace_s
        self._tracked = {  #: the least recently seen first
            one.key: _Tracked(now_s, now_s, announced_s=now_s, told=one, announcements=1) for one in inherited
        }
        self._observed_s = -inf
        self._unconfirmed = set(self._tracked)  #: the problems that only earlier leaders have seen
        #: A finding stays here until it is delivered, even if its problem ends in the meantime.
        self._unsent: dict[Key, Finding] = {}
        self._ended: list[Told] = []
        self._send_at_s = -inf
        self._paced_s = -inf  #: when the messages so far would have ended if each had taken `pace_s`
        self._retry_s = RETRY_S

    def told(self) -> list[Told]:
        return [one.told for one in self._tracked.values() if one.told]

    def observe(
        self,
        findings: Iterable[Finding],
        now_s: float,
        is_unknown: Callable[[Key], bool] = lambda key: False,
        acknowledged: Callable[[Finding], int] = lambda finding: 0,
    ) -> None:
        """Take a reading. `is_unknown` says whether the reading may lack a problem that goes on, and `acknowledged`
        returns the growth up to which a failure is acknowledged."""
        was_idle = not self._unsent and not self._ended
        for finding in findings:
            tracked = self._track(finding, now_s, acknowledged(finding))
            has_room = len(self._unsent) < TRACKED_MAX or finding.is_critical  # otherwise it is still news later
            if finding.key in self._unsent or (has_room and _is_news(finding, tracked, now_s)):
                self._unsent[finding.key] = finding
        self._unsent = {key: one for key, one in self._unsent.items() if not 0 < one.growth <= acknowledged(one)}
        self._review_absent(now_s, is_unknown)
        if was_idle:
            self._send_at_s = now_s + GATHER_S

    def due(self, now_s: float) -> tuple[list[Finding], list[Told]]:
        """Return the findings and the ends to send now, if any. A critical finding is exempt from the rate limit."""
        findings = list(self._unsent.values())
        has_room = now_s >= self._paced_s - (BURST - 1) * self._pace_s
        if now_s >= self._send_at_s and (has_room or any(one.is_critical for one in findings)):
            return findings, self._ended
        return [], []

    def closed_by(self, findings: Sequence[Finding], ended: Sequence[Told]) -> set[str]:
        """Return the incidents that have no problem left once a message is delivered."""
        told, leaving = self.told(), {one.key for one in findings} | {one.key for one in ended}
        return {one.incident for one in told if one.incident} - {
            one.incident for one in told if one.key not in leaving
        }

    def delivered(self, findings: Sequence[Finding], ended: Sequence[Told], now_s: float, incident: str = "") -> None:
        for finding in findings:
            self._unsent.pop(finding.key, None)
            tracked = self._tracked.setdefault(finding.key, _Tracked(now_s, now_s))
            if tracked.told is None:
                tracked.announcements += 1
            tracked.announced_s, tracked.told = now_s, replace(finding.as_told(), incident=incident)
        for told in ended:
            self._tracked[told.key].told = None
        self._ended = []
        self._paced_s = min(max(self._paced_s, now_s) + self._pace_s, now_s + BURST * self._pace_s)
        self._retry_s = RETRY_S

    def failed(self, now_s: float) -> None:
        self._send_at_s = now_s + self._retry_s
        self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)

    def _track(self, finding: Finding, now_s: float, acknowledged: int) -> _Tracked:
        tracked = self._tracked.pop(finding.key, None)
        if tracked is None or (tracked.told and 0 < tracked.told.growth <= acknowledged):
            tracked = _Tracked(now_s, now_s)
        if tracked.seen_s < self._observed_s:
            tracked.since_s, tracked.critical_since_s = now_s, inf
        tracked.critical_since_s = min(tracked.critical_since_s, now_s) if finding.is_critical else inf
        tracked.seen_s, tracked.absent_since_s = now_s, inf
        self._tracked[finding.key] = tracked
        self._unconfirmed.discard(finding.key)
        return tracked

    def _review_absent(self, now_s: float, is_unknown: Callable[[Key], bool]) -> None:
        """Find the problems that have ended, and forget the problems that ended long ago."""
        self._ended, self._observed_s = [], now_s
        for key, tracked in list(self._tracked.items()):
            if tracked.seen_s == now_s or key in self._unsent:
                continue
            unseen_s = now_s - tracked.seen_s
            if tracked.told is None or not tracked.told.summary:
                if unseen_s >= QUIET_S:
                    tracked.told = None
                if unseen_s >= 2 * REPEAT_S or len(self._tracked) > TRACKED_MAX:
                    del self._tracked[key]
            elif is_unknown(key):
                tracked.absent_since_s = inf
            else:
                tracked.absent_since_s = min(tracked.absent_since_s, now_s)
                needed_s = TAKEOVER_S if key in self._unconfirmed else SETTLE_S
                if now_s - tracked.absent_since_s >= max(needed_s, _pause_s(tracked.announcements - 1)):
                    self._ended.append(tracked.told)


def _is_news(finding: Finding, tracked: _Tracked, now_s: float) -> bool:
    silent_s = now_s - tracked.announced_s
    if tracked.told is not None:
        has_worsened = not tracked.told.is_critical and now_s - tracked.critical_since_s >= SETTLE_S
        return has_worsened or (finding.growth > tracked.told.growth and silent_s >= REPEAT_S)
    if finding.is_event:
        return silent_s >= _pause_s(tracked.announcements)
    return now_s - tracked.since_s >= SETTLE_S


def _pause_s(returns: int) -> float:
    if not returns:
        return 0
    return min(RETURN_S * 2.0 ** min(returns - 1, 10), REPEAT_S)
