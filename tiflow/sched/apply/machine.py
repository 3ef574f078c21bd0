"""The replicated state machine: the same entries in the same order give the same state on every master.

A handler reads the state and writes its changes to a draft. It does no I/O and reads no clock. Only `apply` changes
the state, after the handler has returned, so a command that is rejected changes nothing.

Source: Schneider, "Implementing fault-tolerant services using the state machine approach" (1990), section 2.
"""

from collections.abc import Callable, Iterator
from hashlib import sha256
from typing import Any, TypeAlias

from msgspec import MsgspecError, Struct
from msgspec.structs import replace

from tiflow.errors import Internal, Rejected
from tiflow.sched.apply.access import (
    add_token,
    admit_executor,
    close_joining,
    delete_secret,
    open_joining,
    put_secret,
    reseal_secrets,
    revoke_certificates,
    revoke_token,
    use_token,
)
from tiflow.sched.apply.apps import delete_app, deploy_app
from tiflow.sched.apply.archiving.archive import add_archive_changes, delete_archived, expire_archived
from tiflow.sched.apply.archiving.prune import prune_jobs, restore_job
from tiflow.sched.apply.archiving.unarchive import unarchive_job
from tiflow.sched.apply.calls import rebind_jobs
from tiflow.sched.apply.executors import (
    drain_executor,
    expire_executor,
    register_executor,
    set_hold,
    undrain_executor,
)
from tiflow.sched.apply.gangs.starts import join_gang, place_with_gangs
from tiflow.sched.apply.job_events import acknowledge, append_events, note_build
from tiflow.sched.apply.jobs import (
    cancel_job,
    delete_job,
    expire_job,
    pause_job,
    release_jobs,
    rerun_lost,
    resume_job,
    submit_job,
)
from tiflow.sched.apply.limits import set_limit, sweep_limits
from tiflow.sched.apply.pools import add_group, append_calls, cancel_tasks, close_groups
from tiflow.sched.apply.projects import delete_project, set_project
from tiflow.sched.apply.repairs import upgrade_job
from tiflow.sched.apply.rerun_job import retry_tasks
from tiflow.sched.apply.schedules import (
    delete_schedule,
    fire_schedule,
    pause_schedule,
    put_schedule,
    rewind_schedule,
    start_backfill,
    stop_backfill,
    trigger_schedule,
)
from tiflow.sched.apply.settle import settle
from tiflow.sched.apply.steps import end_timers, record_steps, send_signal, suspend_job, wake_jobs
from tiflow.sched.apply.tasks import block_tasks, preempt_tasks, task_events
from tiflow.sched.state.commands import (
    FORMAT,
    Acknowledge,
    AddGroup,
    AddToken,
    AdmitExecutor,
    AnyCommand,
    AppendCalls,
    BlockTasks,
    CancelJob,
    CancelTasks,
    CloseGroups,
    CloseJoining,
    DeleteApp,
    DeleteArchived,
    DeleteJob,
    DeleteProject,
    DeleteSchedule,
    DeleteSecret,
    DeployApp,
    DrainExecutor,
    EndTimers,
    ExpireArchived,
    ExpireExecutor,
    ExpireJob,
    FireSchedule,
    JoinGang,
    MarkState,
    NoteBuild,
    OpenJoining,
    PauseJob,
    PauseSchedule,
    PlaceTasks,
    PreemptTasks,
    PruneJobs,
    PutSchedule,
    PutSecret,
    RebindJobs,
    RecordSteps,
    RegisterExecutor,
    ReleaseJobs,
    RerunLost,
    ResealSecrets,
    RestoreJob,
    ResumeJob,
    RetryTasks,
    RevokeCertificates,
    RevokeToken,
    RewindSchedule,
    SendSignal,
    SetBounds,
    SetFormat,
    SetHold,
    SetLimit,
    SetProject,
    StartBackfill,
    StopBackfill,
    SubmitJob,
    SuspendJob,
    SweepLimits,
    TaskEvents,
    TriggerSchedule,
    UnarchiveJob,
    UndrainExecutor,
    UpgradeJob,
    UseToken,
    WakeJobs,
    decode_entry,
)
from tiflow.sched.state.commit import State
from tiflow.sched.state.digest import next_digest
from tiflow.sched.state.draft import ArchiveChange, Draft
from tiflow.sched.state.model import Mark
from tiflow.sched.state.snapshot import decode_state, encode_state
from tiflow.spec.record import clear_newer_fields

