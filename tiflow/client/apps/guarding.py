"""Watches a new version, and rolls it back if it breaks a function. See `Apps.deploy`, and decisions/guard.md."""

import time
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from math import log

from msgspec.structs import replace

from tiflow.base.durations import duration_ms
from tiflow.base.terminal import span
from tiflow.client.apps import failure_rates, rollback
from tiflow.client.apps.failed_jobs import retry_failed_jobs
from tiflow.client.cluster.services import AnyClient
from tiflow.client.display.progress_bar import ProgressBar
from tiflow.errors import FailedPrecondition, InvalidArgument, TiflowError
from tiflow.rpc.api.apps import FirstAttempts, GetApp, GetFirstAttempts, VersionHealth
from tiflow.spec import names
from tiflow.spec.model import DAY_MS
from tiflow.views.apps import INSTALLED_CODE, AppInfo, Deployment, GuardResult

POLL_S = 0.5
REPORT_S = 30.0  #: without a terminal, the time between two lines of progress
RESTORED_S_MAX = 60.0
CALLS_MIN = 20  #: with fewer calls, a version has not passed
_CERTAIN = log(100)  #: Wald's bound for the likelihood ratio, which ends the watch of the restored version
_NAMES_MAX = 5

_Counts = dict[str, FirstAttempts]


def checked_duration_s(guard: float | str | timedelta | None, *, retry_failed: bool) -> float:
    """Return how long to watch; 0 without a guard. Raises InvalidArgument."""
    if guard is None and retry_failed:
        raise InvalidArgument("retry_failed (--retry-failed): needs a guard, such as --guard 10m")
    return 0 if guard is None else duration_ms(guard, "guard", 1_000, DAY_MS) / 1_000


def guard(client: AnyClient, done: Deployment, watch_s: float, *, retry_failed: bool, progress: bool) -> GuardResult:
    """Raises the errors of a rollback, and Unavailable if the masters do not answer at the end."""
    if done.previous in ("", done.version):
        why = "the version has not changed" if done.previous else "there is no earlier version"
        return GuardResult("undecided", f"nothing was watched, because {why}")
    name = names.qualified(names.bare(done.name), done.project)
    app = rollback.patiently(client, GetApp(name))
    if (app.version, app.deploys[0].previous) != (done.version, done.previous):
        return _OVERTAKEN
    with ProgressBar(quiet=not progress) as bar:
        watch = _Guard(client, name, done, app, bar, progress)
        try:
            watch.check_way_back()
            found = watch.new_version(watch_s)
        except (TiflowError, KeyboardInterrupt) as error:
            error.add_note(
                f"the guard has ended, and version {done.version} stays; `tiflow app rollback {name}` undoes it"
            )
            raise
        if found.result != "rolled-back":
            return found
        try:
            restored = rollback.make_current(client, name, done.previous, app.revision, found.reason)
        except FailedPrecondition as error:
            if rollback.patiently(client, GetApp(name)).revision != app.revision:
                return _OVERTAKEN
            raise FailedPrecondition(f"{found.reason}, but {error}") from None
        watch.say(f"version {done.version} is withdrawn, and version {done.previous} is current again")
        before = watch.health(done.previous)
        restored = rollback.move_runs(client, name, restored, bar)
        if found.broken and watch.fails_alike(found.broken, before):
            return replace(found, rollback=restored, old_code_fails=True)
        if retry_failed:
            restored = retry_failed_jobs(
                client, name, restored, bar, functions=partial(watch.broken_in_the_end, found.broken)
            )
        return replace(found, rollback=restored)


_OVERTAKEN = GuardResult("undecided", "another deploy has come, so the guard has ended and changed nothing")


