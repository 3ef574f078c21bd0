"""Builds the services, and maps each request in `tiflow.rpc.api` to the method that handles it."""

from collections.abc import Callable
from typing import Any, TypeAlias

from tiflow.master.api.access.joining import JoinService
from tiflow.master.api.access.open_join import OpenJoinService
from tiflow.master.api.access.secrets import SecretService
from tiflow.master.api.access.tickets import TicketService
from tiflow.master.api.access.tokens import TokenService
from tiflow.master.api.apps import AppService
from tiflow.master.api.arguments import ArgumentService
from tiflow.master.api.attempts import AttemptService
from tiflow.master.api.blobs import BlobService
from tiflow.master.api.bulk.service import BulkService
from tiflow.master.api.call_streams import SubmissionService
from tiflow.master.api.cluster.hosts import HostService
from tiflow.master.api.cluster.masters import MasterService
from tiflow.master.api.cluster.storage import StorageService
from tiflow.master.api.executors import ExecutorService
from tiflow.master.api.jobs import JobService
from tiflow.master.api.limits import LimitService
from tiflow.master.api.overview import OverviewService
from tiflow.master.api.projects import ProjectService
from tiflow.master.api.published import ValueService
from tiflow.master.api.read_relay import ReadRelay
from tiflow.master.api.repairs import RepairService
from tiflow.master.api.schedules import ScheduleService
from tiflow.master.api.status import StatusService
from tiflow.master.context import Context
from tiflow.master.events.event_log import EventLog
from tiflow.master.monitoring.activity import Activity
from tiflow.master.monitoring.stats import FunctionStats
from tiflow.master.replica.upgrade import UpgradeTimer
from tiflow.master.views.item_pages import Pages
from tiflow.rpc import api
from tiflow.security.principal import Caller
from tiflow.store.holder import Holder

#: takes the request and its caller; returns an awaitable reply, or an asynchronous generator for a stream
Handler: TypeAlias = Callable[[Any, Caller], Any]


