"""Decides whether and when a call runs again after an attempt. For `tiflow job retry`, see `repairs`."""

from zlib import crc32

from msgspec.structs import replace

from tiflow.sched.actions import at_most_once, calls
from tiflow.sched.actions.data.published import note_forgiven_losses
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.actions.quotas import is_short_of_memory
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import LEASE_ITEMS_MAX, RECOVERED_MS, Call, Code, Outcome
from tiflow.sched.state.cluster import Ending
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.state import State
from tiflow.spec.failures import ENDLESS_RETRY_MS_MIN
from tiflow.spec.model import UNLIMITED_RETRIES, Millis

AVOID_MS = 10_000  #: how long a lost call waits for an executor other than those that it was lost on
FREE_FAULTS = 2  #: attempts that an executor's fault may end, before the call itself is the likely cause
FAULT_BACKOFF_MS = 1_000
#: A call that was lost this often, or on this many different executors, fails, because it may be what brings them
#: down.
LOSSES_MAX, LOST_EXECUTORS_MAX = 10, 5

_FAULTS = frozenset({Code.NOT_STARTED, Code.EXECUTOR_FAULT})
FAILURES = _FAULTS | {Code.RAISED, Code.CRASHED, Code.TIMED_OUT}


def retry_or_close(state: State, call: Call, outcome: Outcome) -> None:
    """Queue a call again or end it, after an attempt that must already be the call's newest `PastAttempt`."""
    code = outcome.code
    if code is Code.SUCCEEDED:
        calls.close(state, call, outcome)
        return
    if call.stop is not None:
        calls.close(state, call, call.stop)
        return
    options = options_of(state, call)
    if options.at_most_once:
        failure = at_most_once.after_attempt(outcome)
        if failure is not None:
            calls.close(state, call, failure)
            return
    is_limited = options.retries != UNLIMITED_RETRIES
    if code is Code.LOST and outcome.exit_code == Ending.LAPSED:
        note_forgiven_losses(state, call, 1)
        _wait_again(state, call, 0)
    elif code is Code.SNOOZED:  # a call that polls for weeks must not fail because its rare losses add up
        call = _with_first_snooze(call)
        _wait_again(state, replace(call, lost_on=()), outcome.retry_after_ms)
    elif code is Code.LOST:
        _retry_lost(state, call, outcome, options)
    elif code in _FAULTS and is_limited and not outcome.is_final and len(call.lost_on) < FREE_FAULTS:
        _retry_elsewhere(state, call, min(backoff_ms(call, options, 1), FAULT_BACKOFF_MS))
    elif code in FAILURES:
        call = replace(call, failures=call.failures + 1)
        if call.request.cause is not None and not call.failed_revision:  # users are warned of a failing notification
            call = replace(call, failed_revision=state.revision + 1)
        if outcome.is_final or (is_limited and call.failures > options.retries):
            calls.close(state, call, outcome)
        elif outcome.retry_after_ms:
            wait_ms = outcome.retry_after_ms
            if not is_limited:
                wait_ms = max(wait_ms, ENDLESS_RETRY_MS_MIN)
            _wait_again(state, replace(call, excused_failures=call.excused_failures + 1), wait_ms)
        else:
            _wait_again(state, call, backoff_ms(call, options, call.failures - call.excused_failures))
    else:
        _wait_again(state, replace(call, is_alone=call.is_alone or code is Code.RUN_ALONE), 0)


def _with_first_snooze(call: Call) -> Call:
    """Note in the attempt that has just snoozed since when the call has kept snoozing."""
    *earlier, newest = call.attempts
    snoozes = [one for one in earlier if one.code is Code.SNOOZED]
    if not snoozes or newest.run_us >= 1_000 * RECOVERED_MS:
        return call
    newest = replace(newest, first_snooze_ms=snoozes[-1].first_snooze_ms or snoozes[-1].ended_at_ms)
    return replace(call, attempts=(*earlier, newest))


def _retry_lost(state: State, call: Call, outcome: Outcome, options: CallOptions) -> None:
    lost_on = (*call.lost_on, call.attempts[-1].executor)
    if len(lost_on) < LOSSES_MAX and len(set(lost_on)) < LOST_EXECUTORS_MAX:
        _retry_elsewhere(state, call, 0)
    elif options.retries != UNLIMITED_RETRIES:
        calls.close(state, replace(call, lost_on=lost_on), outcome)
    else:  # each further loss counts as a failure, so that the backoff keeps growing
        call = replace(call, failures=call.failures + 1, lost_on=call.lost_on[-LOSSES_MAX:])
        _retry_elsewhere(state, call, backoff_ms(call, options, call.failures - call.excused_failures))


def _retry_elsewhere(state: State, call: Call, wait_ms: Millis) -> None:
    lost_on = (*call.lost_on, call.attempts[-1].executor)
    call = replace(call, lost_on=lost_on, avoid_until_ms=state.clock.now_ms + wait_ms + AVOID_MS)
    _wait_again(state, call, wait_ms)


def _wait_again(state: State, call: Call, wait_ms: Millis) -> None:
    """Let a call wait for its next attempt.

    Histories must not fill a project, because its calls could then never run again. So a call keeps only its newest
    attempt if its project is short of memory. A large gang does the same, because each member copies the history.
    """
    if call.attempts and (call.count > LEASE_ITEMS_MAX or is_short_of_memory(state, call.request.project)):
        newest = call.attempts[-1]
        call = replace(call, attempts=(replace(newest, message=newest.message[: sizes.INCLUDED_MESSAGE_CHARS]),))
    if wait_ms:
        call = replace(call, retry_at_ms=state.clock.now_ms + wait_ms)
    calls.wait(state, call)


def backoff_ms(call: Call, options: CallOptions, failures: int) -> Millis:
    """Return how long a call waits after this many failures.

    The time doubles with each failure. Up to 10 % are added, to spread the retries of calls that have failed
    together. The doubling stops early enough to leave room for these 10 % below `backoff_max`.
    """
    jitter = crc32(b"%d/%d" % (call.uid, call.attempt)) % 1_001
    doubled_ms = options.backoff_ms << min(failures - 1, 40)
    longest_ms = max(options.backoff_max_ms, options.backoff_ms)
    return min(doubled_ms, longest_ms * 10 // 11) * (10_000 + jitter) // 10_000