MARKS_MAX = 100  #: part of the format, because marks are stored in the state

Handler: TypeAlias = Callable[[Draft, Any], Any]


class Reply(Struct, frozen=True):
    """The result of a command. `value` is the return value of its handler."""

    revision: int  #: revision of the command
    value: Any = None
    error: Rejected | None = None  #: the command was rejected and changed nothing


class UnreadableEntry(Exception):
    """An entry or a snapshot was written by a newer release. The process must stop, because skipping an entry would
    make its state diverge from the other masters."""


class Machine:
    """Holds the state and applies log entries to it. Implements `tiflow.raft.api.StateMachine`.

    Attributes:
        state: Read-only. Do not store a reference to it, because `restore` replaces it.
        on_archived: Receives each change to the archive of the masters, with its number.
        on_changed: Receives the uid of each job that a command has changed or removed, perhaps several times.
        before_commit: Callbacks that receive the changes of each accepted command before they are written. They must
        not modify anything.
        on_restored: Callbacks that run after a snapshot has replaced the state.
    """

    def __init__(self) -> None:
        self.state = State()
        self.on_archived: Callable[[int, ArchiveChange], None] = lambda number, change: None
        self.on_changed: Callable[[int], None] = lambda uid: None
        self.before_commit: list[Callable[[Draft, AnyCommand], None]] = []
        self.on_restored: list[Callable[[], None]] = []

    def apply(self, entry: bytes) -> list[Reply]:
        """Apply one log entry. Return one reply per command; errors are replies, too.

        Raises:
            UnreadableEntry: The caller must stop the process.
        """
        try:
            decoded = decode_entry(entry)
        except MsgspecError as error:
            raise UnreadableEntry(f"this log needs a newer tiflow: {error}") from error
        state = self.state
        state.skipped_ms += max(0, decoded.term_at_ms - state.now_ms)
        state.now_ms = max(state.now_ms, decoded.at_ms)
        state.wall_ms = decoded.wall_ms
        for command in decoded.commands:
            if isinstance(command, SetFormat):
                _check_known(command.format)
        return [_apply_command(self, command) for command in decoded.commands]

    def snapshot(self) -> Iterator[bytes]:
        """Copy the tables of the state now, and encode them in slices of about 1 ms while the result is iterated."""
        return encode_state(self.state)

    def restore(self, data: bytes) -> None:
        """Replace the state with a snapshot that `snapshot` encoded.

        Raises:
            UnreadableEntry: The snapshot is damaged or was written by a newer release. The state is unchanged.
        """
        try:
            state = decode_state(data)
        except (MsgspecError, ValueError, TypeError) as error:
            raise UnreadableEntry(f"this snapshot is damaged or needs a newer tiflow: {error}") from error
        _check_known(state.format)
        self.state = state
        for restored in self.on_restored:
            restored()

    def digest(self) -> str:
        """Return a hash of the whole state, equal on all masters at the same revision. O(n), for tests and tools."""
        hash = sha256()
        for frame in self.snapshot():
            hash.update(frame)
        return hash.hexdigest()


def _check_known(format: int) -> None:
    if format > FORMAT:
        raise UnreadableEntry(f"the cluster uses format {format}, this tiflow supports up to {FORMAT}; upgrade it")


def _set_format(draft: Draft, command: SetFormat) -> None:
    draft.format = max(draft.format, command.format)
    draft.origin = draft.origin or command.origin


def _set_bounds(draft: Draft, command: SetBounds) -> None:
    draft.bounds = command.bounds


