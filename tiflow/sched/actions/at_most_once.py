"""The rules of the option `at_most_once`: when a call fails, although any other call would run again.

The masters cannot know how far an attempt has come, so a call counts as begun from its grant. There are three ways in
which the cluster repeats a call without being asked, and each has a rule here: after an attempt, after the loss of a
result, and after a restore or a rebuild. A user's retry is always allowed.
"""

from tiflow.sched.state.calls import Call, Code, Outcome
from tiflow.sched.state.options import CallOptions, overridden
from tiflow.spec.model import Millis

#: The codes after which another attempt may follow. Any other code, including a future one, ends the call.
_REPEATABLE = frozenset(
    {
        *(Code.RAISED, Code.CRASHED, Code.TIMED_OUT),  # the task's own failures, which `retries` covers
        *(Code.GIVEN_BACK, Code.NOT_STARTED),  # the executor has confirmed that the task has not begun
        Code.SNOOZED,  # the task has asked for it
    }
)
#: replaces the success of a submitted call whose result is lost
LOST_RESULT = Outcome(Code.NOT_REPEATED, caused_by=Code.SUCCEEDED)
#: Dependent jobs inherit the message, so the operator's search for it finds all jobs that need a retry.
_LOST_WRITES = Outcome(Code.NOT_REPEATED, message="the cluster was restored or rebuilt")


def after_attempt(outcome: Outcome) -> Outcome | None:
    """Return the final failure of an `at_most_once` call after an unsuccessful attempt; None to decide as usual."""
    if outcome.code in _REPEATABLE:
        return None
    if outcome.code is Code.PREEMPTED:  # its message is only the id of a job
        outcome = Outcome(Code.PREEMPTED)
    return Outcome(Code.NOT_REPEATED, message=outcome.message, caused_by=outcome.code)


def after_lost_writes(call: Call, declared: CallOptions, wall_ms: Millis) -> Outcome | None:
    """Return the failure of an unfinished call from a backup or from the database; None if the call may start.

    The lost cluster may have granted any call after the copy was written, unless the call is not due yet.
    """
    options = declared
    if call.request.overrides is not None:
        options = overridden(declared, call.request.overrides)
    if options.at_most_once and call.start_at_ms <= wall_ms:
        return _LOST_WRITES
    return None
