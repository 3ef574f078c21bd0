"""Answers the processes of workflows, whose requests arrive in the sessions of their executors."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base.counting import VALUES_MAX, has_more_values
from tiflow.base.decoders import decoder
from tiflow.base.parts import in_parts
from tiflow.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NoSpace,
    Rejected,
    ResourceExhausted,
    TiflowError,
)
from tiflow.master.archive.archive import Archive
from tiflow.master.leader.blocked_tasks import Waits
from tiflow.master.leader.dispatch import predates_restore
from tiflow.master.leader.placement import Placer
from tiflow.master.leader.term import Term
from tiflow.master.leader.watchers import Watchers
from tiflow.master.replica.retry_defaults import with_retry_policy
from tiflow.master.sessions.session import Session
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.calls import named_child
from tiflow.sched.apply.repairs import compared_steps
from tiflow.sched.apply.steps import has_ended
from tiflow.sched.state.commands import RecordSteps, SuspendJob
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Group, Placement
from tiflow.sched.state.quota import Level, QuotaExceeded, memory_exhausted, shortage
from tiflow.sched.state.step_table import size_of
from tiflow.spec import names
from tiflow.spec.cron import schedule_of
from tiflow.spec.keys import derive_key
from tiflow.spec.model import DEFAULT_RETRY, MASTER_GROUP, CheckedRun, JobSpec
from tiflow.spec.steps import (
    CANCEL,
    END,
    LINGER_MS_MIN,
    NAME_CHARS_MAX,
    PAGE_BYTES,
    PAGE_STEPS,
    Step,
    StepReply,
    StepRequest,
    StepSpec,
)

NO_SPACE_PAUSE_S = 1.0

_EXIT = StepReply(must_exit=True)
_encode = msgpack.Encoder().encode


class StepRequests:
    """Serves the requests of workflows during one term."""

    def __init__(self, term: Term, watchers: Watchers, archive: Archive, waits: Waits, placer: Placer) -> None:
        self._placer = placer
        self._archive = archive
        self._term = term
        self._machine = term.machine
        self._proposer = term.proposer
        self._watchers = watchers
        self._waits = waits
        self._active: set[tuple[Session, int, int]] = set()  #: tasks that wait for a reply; each has one request

    def take(self, session: Session, calls: Iterable[pb.StepCall]) -> None:
        for call in calls:
            placement = self._machine.state.placements.get(call.placement)
            if placement is None or placement.executor != session.executor_uid or not placement.has(call.index):
                _send(session, call, _EXIT)
            elif (key := (session, call.placement, call.index)) not in self._active:
                self._active.add(key)
                self._term.spawn_for(session, self._serve(session, placement, call))

    async def _serve(self, session: Session, placement: Placement, call: pb.StepCall) -> None:
        try:
            while not session.closed:
                try:
                    _send(session, call, await self._answer(session, placement, call))
                    return
                except NoSpace as error:  # the log has no room to block the task either
                    self._waits.record_stall(placement, call.index, str(error), frees_slot=False)
                    await asyncio.sleep(NO_SPACE_PAUSE_S)
                except QuotaExceeded as error:
                    if error.level is not Level.DONE:  # nothing has happened yet, so the job can be suspended
                        _send(session, call, StepReply(error=str(error), is_full=True, need=error.need))
                        return
                    if not await self._wait_for_quota(session, placement, call.index, error):
                        _send(session, call, _EXIT)
                        return
        except Rejected as error:
            is_full, is_taken = isinstance(error, ResourceExhausted), isinstance(error, AlreadyExists)
            _send(session, call, StepReply(error=str(error), is_full=is_full, is_taken=is_taken))
        except TiflowError:
            session.close()  # the executor repeats its requests in the next one
        finally:
            self._active.discard((session, call.placement, call.index))

    async def _wait_for_quota(self, session: Session, placement: Placement, index: int, error: QuotaExceeded) -> bool:
        """Keep a task waiting until its outcome fits, without a command per try. Return whether it may continue."""
        while not (session.closed or self._is_over(placement, index)):
            state = self._machine.state
            project = state.jobs[placement.job_id].spec.project
            reason = shortage(state, project, error.need, error.level)
            if not reason:
                return True
            await self._stall(placement, index, reason)
        return session.closed  # then the executor repeats the request

    async def _stall(self, placement: Placement, index: int, reason: str) -> None:
        """Block a task that holds a value, and wait until it should try again to store it."""
        pause_s = self._waits.record_stall(placement, index, reason)
        await self._watchers.until(placement.uid, lambda: self._is_over(placement, index), pause_s)

    def _is_over(self, placement: Placement, index: int) -> bool:
        """Whether a task has ended, or its job was canceled or has failed."""
        state = self._machine.state
        row = state.placements.get(placement.id)
        return row is None or not row.has(index) or state.jobs[placement.job_id].closed

    async def _answer(self, session: Session, placement: Placement, call: pb.StepCall) -> StepReply:
        request, uid = _decode(call.request), placement.uid
        if placement.id not in self._machine.state.placements:  # its job may be gone, too
            return _EXIT
        if request.no_room:
            await self._stall(placement, call.index, request.no_room)
            return StepReply(must_exit=self._is_over(placement, call.index))
        if not self._machine.state.jobs[placement.job_id].spec.durable:
            raise InvalidArgument(f"job {placement.job_id} is not a workflow")
        checked = self._machine.state.jobs[placement.job_id].spec.groups[0].checks
        if checked:
            return await self._answer_check(placement, checked, request)
        if placement.group == MASTER_GROUP and request.after > self._machine.state.steps.of(uid).order:
            return _EXIT  # the process has outlived a restore that lost some of its steps
        if request.child is not None:
            child_id = names.new_key("id", request.child.id, names.project_in(placement.job_id))
            request = replace(request, child=replace(request.child, id=child_id))
        if request.child and request.begin:
            await self._unarchive_child(placement, request.begin[0], request.child)
            if placement.id not in self._machine.state.placements:
                return _EXIT
        if (request.begin or request.outcome) and not await self._record(placement, call.index, request):
            return _EXIT
        if placement.group != MASTER_GROUP:
            if request.outcome:
                return StepReply()
            return self._inputs(placement, call.index, request.after)
        if predates_restore(self._machine.state, placement):
            return _EXIT  # what the process knows may differ from the restored steps
        if request.awaits and not await self._linger(placement, request):
            return _EXIT
        state = self._machine.state
        job = state.job_of(uid)
        if job is None or placement.id not in state.placements or job.closed:
            return _EXIT
        if placement.id < job.outdated_below:
            return _EXIT  # only a new replay can find the position at which `Canceled` is raised
        if job.paused or session.draining or session.name in state.drains:
            return _EXIT  # between two steps, nothing is interrupted
        has_returned = request.begin and request.begin[0].kind == END  # the end of the job frees its memory
        if not has_returned and memory_exhausted(state, job.spec.project):
            return _EXIT  # it is placed again when there is room
        reply, crash = _page(state.steps.of(uid).after(request.after)), state.groups[uid, MASTER_GROUP].crash
        if not request.after:
            reply = replace(reply, renewals=job.renewals)
        if job.cancel_order:
            reply = replace(reply, cancel_order=job.cancel_order)
        if losses := len(state.placements[placement.id].lost_on):
            reply = replace(reply, losses=losses)
        if crash is None or crash.step in state.steps.of(uid).steps:
            return reply
        return replace(reply, crash=crash)

    async def _answer_check(self, placement: Placement, checked: CheckedRun, request: StepRequest) -> StepReply:
        """A check can only read the steps of the run, and record its verdict as its own step END."""
        if request.outcome is not None:
            await self._record(placement, 0, StepRequest(begin=(StepSpec(1, END),), outcome=request.outcome))
            return _EXIT
        state = self._machine.state
        project = state.jobs[placement.job_id].spec.project
        if checked.uid not in state.job_ids:
            state = await self._archive.job(checked.id, checked.uid) or state
        job = state.job_of(checked.uid)
        if job is None or job.spec.project != project:
            raise FailedPrecondition("the job being checked was deleted")
        return _page([step for step in compared_steps(state, job, checked.from_step) if step.order > request.after])

    async def _record(self, placement: Placement, index: int, request: StepRequest) -> bool:
        """Commit the steps of a request, and return whether the process continues. The same log entry places the new
        tasks, or suspends the job if it waits for one of them and no slot is free; see `_linger`."""
        command = await self._proposer.admit(self._command(placement, index, request))
        propose, is_suspended = self._proposer.propose_internal, False
        if _suspends_at_once(self._machine.state, placement, request):
            suspend = SuspendJob(placement.id, request.awaits, request.after)
            _, is_suspended = await asyncio.gather(propose(command), propose(suspend))
        else:
            self._place_tasks(placement.uid, command)
            await propose(command)
        self._waits.end_stall(placement.id, index)
        if request.begin and request.begin[0].kind == CANCEL:
            await self._revoke(placement.uid, request.begin[0])
        state = self._machine.state
        has_timer = request.begin and request.begin[0].wait_ms
        if state.queued_groups(placement.uid) or request.child or has_timer or state.closing:
            self._term.wake()
        return not is_suspended

    async def _revoke(self, uid: int, cancel: StepSpec) -> None:
        """Tell the executors to stop the task or the child of a canceled future."""
        self._term.wake()
        for step in filter(None, map(self._machine.state.steps.of(uid).steps.get, cancel.needs)):
            await self._placer.revoke_tasks(uid, step.group)

    def _place_tasks(self, uid: int, command: RecordSteps) -> None:
        """Place the tasks of new steps, unless they may have to wait for a backoff or for other steps."""
        spec = command.group
        if spec is not None and not command.has_failed and not any(step.needs for step in command.begin):
            self._placer.place_new(self._machine.state.job_of(uid), [Group(uid, spec.name, 0, spec.count, spec=spec)])

    async def _unarchive_child(self, placement: Placement, step: StepSpec, child: JobSpec) -> None:
        """Return the job that has the key of this step to the state, so that its parent can adopt it."""
        state = self._machine.state
        uid = state.archived_jobs.uids.get(child.id)
        if uid is None or step.number in state.steps.of(placement.uid).steps:
            return
        key = derive_key(state.jobs[placement.job_id].key, step.path)
        archived = await self._archive.job(child.id, uid)
        if archived is not None and archived.jobs[child.id].key == key:
            with suppress(FailedPrecondition):  # it has just expired, so it begins again
                await self._archive.unarchive(child.id, uid)

    def _command(self, placement: Placement, index: int, request: StepRequest) -> RecordSteps:
        state, group, child = self._machine.state, request.group, request.child
        is_new = request.begin and request.begin[0].number not in state.steps.of(placement.uid).steps
        if child and is_new and schedule_of(child.id[: 3 * NAME_CHARS_MAX]) in state.schedules:
            raise InvalidArgument(f"id = {child.id}: is reserved for the runs of a schedule; use another")
        return RecordSteps(
            placement.id,
            index,
            request.begin,
            request.outcome,
            group and replace(group, retry=group.retry.with_defaults(DEFAULT_RETRY)),
            request.has_failed,
            child and self._completed(child, state.jobs[placement.job_id].spec),
            run_ms=request.run_ms,
        )

    def _completed(self, child: JobSpec, parent: JobSpec) -> JobSpec:
        """A child uses its parent's code."""
        child = named_child(self._machine.state, child, parent)
        version = {key: value for key, value in parent.labels.items() if key == "version"}
        return with_retry_policy(replace(child, labels=version | child.labels))

    async def _linger(self, placement: Placement, request: StepRequest) -> bool:
        """Wait briefly for a step to end, and otherwise suspend the job. Return whether the process continues."""
        awaits, after = request.awaits, request.after

        def is_over() -> bool:
            return has_ended(self._machine.state, placement.uid, awaits, after)

        # if workflows fill all slots, their steps could not start while they linger; a short replay costs less
        gives_way = request.linger_ms <= LINGER_MS_MIN and _is_slot_needed(self._machine.state)
        if request.linger_ms and not gives_way:
            await self._watchers.until(placement.uid, is_over, request.linger_ms / 1_000)
        return is_over() or not await self._proposer.propose_internal(
            SuspendJob(placement.id, awaits, after, request.need)
        )

    def _inputs(self, placement: Placement, index: int, after: int) -> StepReply:
        state = self._machine.state
        if placement.id not in state.placements:
            return _EXIT
        steps = state.steps.of(placement.uid).steps
        own = steps[state.groups[placement.uid, placement.group].steps[index]]
        numbers = (own.spec.number, *own.spec.needs)[after : after + PAGE_STEPS + 1]
        return _page([steps[number] for number in numbers])


