"""The events that the agent handles. Each method takes an event and returns the actions to perform.

Most events take three steps. `_check_lease` comes first, so that nothing is reported or started under a lease that
has expired. Then one part of the package handles the event. Finally, `_fill` gives out the slots that are free.

`now` is in seconds of a monotonic clock that includes the time during which the machine was suspended.
"""

import math
from collections.abc import Container, Iterable, Mapping, Sequence

from tiflow.exec.agent.actions import Action, Assignment, EndedAttempt, Skip, Stage
from tiflow.exec.agent.batch_size import TaskSpeeds
from tiflow.exec.agent.calls_per_worker import Death
from tiflow.exec.agent.decisions.backlog import Backlog
from tiflow.exec.agent.decisions.blocking import Blocking
from tiflow.exec.agent.decisions.dispatch import Dispatch
from tiflow.exec.agent.decisions.draining import Intake
from tiflow.exec.agent.decisions.outcomes import Outcomes
from tiflow.exec.agent.decisions.prefetch import Prefetch
from tiflow.exec.agent.decisions.priorities import Priorities
from tiflow.exec.agent.decisions.reporting import Reporting
from tiflow.exec.agent.decisions.requeue import Requeue
from tiflow.exec.agent.decisions.shared_outcomes import SharedOutcomes
from tiflow.exec.agent.decisions.termination import Termination
from tiflow.exec.agent.decisions.timeouts import Positions, Timeouts
from tiflow.exec.agent.decisions.yielding import Yielding
from tiflow.exec.agent.gangs import GangReservations
from tiflow.exec.agent.lease_expiry import ExecutorLease
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.probes import Probes
from tiflow.exec.agent.report_queue import ReportQueue
from tiflow.exec.agent.slots import Slots
from tiflow.exec.ends import TaskEnd
from tiflow.spec.causes import Cause
from tiflow.spec.model import Result


