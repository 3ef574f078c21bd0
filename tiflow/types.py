"""The records that the client returns, and `Options`, for type annotations."""

from tiflow.client.files import TaskFile
from tiflow.client.job_list import JobList
from tiflow.client.logs import LogChunk
from tiflow.client.results import Result
from tiflow.security.audit import AuditCheck
from tiflow.security.audit import AuditLine
from tiflow.security.principal import Principal
from tiflow.security.tokens import TokenInfo
from tiflow.spec.model import JobSpec
from tiflow.python.running import CurrentAttempt
from tiflow.spec.options import Options
from tiflow.views.attempts import Attempt
from tiflow.views.attempts import ErrorGroup
from tiflow.views.attempts import JobErrors
from tiflow.views.attempts import PlacedTask
from tiflow.views.diagnosis import Diagnosis
from tiflow.views.diagnosis import Finding
from tiflow.views.events import ClusterEvent
from tiflow.views.overview import Alert
from tiflow.views.overview import ClusterOverview
from tiflow.views.overview import Dashboard
from tiflow.views.overview import Problem
from tiflow.views.records import ClusterInfo
from tiflow.views.records import Deployment
from tiflow.views.records import ExecutorInfo
from tiflow.views.records import Explanation
from tiflow.views.records import FollowUpInfo
from tiflow.views.records import GroupProgress
from tiflow.views.records import HoldInfo
from tiflow.views.records import JobChange
from tiflow.views.records import JobEvent
from tiflow.views.records import JobInfo
from tiflow.views.records import MasterInfo
from tiflow.views.records import MemberInfo
from tiflow.views.records import MemberReply
from tiflow.views.records import ProjectInfo
from tiflow.views.records import RunInfo
from tiflow.views.records import ScheduleInfo
from tiflow.views.records import SecretInfo
from tiflow.views.records import TaskInfo
from tiflow.views.records import TaskStep
from tiflow.views.steps import JobSteps
from tiflow.views.steps import StepInfo
from tiflow.views.attempts import JobDetails
from tiflow.views.attempts import JobHistory
from tiflow.views.records import CheckpointInfo

__all__ = [
    "Alert",
    "Attempt",
    "AuditCheck",
    "AuditLine",
    "CheckpointInfo",
    "ClusterEvent",
    "ClusterInfo",
    "ClusterOverview",
    "CurrentAttempt", "Options",
    "Dashboard",
    "Deployment",
    "Diagnosis",
    "ErrorGroup",
    "ExecutorInfo",
    "Explanation",
    "Finding",
    "FollowUpInfo",
    "GroupProgress",
    "HoldInfo",
    "JobChange",
    "JobDetails",
    "JobErrors",
    "JobEvent",
    "JobHistory",
    "JobInfo",
    "JobList",
    "JobSpec",
    "JobSteps",
    "LogChunk",
    "MasterInfo",
    "MemberInfo",
    "MemberReply",
    "PlacedTask",
    "Principal",
    "Problem",
    "ProjectInfo",
    "Result",
    "RunInfo",
    "ScheduleInfo",
    "SecretInfo",
    "StepInfo",
    "TaskFile",
    "TaskInfo",
    "TaskStep",
    "TokenInfo",
]
