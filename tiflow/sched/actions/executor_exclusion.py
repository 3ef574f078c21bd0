"""Counts the faults of executors. An executor that keeps failing is excluded for a while, and longer each time.

A crash may be caused by the executor or by one of its calls. It does not count against an executor that was running a
call which other executors have lost too.
"""

from msgspec.structs import replace

from tiflow.sched.state.calls import Call, Code, Outcome
from tiflow.sched.state.cluster import Ending, Executor, Faults
from tiflow.sched.state.loads import SUSPECT_LOSSES
from tiflow.sched.state.state import State

FREE_CRASHES = 2  #: machines restart now and then
EXCLUDED_MS, EXCLUDED_MS_MAX = 10_000, 600_000
KEPT_MS = 600_000  #: after this time without a fault, the earlier faults are forgotten
UNSTARTED_FUNCTIONS = 3  #: an executor is faulty if it cannot start this many functions that have run elsewhere


def count_crash(state: State, executor: Executor, ending: Ending) -> None:
    """Count that an executor's process has died, or that its lease has run out."""
    if state.index.loads[executor.uid].suspects:
        for uid in state.index.leased_on(executor.uid)[: state.bounds.slice_rows]:
            lost_on = state.calls[uid].lost_on
            if len(lost_on) >= SUSPECT_LOSSES and set(lost_on) != {executor.uid}:
                return
    faults = state.faults.get(executor.name) or Faults(executor.name)
    faults = replace(faults, count=faults.count + 1, ending=ending)
    excluded_ms = 0
    if faults.count > FREE_CRASHES:
        doublings = min(faults.count - FREE_CRASHES - 1, 30)
        excluded_ms = min(EXCLUDED_MS << doublings, EXCLUDED_MS_MAX)
    _store(state, faults, excluded_ms)


def count_lapse(state: State, uid: str) -> None:
    """Count a fault against an executor that has reconnected after its own lease had run out.

    Such an executor was not declared dead, because some of its attempts had longer leases.
    """
    executor = state.executors.get(uid)
    if executor is not None and executor.is_alive:
        count_crash(state, executor, Ending.LEASE_EXPIRED)


def count_attempt(state: State, call: Call, executor_uid: str, outcome: Outcome) -> None:
    """Count an attempt that could not start, or end the exclusion of an executor on which an attempt has succeeded.

    A user can make starts fail on purpose, so such failures never prolong an exclusion beyond EXCLUDED_MS.
    """
    executor = state.executors.get(executor_uid)
    if executor is None:
        return
    faults = state.faults.get(executor.name) or Faults(executor.name)
    if outcome.code is Code.SUCCEEDED and (faults.unstarted or faults.excluded_until_ms):
        state.faults.put(replace(faults, unstarted=(), message="", excluded_until_ms=0))
    function = call.request.function
    if outcome.code is not Code.NOT_STARTED or function not in state.run_times:
        return
    unstarted = tuple(dict.fromkeys((*faults.unstarted, function)))[-UNSTARTED_FUNCTIONS:]
    excluded_ms = EXCLUDED_MS if len(unstarted) == UNSTARTED_FUNCTIONS else 0
    _store(state, replace(faults, unstarted=unstarted, message=outcome.message), excluded_ms)


def end_exclusion(state: State, name: str) -> None:
    state.faults.put(replace(state.faults[name], excluded_until_ms=0))


def _store(state: State, faults: Faults, excluded_ms: int) -> None:
    now_ms = state.clock.now_ms
    until_ms = faults.excluded_until_ms
    if excluded_ms:
        until_ms = max(until_ms, now_ms + excluded_ms)
    state.faults.put(replace(faults, excluded_until_ms=until_ms, check_at_ms=max(until_ms, now_ms) + KEPT_MS))