class Services:
    """The objects whose methods handle requests, one for each noun of the API."""

    def __init__(
        self,
        context: Context,
        storage: StorageService,
        open_join: OpenJoinService,
        holder: Holder,
        activity: Activity,
        stats: FunctionStats,
        upgrade_timer: UpgradeTimer,
    ) -> None:
        self.storage = storage
        self.open_join = open_join
        self.jobs = JobService(context)
        self.submissions = SubmissionService(context, self.jobs)
        self.values = ValueService(context)
        self.repairs = RepairService(context, self.jobs)
        self.bulk = BulkService(context, self.jobs, self.repairs)
        self.apps = AppService(context, self.jobs, stats)
        self.schedules = ScheduleService(context, self.jobs)
        self.projects = ProjectService(context)
        self.limits = LimitService(context)
        self.executors = ExecutorService(context, activity)
        self.masters = MasterService(context, storage, holder, upgrade_timer)
        self.hosts = HostService(context)
        self.overview = OverviewService(context, self.jobs, activity, storage, open_join)
        self.status = StatusService(context, self.overview, self.masters)
        self.events = EventLog(context.machine, context.raft)
        self.tickets = TicketService(context)
        self.blobs = BlobService(context, holder, self.tickets)
        self.arguments = ArgumentService(context, self.blobs.read_part)
        self.attempts = AttemptService(context, Pages(self.blobs.read_part))
        self.read_relay = ReadRelay(context)
        self.tokens = TokenService(context, self.masters)
        self.secrets = SecretService(context)
        self.joining = JoinService(context)

    def handlers(self) -> dict[type[api.Request[Any]], Handler]:
        """Return the handler of each request. The streams of calls are served by `master.server.duplex`."""
        return {
            api.SubmitJob: self.jobs.start_job,
            api.StartCall: self.jobs.start_job,
            api.CloneJob: self.jobs.clone_job,
            api.CheckJob: self.jobs.check_job,
            api.GetJob: self.jobs.get_job,
            api.ListJobs: self.jobs.list_jobs,
            api.JobEvents: self.jobs.job_events,
            api.GetJobStory: self.jobs.get_job_story,
            api.WatchJob: self.jobs.watch_job,
            api.WaitJobs: self.jobs.wait_jobs,
            api.GetResults: self.jobs.get_results,
            api.CancelJob: self.jobs.cancel_job,
            api.PauseJob: self.jobs.pause_job,
            api.ResumeJob: self.jobs.resume_job,
            api.RunNowJob: self.jobs.run_now,
            api.RetryJob: self.repairs.retry_job,
            api.UpgradeJob: self.repairs.upgrade_job,
            api.DeleteJob: self.jobs.delete_job,
            api.ChangeJobs: self.bulk.change_jobs,
            api.RerunLost: self.jobs.rerun_lost,
            api.GetGrid: self.jobs.get_grid,
            api.GetSignalTypes: self.jobs.get_signal_types,
            api.SendSignal: self.jobs.send_signal,
            api.WatchReply: self.jobs.watch_reply,
            api.GetArguments: self.arguments.get_arguments,
            api.GetLongPreview: self.arguments.get_long_preview,
            api.ListSteps: self.repairs.list_steps,
            api.Publish: self.values.publish,
            api.GetCheckpoint: self.values.get_checkpoint,
            api.WatchValues: self.values.watch_values,
            api.OpenCalls: self.submissions.open_calls,
            api.ListTasks: self.attempts.list_tasks,
            api.GetAttempts: self.attempts.get_attempts,
            api.GetStack: self.attempts.get_stack,
            api.GetTimeline: self.attempts.get_timeline,
            api.GetErrors: self.attempts.get_errors,
            api.ListExecutorTasks: self.attempts.list_executor_tasks,
            api.DeployApp: self.apps.deploy_app,
            api.RollbackApp: self.apps.rollback_app,
            api.GetApp: self.apps.get_app,
            api.GetCatalog: self.apps.get_catalog,
            api.GetFunction: self.apps.get_function,
            api.ListApps: self.apps.list_apps,
            api.PauseApp: self.apps.pause_app,
            api.ResumeApp: self.apps.resume_app,
            api.DeleteApp: self.apps.delete_app,
            api.CreateSchedule: self.schedules.create_schedule,
            api.GetSchedule: self.schedules.get_schedule,
            api.GetScheduleGrid: self.schedules.get_schedule_grid,
            api.ListSchedules: self.schedules.list_schedules,
            api.PauseSchedule: self.schedules.pause_schedule,
            api.ResumeSchedule: self.schedules.resume_schedule,
            api.DeleteSchedule: self.schedules.delete_schedule,
            api.TriggerSchedule: self.schedules.trigger_schedule,
            api.StartBackfill: self.schedules.start_backfill,
            api.StopBackfill: self.schedules.stop_backfill,
            api.SetProject: self.projects.set_project,
            api.ListProjects: self.projects.list_projects,
            api.DeleteProject: self.projects.delete_project,
            api.ListLimits: self.limits.list_limits,
            api.SetLimit: self.limits.set_limit,
            api.ListExecutors: self.executors.list_executors,
            api.DrainExecutor: self.executors.drain_executor,
            api.UndrainExecutor: self.executors.undrain_executor,
            api.GetResultStore: self.masters.get_result_store,
            api.RaftStatus: self.masters.raft_status,
            api.RaftTransfer: self.masters.raft_transfer,
            api.FinalizeUpgrade: self.masters.finalize_upgrade,
            api.ResumeCluster: self.masters.resume_cluster,
            api.HoldCluster: self.masters.hold_cluster,
            api.RaftSnapshot: self.masters.raft_snapshot,
            api.InspectMaster: self.hosts.inspect_master,
            api.ReportMaster: self.hosts.report_master,
            api.InspectExecutors: self.hosts.inspect_executors,
            api.ReportExecutor: self.hosts.report_executor,
            api.GetOverview: self.overview.get_overview,
            api.Acknowledge: self.overview.acknowledge,
            api.AcknowledgeExecutor: self.overview.acknowledge_executor,
            api.AcknowledgeAll: self.overview.acknowledge_all,
            api.GetStatus: self.status.get_status,
            api.WatchEvents: self.events.watch_events,
            api.BackupCluster: self.storage.backup_cluster,
            api.ReadArchive: self.storage.read_archive,
            api.KeepBlobs: self.blobs.keep_blobs,
            api.KeepResult: self.blobs.keep_result,
            api.ReadResult: self.blobs.read_result,
            api.RenewLeases: self.blobs.renew_leases,
            api.FindBlobs: self.blobs.find_blobs,
            api.IsHolderDown: self.blobs.is_holder_down,
            api.RefusePlacement: self.executors.refuse_placement,
            api.JoinGang: self.executors.join_gang,
            api.ReportBlobs: self.blobs.report_blobs,
            api.WriteBlobs: self.blobs.write_blobs,
            api.ReadBlobs: self.blobs.read_blobs,
            api.ExpectBlobs: self.blobs.expect_blobs,
            api.CopyBlobs: self.blobs.copy_blobs,
            api.ReadExecutor: self.read_relay.read_executor,
            api.ReadKeptLog: self.read_relay.read_kept_log,
            api.GetCaller: self.tokens.get_caller,
            api.Authenticate: self.tokens.authenticate,
            api.CreateToken: self.tokens.create_token,
            api.ShareToken: self.tokens.share_token,
            api.ListTokens: self.tokens.list_tokens,
            api.RevokeToken: self.tokens.revoke_token,
            api.RevokeCertificates: self.tokens.revoke_certificates,
            api.GetTicket: self.tickets.get_ticket,
            api.PutSecret: self.secrets.put_secret,
            api.ListSecrets: self.secrets.list_secrets,
            api.DeleteSecret: self.secrets.delete_secret,
            api.RotateSecretKey: self.secrets.rotate_secret_key,
            api.WriteSecretKey: self.secrets.write_secret_key,
            api.ReadSecretKey: self.secrets.read_secret_key,
            api.GetAuthority: self.joining.get_authority,
            api.IssueCertificate: self.joining.issue_certificate,
            api.CloseJoining: self.open_join.close_joining,
            api.AdmitMaster: self.open_join.admit_master,
        }
