"""The table of rights: who may call which gRPC method and HTTP route. One without a row is refused."""

from functools import lru_cache
from typing import Final

from msgspec import Struct

from tiflow.errors import PermissionDenied
from tiflow.security.principal import (
    ADMIN,
    EXECUTOR,
    JOIN,
    MASTER,
    METRICS,
    OPERATOR,
    STRANGER,
    SUBMITTER,
    TASK,
    UNVERIFIED,
    VIEWER,
    Principal,
)


class Right(Struct, frozen=True):
    """Who may call a method, besides masters. From `job` on, the attributes name fields of its request."""

    role: str = ""  #: the lowest role of users and tasks; "": none
    also: tuple[str, ...] = ()  #: EXECUTOR, METRICS, JOIN, or TASK: a canceled one, which is a viewer, cleans up
    is_open: bool = False  #: whether strangers may use this route
    joins: bool = False  #: whether strangers may call this method while joining is open
    shows_all: bool = False  #: whether it shows all projects, so that callers who are limited to some may not use it
    is_audited: bool = False  #: whether the audit log has it although it only reads
    repeats: bool = False  #: whether it writes so often that the audit log counts equal calls
    submits: bool = False  #: whether it counts as a submission
    adds: bool = False  #: whether it adds to the share of a project in another way
    unarchives: bool = False  #: whether it does so if the job is archived
    job: str = ""  #: id of a job that must be in the caller's projects
    uid: str = ""  #: uid of such a job
    schedule: str = ""  #: name of such a schedule
    spec: str = ""  #: description of a new job, which must be in these projects, too
    project: str = ""  #: name of such a project


_MASTERS, _VIEW, _OPERATE, _ADMINISTER = Right(), Right(VIEWER), Right(OPERATOR), Right(ADMIN)
_VIEW_JOB, _CHANGE_JOB = Right(VIEWER, job="id"), Right(SUBMITTER, job="id")
_CHANGE_POOL = Right(SUBMITTER, (TASK,), repeats=True, uid="uid")
_CHANGE_SCHEDULE = Right(SUBMITTER, schedule="name")
_READ_EXECUTOR, _CALL_MEMBER = Right(VIEWER, uid="job_uid"), Right(also=(EXECUTOR,), uid="job_uid")
#: an executor may use these two, and FindMember, only for an attempt that is placed on it now
_CHECKPOINTS = Right(
    SUBMITTER, (EXECUTOR, TASK), repeats=True, unarchives=True, job="holder.job_id", uid="holder.uid"
)
_WORKERS = Right(also=(EXECUTOR,), uid="uid")
_OPEN, _ANY_CALLER, _SUBMIT = Right(is_open=True), Right(VIEWER, (EXECUTOR, METRICS, JOIN)), Right(SUBMITTER)
_SCRAPE, _CHANGE_MEMBER = Right(VIEWER, (METRICS,), shows_all=True), Right(SUBMITTER, is_audited=True, job="id")