def _suspends_at_once(state: State, placement: Placement, request: StepRequest) -> bool:
    if predates_restore(state, placement):
        return False  # the awaited step may need a lost step, which only a replay can begin
    return bool(request.awaits) and request.linger_ms <= LINGER_MS_MIN and not _has_free_slot(state)


def _is_slot_needed(state: State) -> bool:
    """Return whether all slots are taken, and further tasks wait in a queue or on an executor."""
    if _has_free_slot(state):
        return False
    return bool(state.queues) or any(state.active(uid) > one.slots for uid, one in state.executors.items())


def _has_free_slot(state: State) -> bool:
    return any(state.active(uid) < executor.slots for uid, executor in state.executors.items())


def _decode(data: bytes) -> StepRequest:
    if has_more_values(data):
        raise InvalidArgument(f"the request must have at most {VALUES_MAX} values")
    try:
        request: StepRequest = decoder(StepRequest)(data)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"cannot read the request: {str(error)[:500]}") from None
    return request


def _page(steps: list[Step]) -> StepReply:
    first = next(in_parts(steps, size_of, PAGE_BYTES, PAGE_STEPS), [])
    return StepReply(tuple(first), more=len(first) < len(steps))


def _send(session: Session, call: pb.StepCall, reply: StepReply) -> None:
    session.send(pb.LeaderMessage(step_answer=pb.StepAnswer(id=call.id, reply=_encode(reply))))