class Agent:
    """The state machine that decides what an executor runs. It passes each event to one of its parts.

    Other packages may query the public parts, but they change leases and slots only through events."""

    def __init__(self, slot_count: int, devices: tuple[str, ...] = ()) -> None:
        self.executor_lease = ExecutorLease()
        self.probes = probes = Probes()
        self.report_queue = queue = ReportQueue()
        self.leases = leases = Leases(queue)
        self.reservations = reservations = GangReservations(leases)
        self.slots = slots = Slots(slot_count, leases, reservations)
        self.intake = Intake(leases, slots)
        self.reporting = reporting = Reporting(queue, leases, probes)

        speeds = TaskSpeeds()
        requeue = Requeue(leases, reservations, self.intake, reporting)
        self._yielding = yielding = Yielding(slots)
        self._prefetch = prefetch = Prefetch(leases, slots, requeue, probes)
        self._backlog = backlog = Backlog(leases, slots, prefetch, speeds)
        self._priorities = Priorities(leases, slots, prefetch)
        self._blocking = Blocking(leases, slots, prefetch, backlog)
        self._dispatch = Dispatch(devices, leases, slots, reservations, yielding, prefetch, backlog, speeds, probes)
        self._termination = Termination(leases, slots, prefetch, probes)
        self._timeouts = Timeouts(slots, queue, requeue, prefetch, backlog, self._termination, probes)
        self._outcomes = Outcomes(leases, slots, reporting, requeue, prefetch, yielding, speeds)
        self._shared_outcomes = SharedOutcomes(leases, slots, reporting, requeue)
        self.contact = self._timeouts.contact

    def connect(self, probes: Probes) -> None:
        """Let the decisions ask about the executor's real processes."""
        for part in (self, self.reporting, self._prefetch, self._dispatch, self._termination, self._timeouts):
            part.probes = probes

    def _check_lease(self, now: float) -> list[Action]:
        if self.executor_lease.is_over(now) and self.slots.busy:
            return self.expire()
        return []

    def _fill(self, now: float) -> list[Action]:
        expiries = self.leases.expiries
        if expiries.times and now >= expiries.next_at:
            self._backlog.release_outdated(expiries.take_due(now))
        if self.executor_lease.is_killing:
            return []
        may_start = now < self.executor_lease.begins_until and not self.intake.problem
        return self._dispatch.fill(now, may_start=may_start)

    # ---- the executor's lease

    def grant(self, until: float, now: float, long_until: float = -math.inf) -> list[Action]:
        """Extend the executor's lease to `until`: one TTL after the acknowledged heartbeat was sent.

        The tasks that have begun by then may continue to `long_until`."""
        actions = self._check_lease(now)
        self.executor_lease.extend(until, long_until)
        return actions + self._fill(now)

    def expire(self) -> list[Action]:
        """Kill and forget all tasks, because the lease has ended. The executor must then register again."""
        self.leases.clear()
        self.reservations.clear()
        self.slots.clear()
        self._yielding.clear()
        self.report_queue.clear()
        return self.executor_lease.expire()

    def all_killed(self, now: float) -> list[Action]:
        """Note that a KillAll is complete."""
        self.executor_lease.note_all_killed()
        return self._fill(now)

    def lose(self, slot: int, now: float) -> list[Action]:
        """Note that the process in a slot is being killed because its lease has ended, while other tasks continue."""
        return self._termination.kill_lost(slot, now)

    # ---- messages from the leader

    def assign(self, assignments: Iterable[Assignment], now: float) -> list[Action]:
        """Accept leases, ignoring any that are already known."""
        actions = self._check_lease(now)
        if self.executor_lease.has_lapsed:
            return actions
        reported = self.report_queue.fences()
        accepted = []
        allocations = set()
        for assignment in assignments:
            if assignment.fence in reported:
                continue
            lease = self.leases.add(assignment, now)
            if lease is None:
                continue
            accepted.append(assignment)
            if assignment.allocation:
                allocations.add(assignment.allocation)
            if self.intake.is_closed and not self.intake.still_accepts(assignment):
                self.leases.end_waiting(lease, Cause.RELEASED)  # the leader placed the tasks before it knew this
        for allocation in allocations:
            self._backlog.release_stuck(allocation, now)
        actions += self._priorities.admit(accepted)
        return actions + self._fill(now)

    def refuse(self, fence: int, start: int, stop: int, error: str) -> None:
        """Fail tasks whose assignment cannot be decoded; they can be retried on a newer executor."""
        if not self.executor_lease.has_lapsed:
            self.report_queue.ended(fence, start, stop, TaskEnd(Cause.EXECUTOR_FAULT, error=error))

    def revoke(self, fences: Iterable[int], now: float, why: str = "canceled") -> list[Action]:
        """Cancel the waiting tasks and stop the running ones. `why` is the reason that the tasks are told."""
        actions = self._check_lease(now)
        for fence in fences:
            actions += self._termination.cancel(fence, why, now)
        return actions + self._fill(now)

    def revoke_tasks(self, fence: int, indexes: Iterable[int], now: float, why: str = "canceled") -> list[Action]:
        """Cancel some tasks of a lease; the others continue."""
        actions = self._check_lease(now)
        actions += self._termination.cancel_tasks(fence, indexes, why, now)
        return actions + self._fill(now)

    def release_outdated(self, fences: Sequence[int], now: float) -> list[Action]:
        """Release the tasks that have not started, so that they run the new version of their app."""
        actions = self._check_lease(now)
        actions += [Skip(batch.slot, batch.number) for batch in self._backlog.release_outdated(fences)]
        for lease in filter(None, map(self.leases.by_fence.get, fences)):
            for process in self.slots.processes_of(lease):
                actions += process.recall(process.calls_of(lease.fence))
        return actions + self._fill(now)

    def forget(self, fences: Sequence[int], now: float) -> list[Action]:
        """Kill and forget leases that the leader does not know, without reporting their tasks."""
        actions = self._check_lease(now)
        self.report_queue.forget(fences)
        for fence in fences:
            actions += self._termination.kill_unknown(fence, now)
        return actions + self._fill(now)

    def block(self, tasks: Iterable[tuple[int, int]], now: float, stalled: Container[int] = ()) -> list[Action]:
        """Record which tasks are waiting for other jobs, as (fence, index) pairs, so that other tasks can use their
        slots. The tasks of the `stalled` leases wait for storage space instead."""
        actions = self._check_lease(now)
        actions += self._blocking.update(list(tasks), stalled, now)
        return actions + self._fill(now)

    # ---- background work

    def prepared(self, assignment: Assignment, now: float) -> list[Action]:
        """Replace an assignment with its prepared version."""
        actions = self._check_lease(now)
        self.leases.prepared(assignment, now)
        self._backlog.release_stuck(assignment.allocation, now)
        return actions + self._fill(now)

    def not_prepared(self, fence: int, error: str, *, final: bool) -> None:
        """Fail the waiting tasks of a lease whose preparation has failed or, without an `error`, return them to the
        leader. The tasks of a deployed version first wait for a trial, in case this machine is to blame."""
        self.leases.not_prepared(fence, error, final=final)

    def version_tried(self, fence: int, now: float, *, has_loaded: bool) -> list[Action]:
        """Let a lease's waiting tasks start if a trial has loaded their version; else return them to the leader."""
        actions = self._check_lease(now)
        self.leases.end_trial(fence, has_loaded=has_loaded)
        return actions + self._fill(now)

    def replicated(self, fence: int, result: Result | None, error: str = "") -> None:
        """Report a task once its durable result has been copied to other machines.

        Without a `result`, the copying has not succeeded. The task then fails with `error`, or is released."""
        self.reporting.replicated(fence, result, error)

    # ---- events of batches

    def tasks_ended(self, slot: int, number: int, end: TaskEnd, now: float) -> list[Action]:
        """Record the end of the next task of a worker's batch or, after successes, of one task for each result."""
        actions = self._check_lease(now)
        batch = self.slots.edit(slot, number)
        if batch is None:
            return actions
        if end.cause is Cause.SUCCEEDED:
            return actions + self._outcomes.succeeded(batch, end, now)
        return actions + self._outcomes.failed(batch, end, now)

    def not_loaded(self, slot: int, number: int) -> bool:
        """Handle a task whose code has failed to load, in a process that begins no further task.

        Return True if the task now waits for a trial, which shows whether this machine is to blame. Otherwise the
        caller must report the task's outcome."""
        batch = self.slots.edit(slot, number)
        return batch is not None and self._outcomes.not_loaded(batch)

    def moved_on(self, slot: int, number: int) -> None:
        """Record that a worker process has completed a batch, and has reached the next prefetched call."""
        batch = self.slots.find(slot, number)
        if batch is not None:
            self._prefetch.move_on(batch)

    def batch_ended(self, slot: int, number: int, now: float) -> list[Action]:
        """Free the slot of a worker process that has completed its batch, or skipped the rest of it."""
        actions = self._check_lease(now)
        batch = self.slots.find(slot, number)
        if batch is not None:
            self._outcomes.batch_ended(batch)
        return actions + self._fill(now)

    def worker_died(self, slot: int, number: int, running: int | None, end: TaskEnd, now: float) -> list[Action]:
        """Free the slot of a worker process that died. The rest of its batch had not started.

        `running` is the task that was running, or None if the process died between two tasks."""
        actions = self._check_lease(now)
        batch = self.slots.find(slot, number)
        if batch is not None:
            self._outcomes.worker_died(batch, running, end, now)
        return actions + self._fill(now)

    def command_ended(self, slot: int, number: int, end: TaskEnd, now: float, last_line: str = "") -> list[Action]:
        """Report the end of a command and free its slot. The `last_line` of its stderr is added to any error."""
        actions = self._check_lease(now)
        batch = self.slots.find(slot, number)
        if batch is not None:
            actions += self._outcomes.command_ended(batch, end, last_line)
        return actions + self._fill(now)

    def yield_slot(self, slot: int, number: int, now: float) -> list[Action]:
        """Offer a workflow's slot to other tasks while the workflow waits for a reply from the leader."""
        batch = self.slots.find(slot, number)
        has_yielded = batch is not None and self._yielding.begin(batch, now)
        if has_yielded and len(self.leases.by_fence) > 1:
            return self._fill(now)
        return []

    def answered(self, slot: int, now: float) -> bool:
        """Record that the leader has replied to a workflow, and return whether the workflow may continue now.

        Otherwise other tasks have taken its slot, and the reply must wait for a `Resume` action."""
        return self._yielding.note_answer(slot, now)

    # ---- events of shared processes

    def calls_ended(
        self,
        slot: int,
        ends: Iterable[tuple[int, TaskEnd]],
        now: float,
        *,
        refused: Sequence[int] = (),
        failures: Sequence[tuple[int, TaskEnd]] = (),
        is_closed: bool = False,
    ) -> list[Action]:
        """Record the ends of calls, each with its `call_id`. The slot becomes free once its process runs no calls.

        `refused` lists the calls that did not start because they need a new process. `failures` has the outcomes of
        failed calls whose threads still work. `is_closed` means that the process cannot accept more calls."""
        actions = self._check_lease(now)
        process = self.slots.shared.get(slot)
        if process is None:
            return actions
        process.note_failures(failures, now)
        actions += self._shared_outcomes.calls_ended(process, ends, refused, is_closed=is_closed)
        if process.calls and not refused:
            return actions
        return actions + self._fill(now)

    def mark_threads(self, slot: int) -> None:
        """Record that the calls of a shared process run in threads."""
        process = self.slots.shared.get(slot)
        if process is not None:
            process.has_threads = True

    def mark_begun(self, slot: int, call: int, now: float) -> None:
        """Record that the function of a call in a shared process has begun."""
        process = self.slots.edit_process(slot)
        if process is not None:
            process.begin(call, now)

    def mark_collected(self, slot: int, call: int) -> None:
        """Record that a call in a shared process waits to be part of a batch, and so cannot time out."""
        process = self.slots.edit_process(slot)
        if process is not None:
            process.collect(call)

    def begin_batch(self, slot: int, calls: Iterable[int], now: float) -> None:
        """Record that the function of a shared process has begun for these collected calls."""
        process = self.slots.edit_process(slot)
        if process is not None:
            process.begin_batch(calls, now)

    def end_start_up(self, slot: int, call: int, now: float) -> None:
        """Restart the time limits of a call in a shared process, to exclude its app's one-time start-up."""
        self.mark_transfer(slot, call, is_active=False)
        process = self.slots.shared.get(slot)
        if process is not None and call in process.calls:
            process.calls[call].start_clocks(now)

    def shared_worker_died(self, slot: int, death: Death, now: float) -> list[Action]:
        """Free the slot of a shared process that has died, and report its calls."""
        actions = self._check_lease(now)
        actions += self._shared_outcomes.worker_died(slot, death, now)
        return actions + self._fill(now)

    # ---- time

    def tick(self, positions: Positions, now: float, stages: Mapping[int, Stage] | None = None) -> list[Action]:
        """Handle timeouts and slow tasks. The `stages` are by slot, and the default is RUNNING.

        The caller first reads the ends, the stages and the positions of the slots that `slots.due(now)` returns."""
        actions = self._check_lease(now)
        actions += self._timeouts.check(positions, stages or {}, now)
        return actions + self._fill(now)

    def next_tick(self) -> float | None:
        """Return when `tick` must be called next, if no other event comes first; None: never."""
        times = [self.slots.next_due_at()]
        if self.slots.busy:
            times.append(max(self.executor_lease.until, self.executor_lease.long.until))
        if self.leases.expiries.times:
            times.append(self.leases.expiries.next_at)
        if self.slots.allocations:
            times.append(self._backlog.deadlines.next_at)
        if self._yielding.answered:
            times.append(self._yielding.resume_at)
        at = min(times)
        return None if at == math.inf else at

    def restart_time_limits(self, slot: int, at: float) -> None:
        """Let `timeout` and `heartbeat` count from this time for the tasks in a slot that have begun earlier."""
        self._timeouts.restart(slot, at)

    def mark_transfer(self, slot: int, id: int, *, is_active: bool) -> None:
        """Record whether a call in a shared process is storing or reading a large value, and so cannot time out."""
        self._timeouts.mark_transfer(slot, id, is_active=is_active)

    def end_time_limit(self, slot: int, number: int) -> None:
        """Record that a batch's only task has finished, and that its durable result is waiting for disk space."""
        self._timeouts.lift(slot, number)

    # ---- health and shutdown

    def set_health(self, problem: str, now: float) -> list[Action]:
        """While there is a `problem`, start no tasks and release the waiting ones. An empty string means healthy."""
        actions = self._check_lease(now)
        is_new = self.intake.set_problem(problem)
        if is_new:
            return actions + self.intake.release_unstarted()
        return actions + self._fill(now)

    def drain(self, now: float) -> list[Action]:
        """Start no more tasks, and release the waiting ones."""
        actions = self._check_lease(now)
        return actions + self.intake.drain()

    def release(self, now: float, *, at_once: bool = False, only_repeatable: bool = False) -> list[Action]:
        """Drain, then stop and release the running tasks, too. With `at_once`, they get no grace period. With
        `only_repeatable`, the tasks that have `at_most_once` continue, as does the work that they started."""
        actions = self.drain(now)
        return actions + self._termination.release_all(now, at_once=at_once, only_repeatable=only_repeatable)

    # ---- queries

    def take_untried(self) -> list[Assignment]:
        """Return the assignments that newly need a trial of their deployed version, the newest first."""
        untried, self.leases.untried = self.leases.untried, []
        return untried[::-1]

    def take_ended(self) -> tuple[set[int], list[EndedAttempt]]:
        """Return the fences of the leases, and the attempts, that have ended since the last call."""
        fences = set(self.leases.ended).difference(self.leases.by_fence)  # the leader may have sent a lease again
        self.leases.ended.clear()
        attempts, self.reporting.attempts = self.reporting.attempts, []
        return fences, attempts

    def grace_left_s(self, now: float) -> float:
        """Return the time until the grace periods of all stopped tasks are over."""
        return self._termination.grace_left_s(now)

    def unfinished_tasks(self) -> dict[int, list[range]]:
        """Return the indexes of the assignments that have unfinished tasks here, by job uid."""
        indexes: dict[int, list[range]] = {}
        for assignment in (*self.leases.assignments(), *self.slots.assignments()):
            indexes.setdefault(assignment.job_uid, []).append(range(assignment.start, assignment.stop))
        return indexes