RIGHTS: Final = {
    # ---- jobs. Lists contain only the projects of the caller
    "SubmitJob": Right(SUBMITTER, submits=True, spec="spec"),
    "CheckJob": Right(SUBMITTER, submits=True, spec="spec"),
    "CloneJob": Right(SUBMITTER, submits=True, job="id"),
    "ContinueJob": Right(SUBMITTER, submits=True, job="from_id", spec="spec"),
    "UpdateJob": Right(SUBMITTER, adds=True, job="spec.id", spec="spec"),
    "CancelJob": Right(SUBMITTER, (TASK,), job="id"),
    "DeleteJob": _CHANGE_JOB,
    "PauseJob": _CHANGE_JOB,
    "ResumeJob": _CHANGE_JOB,
    "RetryJob": Right(SUBMITTER, unarchives=True, job="id"),
    "RestartJob": Right(SUBMITTER, unarchives=True, job="id"),
    "RerunLost": Right(SUBMITTER, unarchives=True, job="id", uid="uid"),
    "StartJob": Right(SUBMITTER, submits=True, schedule="name"),
    "SendSignal": Right(SUBMITTER, adds=True, job="id", uid="uid"),
    "ListSteps": Right(VIEWER, is_audited=True, job="id", uid="uid"),
    "ListJobs": _VIEW,
    "GetJob": _VIEW_JOB,
    "WatchJob": Right(VIEWER, is_audited=True, job="id", uid="uid"),
    "GetGrid": _VIEW_JOB,
    "ListTasks": _VIEW_JOB,
    "GetAttempts": _VIEW_JOB,
    "GetErrors": _VIEW_JOB,
    "GetTimeline": _VIEW_JOB,
    "ExplainJob": _VIEW_JOB,
    "JobEvents": _VIEW_JOB,
    "GetJobStory": _VIEW_JOB,
    "ReadMember": _VIEW_JOB,
    "PostToMember": _CHANGE_MEMBER,
    # ---- pools, workers and checkpoints
    "AddGroup": Right(SUBMITTER, repeats=True, adds=True, uid="uid"),
    "CloseGroups": _CHANGE_POOL,
    "CancelTasks": _CHANGE_POOL,
    "RenewClient": _CHANGE_POOL,
    "StartWorkers": _WORKERS,
    "StopWorkers": _WORKERS,
    "FindMember": Right(also=(EXECUTOR,), uid="holder.uid"),
    "FindOutputs": Right(also=(EXECUTOR,), uid="uid"),  # only for a placement on it that has them as inputs
    "PutCheckpoint": _CHECKPOINTS,
    "GetCheckpoint": _CHECKPOINTS,
    "DeleteCheckpoint": _CHECKPOINTS,
    "ListCheckpoints": _CHECKPOINTS,
    # ---- blobs. Executors hold those of all projects, and can read the ones whose SHA-256 they know
    "KeepBlobs": Right(SUBMITTER, repeats=True, project="project"),
    "RenewLeases": Right(SUBMITTER, (TASK,)),
    "FindBlobs": Right(SUBMITTER, (EXECUTOR,), project="project"),
    "WriteBlobs": Right(SUBMITTER, repeats=True, project="project"),
    "ReadBlobs": Right(SUBMITTER, (EXECUTOR,), is_audited=True, project="project"),
    "ReportBlobs": Right(also=(EXECUTOR,)),
    "RefusePlacement": Right(also=(EXECUTOR,)),
    "ExpectBlobs": _MASTERS,
    "CopyBlobs": _MASTERS,
    # ---- schedules and projects
    "CreateSchedule": Right(SUBMITTER, adds=True, schedule="name", spec="spec"),
    "UpdateSchedule": Right(SUBMITTER, adds=True, schedule="name"),  # its project cannot change
    "TriggerSchedule": Right(SUBMITTER, submits=True, schedule="name"),
    "PauseSchedule": _CHANGE_SCHEDULE,
    "ResumeSchedule": _CHANGE_SCHEDULE,
    "DeleteSchedule": _CHANGE_SCHEDULE,
    "GetSchedule": Right(VIEWER, schedule="name"),
    "ListSchedules": _VIEW,
    "ListProjects": _VIEW,
    "SetProject": _OPERATE,
    "DeleteProject": _OPERATE,
    # ---- executors
    "ListExecutors": _VIEW,
    "ListExecutorTasks": _VIEW,
    "ReadExecutor": Right(VIEWER, is_audited=True),  # and the row of the method that is relayed
    "GetTicket": Right(VIEWER, is_audited=True, uid="uid"),
    "GetResultStore": _VIEW,
    "DrainExecutor": _OPERATE,
    "UndrainExecutor": _OPERATE,
    "Sessions/Session": Right(also=(EXECUTOR,)),
    # ---- the port of an executor. All callers but masters show a ticket for the job
    "Executor/Identify": _VIEW,
    "Executor/FetchResult": _READ_EXECUTOR,
    "Executor/FetchStored": Right(VIEWER, uid="task.job_uid"),
    "Executor/ListFiles": _READ_EXECUTOR,
    "Executor/Logs": _READ_EXECUTOR,
    "Executor/Output": _READ_EXECUTOR,
    "Executor/OwnLog": _ADMINISTER,
    "Executor/Deliver": _CALL_MEMBER,
    "Executor/AskMember": _CALL_MEMBER,
    "Executor/ReadItems": _MASTERS,
    "Executor/Attempts": _MASTERS,
    "Executor/Inspect": _MASTERS,
    "Store/WriteBlobs": Right(VIEWER, project="project"),  # with a ticket for the project
    "Store/ReadBlobs": Right(VIEWER, project="project"),
    "Store/ExpectBlobs": _MASTERS,
    "Store/CopyBlobs": _MASTERS,
    # ---- the cluster
    "RaftStatus": _VIEW,
    "ClusterStatus": _VIEW,
    "GetOverview": _VIEW,
    "GetStatus": _VIEW,
    "WatchEvents": _VIEW,
    "RaftTransfer": _OPERATE,
    "HoldCluster": _OPERATE,
    "RaftSnapshot": _ADMINISTER,
    "FinalizeUpgrade": _ADMINISTER,
    "MoveMetadata": _ADMINISTER,
    "BackupCluster": Right(ADMIN, is_audited=True),
    "InspectMaster": _VIEW,
    "InspectExecutors": _VIEW,
    "ReportMaster": Right(ADMIN, is_audited=True),
    "ReportExecutor": Right(ADMIN, is_audited=True),
    # ---- access
    "GetCaller": _ANY_CALLER,
    "CreateToken": _ADMINISTER,
    "ListTokens": _ADMINISTER,
    "RevokeToken": _ADMINISTER,
    "RevokeCertificates": _ADMINISTER,
    "GetAuthority": _ADMINISTER,
    "IssueCertificate": Right(also=(EXECUTOR, JOIN), joins=True),
    "AdmitMaster": Right(joins=True, is_audited=True),
    "CloseJoining": _ADMINISTER,
    "ReadAudit": Right(ADMIN, is_audited=True),
    "PutSecret": _ADMINISTER,
    "ListSecrets": _ADMINISTER,
    "DeleteSecret": _ADMINISTER,
    # ---- between masters
    "WriteSecretKey": _MASTERS,
    "ReadSecretKey": _MASTERS,
    "Authenticate": _MASTERS,
    "ShareToken": _MASTERS,
    "ReadArchive": _MASTERS,
    "WriteValue": _MASTERS,
    "ReadValue": _MASTERS,
    "Raft/Introduce": _MASTERS,
    "Raft/Stream": _MASTERS,
    "Raft/Identify": _MASTERS,
    # ---- HTTP. GET includes HEAD. The files of the dashboard contain no data
    "GET /healthz": _OPEN,
    "GET /readyz": _OPEN,
    "GET /": _OPEN,
    "GET /docs": _OPEN,
    "GET /static/{name}": _OPEN,
    "POST /login": Right(VIEWER, is_audited=True),
    "POST /logout": _OPEN,
    "GET /metrics": _SCRAPE,
    "GET /metrics/jobs": _SCRAPE,
    "GET /openapi.json": _VIEW,
    # ---- the routes of job masters and workers
    "GET /api/v1/jobs/{id}/{path}": _VIEW_JOB,
    "POST /api/v1/jobs/{id}/{path}": _CHANGE_MEMBER,
    "PUT /api/v1/jobs/{id}/{path}": _CHANGE_MEMBER,
    "PATCH /api/v1/jobs/{id}/{path}": _CHANGE_MEMBER,
    "DELETE /api/v1/jobs/{id}/{path}": _CHANGE_MEMBER,
    # ---- REST. These routes call the methods above for their caller, whose rows check projects and are audited
    "GET /api/v1/jobs": _VIEW,
    "POST /api/v1/jobs": _SUBMIT,
    "POST /api/v1/jobs/bulk": _SUBMIT,
    "GET /api/v1/jobs/{id}": _VIEW,
    "DELETE /api/v1/jobs/{id}": _SUBMIT,
    "POST /api/v1/jobs/{id}/cancel": Right(SUBMITTER, (TASK,)),
    "POST /api/v1/jobs/{id}/pause": _SUBMIT,
    "POST /api/v1/jobs/{id}/resume": _SUBMIT,
    "POST /api/v1/jobs/{id}/retry": _SUBMIT,
    "POST /api/v1/jobs/{id}/clone": _SUBMIT,
    "POST /api/v1/jobs/{id}/signal": _SUBMIT,
    "GET /api/v1/jobs/{id}/steps": _VIEW,
    "GET /api/v1/jobs/{id}/tasks": _VIEW,
    "GET /api/v1/jobs/{id}/tasks/{group}/{index}": _VIEW,
    "GET /api/v1/jobs/{id}/errors": _VIEW,
    "GET /api/v1/jobs/{id}/timeline": _VIEW,
    "GET /api/v1/jobs/{id}/events": _VIEW,
    "GET /api/v1/jobs/{id}/grid": _VIEW,
    "GET /api/v1/jobs/{id}/checkpoints": _SUBMIT,
    "GET /api/v1/jobs/{id}/explain": _VIEW,
    "GET /api/v1/jobs/{id}/logs": _VIEW,
    "GET /api/v1/jobs/{id}/results": _VIEW,
    "GET /api/v1/schedules": _VIEW,
    "POST /api/v1/schedules": _SUBMIT,
    "GET /api/v1/schedules/{name}": _VIEW,
    "GET /api/v1/schedules/{name}/times": _VIEW,
    "PUT /api/v1/schedules/{name}": _SUBMIT,
    "DELETE /api/v1/schedules/{name}": _SUBMIT,
    "POST /api/v1/schedules/{name}/pause": _SUBMIT,
    "POST /api/v1/schedules/{name}/resume": _SUBMIT,
    "POST /api/v1/schedules/{name}/trigger": _SUBMIT,
    "POST /api/v1/schedules/{name}/start": _SUBMIT,
    "GET /api/v1/projects": _VIEW,
    "GET /api/v1/projects/{name}": _VIEW,
    "PUT /api/v1/projects/{name}": _OPERATE,
    "DELETE /api/v1/projects/{name}": _OPERATE,
    "GET /api/v1/executors": _VIEW,
    "POST /api/v1/executors/register": _ADMINISTER,
    "GET /api/v1/executors/{name}": _VIEW,
    "GET /api/v1/executors/{name}/tasks": _VIEW,
    "GET /api/v1/executors/{name}/log": _ADMINISTER,
    "POST /api/v1/executors/{name}/drain": _OPERATE,
    "POST /api/v1/executors/{name}/undrain": _OPERATE,
    "GET /api/v1/masters": _VIEW,
    "GET /api/v1/leader": _VIEW,
    "POST /api/v1/leader/resign": _OPERATE,
    "GET /api/v1/whoami": _ANY_CALLER,
    "GET /api/v1/raft": _VIEW,
    "POST /api/v1/raft/snapshot": _ADMINISTER,
    "GET /api/v1/cluster": _VIEW,
    "GET /api/v1/overview": _VIEW,
    "GET /api/v1/search": _VIEW,
    "GET /api/v1/cluster/backup": _ADMINISTER,
    "GET /api/v1/events": _VIEW,
    "GET /api/v1/tokens": _ADMINISTER,
    "POST /api/v1/tokens": _ADMINISTER,
    "POST /api/v1/tokens/{id}/revoke": _ADMINISTER,
    "GET /api/v1/secrets": _ADMINISTER,
    "PUT /api/v1/secrets/{project}/{name}": _ADMINISTER,
    "DELETE /api/v1/secrets/{project}/{name}": _ADMINISTER,
    "GET /api/v1/audit": _ADMINISTER,
}


@lru_cache(4_096)
def check(principal: Principal, method: str) -> Right:
    """Return the row of a method. Raises PermissionDenied unless the kind or the role of the caller allows it."""
    right = RIGHTS.get(method)
    if right is None:
        raise PermissionDenied(f"{method[:80]}: not allowed for any caller")
    if right.shows_all and principal.projects:
        raise PermissionDenied(
            f"{method}: not allowed for {principal}, because it shows all projects; use a token with the role metrics"
        )
    if principal.kind in (MASTER, UNVERIFIED) or (right.role and principal.has_role(right.role)):
        return right
    if principal.kind in right.also or principal.role in right.also:
        return right
    if right.joins and principal == STRANGER:  # the gate lets strangers pass only while joining is open
        return right
    who = f"{principal} with the role {principal.role}" if principal.role else str(principal)
    if principal.kind == TASK and right.role == SUBMITTER:
        raise PermissionDenied(f"{method}: not allowed for {principal}, because it was canceled")
    if right.role:
        raise PermissionDenied(f"{method}: not allowed for {who}; use a token with the role {right.role}")
    raise PermissionDenied(f"{method}: not allowed for {who}; it is only for: {', '.join(right.also) or MASTER}")