def _mark_state(draft: Draft, _command: MarkState) -> None:
    mark = Mark(draft.state.revision, draft.state.digest)
    draft.marks = (*draft.marks, mark)[-MARKS_MAX:]
    if draft.histories and not draft.histories[-1].id:
        newest = replace(draft.histories[-1], id=f"{draft.state.wall_ms:x}", first_placement=draft.next_placement)
        draft.histories = (*draft.histories[:-1], newest)


def _apply_command(machine: Machine, command: AnyCommand) -> Reply:
    state = machine.state
    state.revision += 1
    draft = Draft(state)
    try:
        value = HANDLERS[type(command)](draft, command)
        settle(draft)
        if draft.new_events:
            append_events(draft, command)
        add_archive_changes(draft)
    except Rejected as error:
        state.digest = next_digest(state, None)
        return Reply(state.revision, error=error)
    except (MemoryError, RecursionError):
        raise  # may happen on one replica only
    except Exception as bug:  # noqa: BLE001  happens on every replica, because a handler uses only its arguments
        state.digest = next_digest(state, None)
        return Reply(state.revision, error=Internal(f"{type(command).__name__}: {type(bug).__name__}: {bug}"))
    if state.format < FORMAT:
        for record in draft.records():
            clear_newer_fields(record, state.format)
    for number, change in enumerate(draft.archived, state.archived + 1):
        machine.on_archived(number, change)
    for observer in machine.before_commit:
        observer(draft, command)
    state.commit(draft)
    state.digest = next_digest(state, draft)
    for uid in draft.changed_jobs():
        machine.on_changed(uid)
    return Reply(state.revision, value)


HANDLERS: dict[type, Handler] = {
    SubmitJob: submit_job,
    CancelJob: cancel_job,
    DeleteJob: delete_job,
    RegisterExecutor: register_executor,
    ExpireExecutor: expire_executor,
    PlaceTasks: place_with_gangs,
    JoinGang: join_gang,
    TaskEvents: task_events,
    BlockTasks: block_tasks,
    PreemptTasks: preempt_tasks,
    RerunLost: rerun_lost,
    PauseJob: pause_job,
    ResumeJob: resume_job,
    ExpireJob: expire_job,
    ReleaseJobs: release_jobs,
    SetProject: set_project,
    SetLimit: set_limit,
    SweepLimits: sweep_limits,
    DeleteProject: delete_project,
    PutSchedule: put_schedule,
    DeleteSchedule: delete_schedule,
    FireSchedule: fire_schedule,
    PauseSchedule: pause_schedule,
    TriggerSchedule: trigger_schedule,
    StartBackfill: start_backfill,
    StopBackfill: stop_backfill,
    DeployApp: deploy_app,
    DeleteApp: delete_app,
    DrainExecutor: drain_executor,
    UndrainExecutor: undrain_executor,
    SetFormat: _set_format,
    SetHold: set_hold,
    AddToken: add_token,
    RevokeToken: revoke_token,
    UseToken: use_token,
    RevokeCertificates: revoke_certificates,
    OpenJoining: open_joining,
    CloseJoining: close_joining,
    AdmitExecutor: admit_executor,
    PutSecret: put_secret,
    DeleteSecret: delete_secret,
    ResealSecrets: reseal_secrets,
    SetBounds: _set_bounds,
    MarkState: _mark_state,
    AddGroup: add_group,
    AppendCalls: append_calls,
    CloseGroups: close_groups,
    CancelTasks: cancel_tasks,
    PruneJobs: prune_jobs,
    RestoreJob: restore_job,
    ExpireArchived: expire_archived,
    DeleteArchived: delete_archived,
    UnarchiveJob: unarchive_job,
    RetryTasks: retry_tasks,
    UpgradeJob: upgrade_job,
    RebindJobs: rebind_jobs,
    RewindSchedule: rewind_schedule,
    NoteBuild: note_build,
    Acknowledge: acknowledge,
    RecordSteps: record_steps,
    SuspendJob: suspend_job,
    SendSignal: send_signal,
    EndTimers: end_timers,
    WakeJobs: wake_jobs,
}
