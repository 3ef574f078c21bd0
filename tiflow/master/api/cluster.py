"""The service for the cluster: schedules, projects, executors and masters. See `service` for the conventions."""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from itertools import islice

import grpc
from msgspec.structs import replace

from tiflow import __version__
from tiflow.base.values import normal_address
from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import in_slices
from tiflow.errors import FailedPrecondition, Internal, InvalidArgument, NotFound, Unavailable
from tiflow.master.api.jobs import Service
from tiflow.master.api.projects import changed, list_projects, project_info
from tiflow.master.api.storage import StorageService
from tiflow.master.auth.authorization import check_new
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.leader.leases import margin_s
from tiflow.master.monitoring.activity import Activity
from tiflow.master.replica.clocks import Clocks
from tiflow.master.replica.comparison import Difference
from tiflow.master.replica.proposer import Proposer
from tiflow.master.replica.upgrade import Upgrade, UpgradeTimer
from tiflow.master.views.jobs import executor_info, executor_state
from tiflow.master.views.schedules import find_schedule, orphaned_runs, schedule_info, updated
from tiflow.raft.api import Member, NodeStatus
from tiflow.raft.node import RaftNode
from tiflow.rpc import api
from tiflow.rpc.to_peers import Channels
from tiflow.sched.apply.machine import Machine
from tiflow.sched.apply.schedules import put_schedule
from tiflow.sched.state.commands import (
    FORMAT,
    DeleteProject,
    DeleteSchedule,
    DrainExecutor,
    PauseSchedule,
    PutSchedule,
    SetHold,
    TriggerSchedule,
    UndrainExecutor,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Schedule
from tiflow.security.principal import Caller
from tiflow.spec.cron import fire_times, next_fire_ms, normalize, run_id
from tiflow.spec.upgrade import pending_upgrade
from tiflow.spec.views import (
    ClusterInfo,
    ExecutorInfo,
    JobInfo,
    MasterInfo,
    MetadataInfo,
    PeerInfo,
    ProjectInfo,
    ScheduleInfo,
)

PEER_TIMEOUT_S = 1.0
TIMES_MAX, DRY_RUN_TIMES = 100, 5
CLOCKS_SHOWN_MAX = 10  #: executors whose clocks differ most


class ClusterService:
    """Serves the master `name`, whose HTTP address is `http_address`. `difference` returns how its state differs from
    the other masters."""

    def __init__(
        self,
        name: str,
        jobs: Service,
        raft: RaftNode,
        machine: Machine,
        proposer: Proposer,
        *,
        address: str,
        members: tuple[Member, ...],
        http_address: str,
        result_store: str,
        channels: Channels,
        difference: Callable[[], Difference | None],
        clocks: Clocks,
        storage: StorageService,
        upgrade_timer: UpgradeTimer,
        activity: Activity,
        identity: MasterIdentity,
        data_bytes: Callable[[], int],
    ) -> None:
        self._name = name
        self._jobs = jobs
        self._raft = raft
        self._machine = machine
        self._proposer = proposer
        self._address = address
        self._members = members
        self._http_address = http_address
        self._result_store = result_store
        self._channels = channels
        self._difference = difference
        self._clocks = clocks
        self._storage = storage
        self._identity = identity
        self._data_bytes = data_bytes
        self._activity = activity
        self._names = {member.address: member.name for member in members}  #: as each has last reported its own
        self.upgrade = Upgrade(raft, machine, proposer, upgrade_timer, self.ask_masters)

    async def get_result_store(self, request: api.GetResultStore, caller: Caller) -> str:
        return self._result_store

    # ---- schedules

    async def create_schedule(self, request: api.CreateSchedule, caller: Caller) -> ScheduleInfo:
        leader = self._jobs.leader
        cron = normalize(request.cron) if request.cron or not request.spec.durable else ""
        command = PutSchedule(
            request.name,
            replace(self._jobs.with_retry_policy(request.spec), id=request.name),  # each run gets its own id
            cron,
            request.timezone,
            request.token,
            request.overlap,
            request.missed,
            request.keep,
            next_fire_ms(cron, request.timezone, self._proposer.wall_ms()) if cron else 0,
            request.paused,
            replaces=request.replaces,
            runs=await orphaned_runs(self._jobs.state, request.name, request.spec.project),
        )
        if request.dry_run:
            command = await self._proposer.admit(command)
            schedule = put_schedule(Draft(await self._jobs.read()), command)
            return schedule_info(
                self._jobs.state, schedule, await _times(schedule, command.next_at_ms, DRY_RUN_TIMES)
            )
        schedule = await self._proposer.propose(command)
        leader.wake()
        return schedule_info(self._jobs.state, schedule)

    async def update_schedule(self, request: api.UpdateSchedule, caller: Caller) -> ScheduleInfo:
        """`Api` holds back other changes of the schedule until this one is applied."""
        schedule = find_schedule(await self._jobs.read(), request.name)
        return await self.create_schedule(updated(schedule, request), caller)

    async def get_schedule(self, request: api.GetSchedule, caller: Caller) -> ScheduleInfo:
        """Return a schedule with its next run times, at most TIMES_MAX."""
        state = await self._jobs.read()
        schedule = find_schedule(state, request.name)
        if schedule.paused or not schedule.next_at_ms:
            return schedule_info(state, schedule)
        return schedule_info(state, schedule, await _times(schedule, schedule.next_at_ms, request.times))

    async def list_schedules(self, request: api.ListSchedules, caller: Caller) -> list[ScheduleInfo]:
        """Return all schedules, ordered by name."""
        state = await self._jobs.read()
        own = (one for _, one in sorted(state.schedules.items()) if caller.principal.sees(one.spec.project))
        return [schedule_info(state, one) async for one in in_slices(own)]

    async def pause_schedule(self, request: api.PauseSchedule, caller: Caller) -> ScheduleInfo:
        return await self._set_paused(request.name, paused=True)

    async def resume_schedule(self, request: api.ResumeSchedule, caller: Caller) -> ScheduleInfo:
        """Resume a schedule. Its next run is the first one after now."""
        return await self._set_paused(request.name, paused=False)

    async def _set_paused(self, name: str, *, paused: bool) -> ScheduleInfo:
        leader = self._jobs.leader
        schedule = find_schedule(self._jobs.state, name)
        fires = schedule.cron and not paused
        next_ms = next_fire_ms(schedule.cron, schedule.timezone, self._proposer.wall_ms()) if fires else 0
        schedule = await self._proposer.propose(PauseSchedule(name, paused, next_ms))
        leader.wake()
        return schedule_info(self._jobs.state, schedule)

    async def delete_schedule(self, request: api.DeleteSchedule, caller: Caller) -> None:
        await self._proposer.propose(DeleteSchedule(request.name))

    async def trigger_schedule(self, request: api.TriggerSchedule, caller: Caller) -> JobInfo:
        leader, name = self._jobs.leader, request.name
        spec = find_schedule(self._jobs.state, name).spec
        async with AsyncExitStack() as stack:
            try:
                items = await stack.enter_async_context(leader.items.read(spec))
            except Unavailable as error:
                raise FailedPrecondition(f"schedule {name}: its items cannot be read: {error}") from None
            # in the meantime, the name may have passed to another project, and other runs may have filled the share
            project = find_schedule(self._jobs.state, name).spec.project
            caller.principal.check_sees(project, f"schedule {name}")
            if caller.principal.projects:
                check_new(self._jobs.state, caller.principal, request, project, leader.project_share, is_job=True)
            job_id = run_id(name, request.token_at_ms)
            token_at_ms = self._proposer.log_time_ms(request.token_at_ms)
            command = TriggerSchedule(name, job_id, request.token, token_at_ms, items, caller.name)
            job = await self._proposer.propose(command)
        leader.wake()
        return await self._jobs.submitted_info(job)

    # ---- projects

    async def set_project(self, request: api.SetProject, caller: Caller) -> ProjectInfo:
        leader = self._jobs.leader
        await self._proposer.propose(changed(await self._jobs.read(), request))
        leader.wake()
        return project_info(self._jobs.state, request.name, leader.blobs)

    async def list_projects(self, request: api.ListProjects, caller: Caller) -> Sequence[ProjectInfo]:
        state, leader = await self._jobs.read(), self._jobs.reading_leader
        return [
            one for one in list_projects(state, leader.blobs if leader else None) if caller.principal.sees(one.name)
        ]

    async def delete_project(self, request: api.DeleteProject, caller: Caller) -> None:
        await self._proposer.propose(DeleteProject(request.name))

    # ---- executors

    async def list_executors(self, request: api.ListExecutors, caller: Caller) -> list[ExecutorInfo]:
        """Return all executors, ordered by name."""
        state = await self._jobs.read()
        leader = self._jobs.reading_leader
        sessions, now_ms = (leader.sessions, self._proposer.now_ms()) if leader else ({}, state.now_ms)
        ages_ms, failed = leader.lease_ages_ms() if leader else {}, self._activity.failures(self._clocks.own.now_ms())
        census = leader.blobs.census if leader and leader.blobs else None
        return [
            replace(
                executor_info(state, executor, sessions.get(executor.uid), now_ms),
                lease_age_ms=ages_ms.get(executor.uid),
                failed_last_hour=failed[executor.uid],
                data_bytes=census.holder_bytes(executor.uid) if census and executor.uid in sessions else None,
            )
            async for executor in in_slices(sorted(state.executors.values(), key=lambda executor: executor.name))
        ]

    async def drain_executor(self, request: api.DrainExecutor, caller: Caller) -> ExecutorInfo:
        return await self._order(DrainExecutor(request.name, request.deadline_ms))

    async def undrain_executor(self, request: api.UndrainExecutor, caller: Caller) -> ExecutorInfo:
        leader, info = self._jobs.leader, await self._order(UndrainExecutor(request.name))
        leader.rebalancing.note_undrain(request.name)
        return info

    async def _order(self, command: DrainExecutor | UndrainExecutor) -> ExecutorInfo:
        """Apply a command to an executor. Return the executor that has the name now, or had it last."""
        leader, name = self._jobs.leader, command.name
        await self._proposer.propose(command)
        leader.wake()
        state = self._jobs.state
        uid = state.names.get(name) or next(
            (uid for uid in reversed(state.executors) if state.executors[uid].name == name), None
        )
        if uid is None:
            raise NotFound(f"executor {name} not found; `tiflow executor list` lists the executors")
        return executor_info(state, state.executors[uid], leader.sessions.get(uid), self._proposer.now_ms())

    # ---- masters

    async def raft_status(self, request: api.RaftStatus, caller: Caller) -> list[MasterInfo]:
        """Return the status of this master or of all masters, ordered by name."""
        return await self.ask_masters() if request.all else [self._own_status()]

    async def ask_masters(self) -> list[MasterInfo]:
        others = [member for member in self._members if member.address != self._address]
        masters = [*await asyncio.gather(*map(self.ask_status, others)), self._own_status()]  # its own is the newest
        return sorted(masters, key=lambda master: master.name)

    def _own_status(self) -> MasterInfo:
        difference = self._difference()
        executors = sorted(self._jobs.executor_clocks_ms().items(), key=lambda item: -abs(item[1]))
        return _master_info(
            self._raft.status(),
            name=self._name,
            http_address=self._http_address,
            differs="" if difference is None else str(difference),
            marks=tuple((mark.revision, mark.digest) for mark in self._jobs.state.marks),
            missing=self._storage.missing(),
            restoring=self._jobs.restoring,
            format=FORMAT,
            auth=self._identity.auth,
            data_bytes=self._data_bytes(),
            leaders=tuple(self._raft.leaders),
            finalize_in_ms=self.upgrade.timer.left_ms(),
            clock_at_ms=self._clocks.own.now_ms(),
            master_clocks_ms=self._clocks.offsets_ms(),
            executor_clocks_ms=dict(executors[:CLOCKS_SHOWN_MAX]),
        )

    async def ask_status(self, member: Member) -> MasterInfo:
        """Return the status that another master reports."""
        try:
            (found,) = await self._channels.ask(member.address, api.RaftStatus(), timeout_s=PEER_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            reason = await self._channels.why(member.address, error)
        except Internal as error:
            reason = str(error)
        else:
            self._names[member.address] = found.name
            return found
        return MasterInfo(self._names[member.address], member.address, role="unreachable", error=reason)

    async def raft_transfer(self, request: api.RaftTransfer, caller: Caller) -> MasterInfo:
        leader = await self._raft.transfer(self._member_name(request.to))
        return MasterInfo(leader.name, leader.address, role="leader", term=self._raft.term)

    def _member_name(self, wanted: str) -> str | None:
        """Return the name of a member given by address. Only a master itself knows its `--name`."""
        if not wanted:
            return None
        found = [member.name for member in self._members if wanted in (member.name, member.address)]
        if not found:
            known = ", ".join(member.address for member in self._members)
            raise InvalidArgument(f"{wanted} is not a master; use one of these addresses: {known}")
        return found[0]

    async def finalize_upgrade(self, request: api.FinalizeUpgrade, caller: Caller) -> int:
        return await self.upgrade.finalize(caller.name)

    async def hold_cluster(self, request: api.HoldCluster, caller: Caller) -> None:
        masters = tuple(normal_address(address, "new-masters") for address in request.new_masters)
        margin_ms = round(margin_s(request.duration_ms / 1_000) * 1_000)
        await self._proposer.propose(SetHold(request.duration_ms + margin_ms, masters))

    async def raft_snapshot(self, request: api.RaftSnapshot, caller: Caller) -> int:
        return await self._raft.snapshot()

    async def cluster_status(self, request: api.ClusterStatus, caller: Caller) -> ClusterInfo:
        state = await self._jobs.read()
        leader = self._jobs.reading_leader
        sessions = leader.sessions if leader else {}
        jobs, pruned, archived = state.job_counts(), state.pruned_total, sum(state.archived_jobs.counts.values())
        executors = Counter(executor_state(state, one, sessions.get(one.uid)) for one in state.executors.values())
        hold = leader.hold.info(state, sessions, asyncio.get_running_loop().time()) if leader else None
        revision, masters = state.revision, await self.ask_masters()
        return ClusterInfo(
            cluster_id=self._raft.cluster_id,
            revision=revision,
            format=state.format,
            masters=tuple(masters),
            upgrade=pending_upgrade(state.format, masters),
            hold=hold,
            executors=dict(sorted(executors.items())),
            jobs=jobs,
            pruned=pruned,
            archived=archived,
            metadata=MetadataInfo(**self._storage.status()),
        )


def _master_info(node: NodeStatus, **more: object) -> MasterInfo:
    """Combine the status of Raft with `more` fields."""
    fields = {name: getattr(node, name) for name in MasterInfo.__struct_fields__ if hasattr(node, name)}
    fields |= {
        "leader": node.leader or "",
        "peers": tuple(
            PeerInfo(peer.name, peer.match_index, peer.lag, peer.connected, peer.last_contact_ms)
            for peer in node.peers
        ),
        "disk": node.disk.state,
        "disk_free_bytes": node.disk.free_bytes,
        "disk_reserve_bytes": node.disk.reserve_bytes,
        "version": __version__,
        "pid": os.getpid(),
    }
    return MasterInfo(**fields | more)


async def _times(schedule: Schedule, from_ms: int, count: int) -> list[int]:
    if not schedule.cron:
        return []
    coming = fire_times(schedule.cron, schedule.timezone, from_ms - 1)
    # the search for a rare date takes milliseconds
    return await offload(lambda: list(islice(coming, min(count, TIMES_MAX))))