class _Guard:
    def __init__(
        self, client: AnyClient, name: str, done: Deployment, app: AppInfo, bar: ProgressBar, progress: bool
    ) -> None:
        self._client, self._name, self._done, self._revision = client, name, done, app.revision
        self._titles = {one.name: one.title or one.name for one in app.functions}
        self._bar, self._progress = bar, progress
        self._start = self.health(done.version)  # the version may have been current before
        self._new: _Counts = {}
        self._old = {
            function: counts
            for function, counts in self.health(done.previous).functions.items()
            if counts.calls and function in self._start.functions
        }
        self._usual = {one: failure_rates.highest_usual_rate(old, len(self._old)) for one, old in self._old.items()}

    def health(self, version: str) -> VersionHealth:
        return rollback.patiently(self._client, GetFirstAttempts(self._name, version))

    def say(self, text: str) -> None:
        if self._progress:
            self._bar.say(text)

    def check_way_back(self) -> None:
        """Say at once if installed code was replaced, and not only when a rollback is needed."""
        if any(change.name == INSTALLED_CODE for change in self._done.changes):
            try:
                rollback.make_current(self._client, self._name, self._done.previous, self._revision, "", dry_run=True)
            except FailedPrecondition as error:
                why = str(error).partition("; ")[0].rpartition(": ")[2]
                self.say(f"warning: if this version is bad, the guard may be unable to roll it back: {why}")

    def _looks(self, version: str, before: VersionHealth, watch_s: float) -> Iterator[tuple[VersionHealth, _Counts]]:
        """Yield the health of a version and its new counts, until the time is up."""
        began_s = reported_s = time.monotonic()
        while True:
            now, passed_s = self.health(version), time.monotonic() - began_s
            counts = {name: _since(one, before.functions.get(name)) for name, one in now.functions.items()}
            yield now, counts
            if passed_s >= watch_s:
                return
            calls, failed = sum(one.calls for one in counts.values()), sum(one.failed for one in counts.values())
            text = f"{failed:,} of {calls:,} calls failed in version {version}"
            self._bar.show(passed_s, watch_s, text)
            if not self._bar.is_drawn and time.monotonic() - reported_s >= REPORT_S:
                reported_s = time.monotonic()
                self.say(f"{text}; {span(round(watch_s - passed_s))} left")
            time.sleep(POLL_S)

    def new_version(self, watch_s: float) -> GuardResult:
        """Watch the new version. The result "rolled-back" only asks for the rollback."""
        halfway_s = time.monotonic() + watch_s / 2
        halfway: _Counts = {}
        for health, counts in self._looks(self._done.version, self._start, watch_s):
            self._new = counts
            if not halfway or time.monotonic() < halfway_s:
                halfway = counts
            if health.revision != self._revision:
                return _OVERTAKEN
            if health.load_error:
                return GuardResult("rolled-back", f"no executor can load the version: {health.load_error}")
            if any(failure_rates.is_worse(self._new[one], rate, len(self._old)) for one, rate in self._usual.items()):
                # The rollback is justified by now, so the functions that break with it need less evidence.
                return GuardResult(
                    "rolled-back", self._in_words(self._suspects()), self._suspects(), self._warnings()
                )
        calls = sum(self._new[function].calls for function in self._old)
        if suspects := self._suspects():
            reason = f"too few calls to judge, although {self._in_words(suspects)}"
        elif stuck := [self._titles[one] for one in self._old if _may_hang(halfway[one], self._new[one])]:
            reason = f"too few calls to judge: calls of {', '.join(stuck[:_NAMES_MAX])} have begun, but do not end"
        elif calls < CALLS_MIN:
            reason = f"too few calls to judge: only {calls} could be compared with the previous version"
        else:
            reason = f"in {calls:,} calls, no function fails clearly more often than before"
            return GuardResult("passed", reason, warnings=self._warnings())
        return GuardResult("undecided", reason, warnings=self._warnings())

    def fails_alike(self, broken: tuple[str, ...], before: VersionHealth) -> bool:
        """Watch the restored version, until it is clear whether its failure rate is the bad or the usual one."""
        ratio = 0.0
        for health, counts in self._looks(self._done.previous, before, RESTORED_S_MAX):
            ratio = sum(
                failure_rates.log_ratio(
                    replace(counts[one], running=0),
                    min(0.95, _rate(self._new[one])),
                    min(0.9, _rate(self._old[one]) + failure_rates.MARGIN),
                )
                for one in broken
                if one in counts
            )
            if abs(ratio) >= _CERTAIN or health.revision != before.revision:
                break
        return ratio > 0

    def broken_in_the_end(self, broken: tuple[str, ...]) -> tuple[str, ...]:
        """Add the functions whose calls were still running at the verdict. No functions means that all are broken."""
        _, self._new = next(self._looks(self._done.version, self._start, 0))
        return broken and (*broken, *self._suspects())

    def _suspects(self) -> tuple[str, ...]:
        """Return the functions whose failure rate so far is above the usual, those with most failures first."""
        found = (one for one, usual in self._usual.items() if _rate(self._new[one]) > usual)
        return tuple(sorted(found, key=lambda one: -self._new[one].failed))

    def _in_words(self, functions: tuple[str, ...]) -> str:
        return "; ".join(
            f"{self._titles[one]} has failed in {_share(self._new[one])} calls, and before in "
            f"{_share(self._old[one])}"
            for one in functions[:3]
        )

    def _warnings(self) -> tuple[str, ...]:
        warnings = [
            f"{self._titles[one]} has failed in {_share(new)} calls, but too few of its earlier calls have succeeded"
            for one, new in self._new.items()
            if new.failed and self._usual.get(one, 1) >= 1
        ][:_NAMES_MAX]
        if idle := [self._titles[one] for one in self._old if self._new[one] == FirstAttempts()]:
            more = f" and {len(idle) - _NAMES_MAX} more" if len(idle) > _NAMES_MAX else ""
            warnings.append(f"the guard has seen no call of {', '.join(idle[:_NAMES_MAX])}{more}")
        return tuple(warnings)


def _since(now: FirstAttempts, before: FirstAttempts | None) -> FirstAttempts:
    calls, failed = (now.calls - before.calls, now.failed - before.failed) if before else (now.calls, now.failed)
    return FirstAttempts(max(0, calls, failed), max(0, failed), now.running)


def _may_hang(halfway: FirstAttempts, now: FirstAttempts) -> bool:
    """Whether most calls are still running, or calls run but none has ended in the second half of the watch."""
    return now.running > now.calls or bool(halfway.running and now.running and now.calls == halfway.calls)


def _rate(counts: FirstAttempts) -> float:
    return counts.failed / max(1, counts.calls + counts.running)


def _share(counts: FirstAttempts) -> str:
    return f"{counts.failed:,} of {counts.calls:,}"
