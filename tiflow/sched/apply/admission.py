"""Validation of commands. The leader calls `admit` before it logs a command; `apply` then trusts the log.

So two releases may disagree about what a valid job is, and still apply the same log with the same result. The code
that `apply` uses never imports this module, which an import contract enforces.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import Rejected
from tiflow.sched.apply.access import secrets_of
from tiflow.sched.apply.calls import bound
from tiflow.sched.apply.schedules import spec_of_run
from tiflow.sched.state.bounds import Bounds
from tiflow.sched.state.commands import (
    FORMAT,
    AddGroup,
    AddToken,
    AnyCommand,
    AppendCalls,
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
    ExpireArchived,
    ExpireExecutor,
    ExpireJob,
    FireSchedule,
    PruneJobs,
    PutSchedule,
    RecordSteps,
    RegisterExecutor,
    RestoreJob,
    RetryTasks,
    RevokeCertificates,
    RevokeToken,
    SendSignal,
    SetHold,
    SetLimit,
    SetProject,
    StopBackfill,
    SubmitJob,
    TaskEvents,
    TriggerSchedule,
    UndrainExecutor,
    UpgradeJob,
)
from tiflow.sched.state.model import SCHEDULE_SPEC_BYTES_MAX
from tiflow.sched.state.tables import Tables
from tiflow.spec import names
from tiflow.spec.data.items import are_distinct, check_items
from tiflow.spec.deployed import apps
from tiflow.spec.deployed.signatures import check_hints
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.follow_ups import all_groups, changed
from tiflow.spec.limits import NO_RATE
from tiflow.spec.model import (
    APPENDED_BYTES_MAX,
    ATTACHMENTS_MAX,
    ERROR_CHARS_MAX,
    IMAGES_LABEL,
    IMAGES_LABEL_CHARS_MAX,
    LABEL_CHARS_MAX,
    MASTER_GROUP,
    GroupSpec,
    JobSpec,
    Python,
    encoded_bytes,
)
from tiflow.spec.packages import check_sent
from tiflow.spec.record import check_depth, check_format
from tiflow.spec.rules import Length, check_fields, check_id
from tiflow.spec.steps import CALL, CANCEL, CANCELED, CONTINUE, END, JOB, SIGNAL, SLEEP, START
from tiflow.spec.validate import (
    check_group,
    check_job,
    check_regex_count,
    check_resources,
    check_size,
    check_starts_at_once,
    with_any_keys,
)

#: The bounds of this release. The leader writes them into the state if the stored bounds differ.
BOUNDS = Bounds()

_Command = TypeVar("_Command", bound=AnyCommand)


def admit(state: Tables, command: _Command) -> _Command:
    """Check a command, and return it with the size of its spec, so that `apply` need not measure it. A command that
    was admitted before is returned unchanged.

    Raises:
        InvalidField: The command is invalid. The message names the field, its value and the remedy.
        FailedPrecondition: A master that is not upgraded yet could not read the command.
    """
    if state.format < FORMAT:
        check_format(command, state.format)
    if getattr(command, "spec_bytes", False):
        return command
    check_depth(command)
    check = _CHECKS.get(type(command))
    if check is None:
        return command
    admitted: _Command = check(state, command)
    if type(command) is FireSchedule:
        return admitted
    spec = spec_to_check(state, command)
    if isinstance(spec, JobSpec):
        _check_sent(all_groups(spec))
    elif isinstance(spec, GroupSpec):
        _check_sent((spec,))
    return admitted


def _check_sent(groups: tuple[GroupSpec, ...]) -> None:
    for group in groups:
        has_pack = any(one.role == "pack" for one in group.attachments)
        if group.files is not None and not (group.files.is_sent and (has_pack or not group.files.base)):
            raise InvalidField("files", "have not been sent; submit the job file with a client, or clone the job")


def spec_to_check(state: Tables, command: AnyCommand) -> JobSpec | GroupSpec | apps.AppVersion | None:
    """Return the spec that `admit` would check. Checking the spec is the only part of `admit` that can be slow."""
    if type(command) not in _CHECKS or getattr(command, "spec_bytes", False):
        return None
    match command:
        case SubmitJob(spec=spec) | RestoreJob(spec=spec) | PutSchedule(spec=spec):
            return spec
        case AddGroup(group=group):
            return group
        case DeployApp():
            return command.version
        case RecordSteps():
            return command.group or command.child
        case FireSchedule() | TriggerSchedule() if command.name in state.schedules:
            return spec_of_run(state.schedules[command.name], command)
    return None


def ends_work(command: AnyCommand) -> bool:
    """Whether the command ends or removes something, so that it is accepted when the disk is nearly full."""
    if type(command) is AddToken:  # the token of a master replaces its earlier token
        return bool(command.masters)
    return type(command) in _ENDING


_ENDING = {
    CloseJoining,
    DeleteApp,
    DeleteArchived,
    CancelJob,
    CancelTasks,
    CloseGroups,
    DeleteJob,
    DeleteProject,
    DeleteSchedule,
    DeleteSecret,
    DrainExecutor,
    ExpireArchived,
    ExpireExecutor,
    ExpireJob,
    PruneJobs,
    RevokeCertificates,
    RevokeToken,
    SetHold,  # to move the cluster to larger disks
    StopBackfill,
    TaskEvents,  # their number is limited, because no more tasks are placed
}


def _submit_job(state: Tables, command: SubmitJob) -> SubmitJob:
    check_fields(command)
    size = _check_new(command.spec)
    _check_secrets(state, command.spec)
    if command.spec.call is not None and command.spec.call.overrides is not None:
        (group,) = bound(state, command.spec).groups  # the caller's options may conflict with those of the function
        check_group(group)
        secrets_of(state, command.spec.project, command.spec.call.overrides.secrets.values())
    return replace(command, spec_bytes=size)


def _check_secrets(state: Tables, spec: JobSpec) -> None:
    """Report a wrong secret name early. The authoritative check happens again when a task is assigned."""
    for group in all_groups(spec):
        if group.secrets:
            secrets_of(state, spec.project, group.secrets.values())


def _check_new(spec: JobSpec) -> int:
    """Check the spec of a job that starts now, and return its size in bytes."""
    size = check_job(spec)
    for group in all_groups(spec):
        check_sent(group)
        if group.items_from:
            reason = "must be read by the client before it submits the job; only schedules read items at each run"
            raise InvalidField("items", reason, group.items_from)
    return size


def _restore_job(_state: Tables, command: RestoreJob) -> RestoreJob:
    if command.spec is None:
        return command
    return replace(command, spec_bytes=check_job(command.spec))


def _add_group(state: Tables, command: AddGroup) -> AddGroup:
    if getattr(command.group.work, "durable", False):
        raise InvalidField("durable", "only the function of a workflow can start steps")
    _check_group_secrets(state, command.uid, command.group)
    return replace(command, spec_bytes=_check_added(command.group))


def _append_calls(state: Tables, command: AppendCalls) -> AppendCalls:
    if len(command.items) > APPENDED_BYTES_MAX:
        raise InvalidField("items", f"must have at most {APPENDED_BYTES_MAX} bytes; add a group", len(command.items))
    check_items([command.items], "items")
    group = state.groups.get((command.uid, command.group))
    if group is not None and group.spec is not None:
        _check_group_secrets(state, command.uid, group.spec)
    return command


def _check_group_secrets(state: Tables, uid: int, group: GroupSpec) -> None:
    if group.secrets and (job := state.job_of(uid)) is not None:
        secrets_of(state, job.spec.project, group.secrets.values())


def _check_added(group: GroupSpec) -> int:
    """Check the spec of a group that is added to an open job, and return its size in bytes."""
    check_regex_count((group,))
    check_group(group)
    check_sent(group)
    return check_size(group)


def _record_steps(state: Tables, command: RecordSteps) -> RecordSteps:
    begin, group, child = command.begin, command.group, command.child
    placement = state.placements.get(command.placement)
    if placement is None:
        return RecordSteps(command.placement)  # `apply` ignores it
    project, kinds = state.jobs[placement.job_id].spec.project, {spec.kind for spec in begin}
    parts = [part for part in (command.outcome, group, child) if part is not None]
    if group:
        allowed = {CALL}
    elif child:
        allowed = {JOB, START}
    elif command.outcome:
        allowed = {CALL, JOB, START, CANCELED, CONTINUE, END}
    else:
        allowed = {SLEEP, SIGNAL, CANCEL}
    if (
        len(parts) > 1
        or not kinds <= allowed
        or len({spec.number for spec in begin}) != len(begin)
        or (len(begin) != group.count if group else len(begin) > 1)
        or (command.has_failed and len(begin) != 1)
        or any(spec.wait_ms is not None for spec in begin if spec.kind != SLEEP)
        or any(len(spec.needs) != int(spec.kind == CANCEL) for spec in begin if not (group or command.outcome))
    ):
        raise InvalidField("begin", "does not match the other fields; use the same release of tiflow everywhere")
    if group is not None:
        if not getattr(group.work, "durable", False) or group.name == MASTER_GROUP:
            raise InvalidField("group", "must consist of steps")
        if group.secrets:
            secrets_of(state, project, group.secrets.values())
        return replace(command, spec_bytes=_check_added(group))
    if child is not None:
        if kinds != {START}:
            if not child.durable:
                raise InvalidField("child", "must be a workflow")
            check_starts_at_once(child, "a child workflow", "remove it")
        elif not (child.durable or child.is_call):
            raise InvalidField("child", "must be a workflow or a call")
        _check_secrets(state, replace(child, project=project))
        return replace(command, spec_bytes=_check_new(child))
    return command


def _put_schedule(state: Tables, command: PutSchedule) -> PutSchedule:
    """Check everything except the cron line, which `tiflow.spec.cron` has already parsed."""
    check_fields(command)
    check_job(replace(command.spec, id=command.name))
    check_starts_at_once(command.spec, "a schedule", "use cron and overlap instead")
    for group in all_groups(command.spec):
        check_sent(group)
    known = state.schedules.get(command.name)
    if command.replaces and known is not None and known.spec.project != command.spec.project:
        # otherwise the new project could cancel and delete the runs of the old project
        reason = f"must remain {known.spec.project}; to move the schedule, delete it and create it again"
        raise InvalidField("project", reason, command.spec.project)
    _check_secrets(state, command.spec)
    size = check_size(command.spec)
    if size > SCHEDULE_SPEC_BYTES_MAX:
        reason = (
            f"must have at most {SCHEDULE_SPEC_BYTES_MAX} bytes for a schedule, got {size}; let a task read the items"
        )
        raise InvalidField("spec", reason)
    return replace(command, spec_bytes=size)


def _deploy_app(state: Tables, command: DeployApp) -> DeployApp:
    version = command.version
    check_fields(command)
    apps.check_app_name("app", names.bare(command.name))
    check_fields(version, "version.")
    size = len(msgpack.encode(version))
    if size > apps.VERSION_BYTES_MAX:
        reason = f"its functions and settings must have at most {apps.VERSION_BYTES_MAX} bytes, got {size}"
        raise InvalidField("app", f"{reason}; split it into several apps", names.bare(command.name))
    if not isinstance(version.code.work, Python):
        raise InvalidField("version.code", "must be Python code")
    defined: dict[str, object] = {}
    for limit in version.limits():
        if defined.setdefault(limit.name, limit) != limit:
            raise InvalidField("limit", "is defined twice with different values; define it once", limit.name)
    sample = _check_shared_attachments(version)
    settings_bytes = len(msgpack.encode(sample.code))
    groups = sum(len(list(all_groups(function.job))) for function in version.functions.values())
    if groups * settings_bytes > apps.COMBINED_BYTES_MAX:
        reason = (
            f"its {len(version.functions)} functions may share at most {apps.COMBINED_BYTES_MAX // groups} bytes of "
            f"settings, got {settings_bytes}; move large values of env into a file, or split the app"
        )
        raise InvalidField("app", reason, names.bare(command.name))
    schedules = {}
    for name, function in version.functions.items():
        spec = _check_app_function(state, command, name, sample)
        if function.timing is not None:
            schedules[name] = replace(command.schedules[name], spec_bytes=encoded_bytes(spec))
    return replace(command, schedules=schedules, spec_bytes=size)


def _check_shared_attachments(version: apps.AppVersion) -> apps.AppVersion:
    """Check the attachments that all functions share. Return the version with only one attachment of each role, which
    is enough to check each function."""
    by_role = {}
    for attachment in version.code.attachments:
        check_fields(attachment, "version.code.attachments.")
        by_role[attachment.role] = attachment
    if "items" in by_role:
        raise InvalidField("version.code.attachments.role", "does not apply to code; remove the attachment", "items")
    return replace(version, code=replace(version.code, attachments=tuple(by_role.values())))


def _check_app_function(state: Tables, command: DeployApp, name: str, sample: apps.AppVersion) -> JobSpec:
    """Check a function of a new version, and return the complete job of a call. `sample` is the result of
    `_check_shared_attachments`."""
    function = command.version.functions[name]
    apps.check_function_name(name)
    for record in (function, function.timing, *function.parameters):
        if record is not None:
            check_fields(record, f"{name}.")
    for parameter in function.parameters:
        check_hints(parameter, f"{name}.{parameter.name[:100]}")
    function.check_json(f"{name}.options")
    work = apps.deployed_work(function.job)
    if work is None or work.deployed != f"{names.bare(command.name)}/{name}" or len(function.job.groups) != 1:
        raise InvalidField("function", "must have a job with one group that calls it", name)
    if function.job.project != names.project_in(command.name):
        raise InvalidField(f"{name}.project", "must be the project of the app", function.job.project)
    spec = replace(apps.job_of(sample, function), id=command.name)
    _check_new(changed(spec, _with_any_keys))
    _check_sent(all_groups(spec))
    _check_secrets(state, spec)
    spec = replace(apps.job_of(command.version, function), id=command.name)
    for group in all_groups(spec):
        Length(0, ATTACHMENTS_MAX).check("attachments", group.attachments)
    check_size(spec)
    return spec


def _with_any_keys(spec: JobSpec) -> JobSpec:
    return replace(spec, groups=tuple(map(with_any_keys, spec.groups)))


def _trigger_schedule(state: Tables, command: TriggerSchedule) -> TriggerSchedule:
    check_fields(command)
    schedule = state.schedules.get(command.name)
    if schedule is None:
        return command
    return replace(command, spec_bytes=_check_new(spec_of_run(schedule, command)), distinct=_distinct(command))


def _distinct(command: FireSchedule | TriggerSchedule) -> tuple[str, ...]:
    return tuple(name for name, (_, blocks) in command.items.items() if are_distinct(blocks))


def _fire_schedule(state: Tables, command: FireSchedule) -> FireSchedule:
    """Store any error in the command, and thus in the schedule, because there is no caller to raise it to."""
    schedule = state.schedules.get(command.name)
    if schedule is None or not command.job_id or command.failure:
        return command
    try:
        return replace(command, spec_bytes=_check_new(spec_of_run(schedule, command)), distinct=_distinct(command))
    except Rejected as error:
        return replace(command, items={}, failure=str(error)[:ERROR_CHARS_MAX])


def _register_executor(_state: Tables, command: RegisterExecutor) -> RegisterExecutor:
    check_fields(command)
    for key, value in command.labels.items():
        check_id("labels", key)
        chars_max = IMAGES_LABEL_CHARS_MAX if key == IMAGES_LABEL else LABEL_CHARS_MAX
        Length(0, chars_max).check(f"labels.{key}", value)
    check_resources(command.capacity, "capacity")
    return command


def _set_limit(_state: Tables, command: SetLimit) -> SetLimit:
    check_fields(command)
    if not command.name.isprintable():
        raise InvalidField("name", "must consist of printable characters", command.name)
    if command.rate is not None and command.rate != NO_RATE:
        check_fields(command.rate, "rate.")
    return command


def _check_fields(_state: Tables, command: _Command) -> _Command:
    check_fields(command)
    return command


_CHECKS: dict[type, Callable[[Tables, Any], Any]] = {
    AddGroup: _add_group,
    AppendCalls: _append_calls,
    DeployApp: _deploy_app,
    DrainExecutor: _check_fields,
    FireSchedule: _fire_schedule,
    PutSchedule: _put_schedule,
    RecordSteps: _record_steps,
    SendSignal: _check_fields,
    RegisterExecutor: _register_executor,
    RestoreJob: _restore_job,
    RetryTasks: _check_fields,
    UpgradeJob: _check_fields,
    SetLimit: _set_limit,
    SetProject: _check_fields,
    SubmitJob: _submit_job,
    TriggerSchedule: _trigger_schedule,
    UndrainExecutor: _check_fields,
}
