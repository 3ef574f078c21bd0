"""Metrics that are read from Raft and the state at each scrape. None of them iterates over calls."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from heapq import nlargest
from itertools import islice
from typing import Any

from tiflow.daemon.metrics import MetricsPage
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.master.executors.session import Session
from tiflow.master.executors.usage import total_used
from tiflow.master.leader.leader import Leader
from tiflow.master.views.executors import executor_state, requested_of
from tiflow.master.views.schedules import problem_of
from tiflow.raft.node import RaftNode
from tiflow.sched.plan.autoscaling import group_loads
from tiflow.sched.plan.demands import Conditions, demand_of
from tiflow.sched.state.calls import Kind, Phase
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State
from tiflow.spec.limits import JOB_PREFIX
from tiflow.spec.model import GROUP_LABEL, ExecutorGroup
from tiflow.spec.names import bare
from tiflow.views.job_filter import STATES
from tiflow.views.usage import Usage

LIMITS_SHOWN_MAX = 100  #: limits with the most waiting calls
PROJECTS_SHOWN_MAX = 10  #: projects whose tasks use the most CPU
HOLDERS_SHOWN_MAX = 10  #: executors with the most data
CLASSES_MAX = 2_000  #: scheduling classes whose calls are counted by their limits and their maps


def _is_recent(raft: RaftNode, contact_ms: int | None) -> bool:
    return contact_ms is not None and contact_ms <= raft.election_timeout_s * 1_000


def has_leader(raft: RaftNode) -> bool:
    node = raft.status()
    return node.leader is not None and _is_recent(raft, node.leader_contact_ms)


def write_raft(page: MetricsPage, raft: RaftNode) -> None:
    node, config = raft.status(), raft.config
    for name, text, value in (
        ("term", "Current term", node.term),
        ("is_leader", "1 on the leader", node.role == "leader"),
        ("has_leader", "1 if there was contact with a leader within the election timeout", has_leader(raft)),
        ("members", "Configured masters", len(config.members)),
        ("election_timeout_seconds", "raft.election-timeout-min", config.election_timeout_ms[0] / 1_000),
        ("commit_index", "Commit index", node.commit_index),
        ("applied_index", "Applied index", node.applied_index),
        ("log_bytes", "Size of the log on disk", node.log_bytes),
        ("snapshot_age_seconds", "Age of the newest snapshot", node.snapshot_age_s),
        ("disk_filling", "1 if the disk for the log is nearly full", node.disk.is_filling),
        ("disk_free_bytes", "Free disk space for the log", node.disk.free_bytes),
        ("disk_reserve_bytes", "Free disk space below which new work is refused", node.disk.reserve_bytes),
    ):
        if value is not None:
            page.gauge(f"tiflow_raft_{name}", text, value)
    page.counter("tiflow_raft_leader_changes_total", "New leaders after the first one", raft.leader_changes)
    page.histogram("tiflow_raft_commit_seconds", "Time from proposed to applied", raft.commit_seconds)
    page.histogram("tiflow_raft_fsync_seconds", "Time to write and sync a batch of the log", raft.fsync_seconds)
    lags = {peer.name: peer.lag for peer in node.peers}
    page.gauge("tiflow_raft_peer_lag_entries", "Entries that a follower has not acknowledged", lags, "peer")
    up = {peer.name: peer.connected and _is_recent(raft, peer.last_contact_ms) for peer in node.peers}
    page.gauge("tiflow_raft_peer_up", "1 if a follower has answered within the election timeout", up, "peer")


def write_limits(page: MetricsPage, state: State) -> None:
    calls = _waiting_by_limit(state)
    named = (limit for limit in state.limits.values() if not bare(limit.id).startswith(JOB_PREFIX))
    busiest = nlargest(LIMITS_SHOWN_MAX, named, key=lambda limit: calls[limit.id])
    limits = {(limit.project, bare(limit.id)): limit for limit in busiest}

    running = {labels: state.index.held_by_limit[limit.id] for labels, limit in limits.items()}
    page.gauge("tiflow_limit_running", "Attempts that hold a limit", running, "project", "limit")
    waiting = {labels: calls[limit.id] for labels, limit in limits.items()}
    page.gauge("tiflow_limit_waiting", "Queued calls that need a limit", waiting, "project", "limit")
    paused = {labels: limit.is_paused for labels, limit in limits.items()}
    page.gauge("tiflow_limit_paused", "1 if a limit is paused", paused, "project", "limit")


def _waiting_by_limit(state: State) -> Counter[str]:
    """Count the queued calls that need each limit."""
    calls = Counter[str]()
    if not state.limits:
        return calls
    for sched_class, items in islice(state.index.class_items.items(), CLASSES_MAX):
        demand = demand_of(state, sched_class)
        if demand is None or not demand.options.limits or sched_class.has_limits_already:
            continue
        calls.update({limit.name: items for limit in demand.options.limits})
    return calls


def write_jobs(page: MetricsPage, state: State, job_counts: Mapping[str, int], wall_ms: int) -> None:
    jobs = {name: job_counts.get(name, 0) for name in STATES}
    page.gauge("tiflow_jobs", "Jobs, including archived ones", jobs, "state")
    page.gauge("tiflow_jobs_archived", "Jobs in the archive", sum(state.cluster_row.archived.values()))
    page.gauge("tiflow_jobs_queued", "Queued calls, and maps with queued items", _queued_jobs(state))

    times_ms = [schedule.next_at_ms for schedule in state.schedules.values() if schedule.next_at_ms]
    late_ms = max(0, wall_ms - min(times_ms, default=wall_ms))
    page.gauge("tiflow_schedule_late_seconds", "Delay of the most overdue schedule", late_ms / 1_000)
    blocked = sum(bool(problem_of(state, schedule, wall_ms)) for schedule in state.schedules.values())
    page.gauge(
        "tiflow_schedules_blocked", "Schedules that cannot start runs, for example behind a stuck run", blocked
    )


def _queued_jobs(state: State) -> int:
    """Count the queued calls, and each map with queued items once."""
    queued = sum([count for (_, phase), count in state.index.project_counts.items() if phase is Phase.QUEUED])
    maps = set()
    for sched_class, items in islice(state.index.class_items.items(), CLASSES_MAX):
        if sched_class.map:
            maps.add(sched_class.map)
            queued -= items
    for owner, items in state.index.owned_prefetched.items():
        if owner in state.calls and state.calls[owner].kind is Kind.MAP:
            maps.add(owner)
            queued -= items
    return queued + len(maps)


def write_executors(
    page: MetricsPage, state: State, sessions: Mapping[str, Session], groups: Sequence[ExecutorGroup]
) -> None:
    scaled = {group.name for group in groups}
    fixed = sum(state.executors[uid].labels.get(GROUP_LABEL) not in scaled for uid in state.index.executors.values())
    page.gauge("tiflow_executors_fixed", "Executors that are not gone and not in an autoscaled group", fixed)
    filling = sum(one.disk_left_bytes > 0 for one in sessions.values())
    page.gauge("tiflow_executors_disk_filling", "Executors whose disks are nearly full", filling)
    executors, slots = count_executors(state, sessions)
    page.gauge("tiflow_executors", "Executors", executors, "state")
    page.gauge("tiflow_slots", "Slots of all executors", slots, "state")


def write_executor_usage(page: MetricsPage, state: State, sessions: Mapping[str, Session]) -> None:
    used_cores, used_bytes = total_used([session.usage for session in sessions.values()])
    requests = [requested_of(state, uid) for uid, load in state.index.loads.items() if load.resources or load.devices]
    cores = {"used": used_cores, "requested": sum(one.get("cpu", 0) for one in requests) / 1_000}
    page.gauge("tiflow_executors_cpu_cores", "Cores of the tasks on all executors", cores, "kind")
    memory = {"used": used_bytes, "requested": sum(one.get("memory", 0) for one in requests)}
    page.gauge("tiflow_executors_memory_bytes", "Memory of the tasks on all executors", memory, "kind")
    offered = sum(state.executors[uid].capacity.get("gpu", 0) for uid in state.index.executors.values())
    gpus = {"offered": offered / 1_000, "requested": sum(one.get("gpu", 0) for one in requests) / 1_000}
    page.gauge("tiflow_executors_gpus", "GPUs of all executors that are not gone", gpus, "kind")


def write_task_usage(page: MetricsPage, by_project: Mapping[str, Usage]) -> None:
    cores, memory = {}, {}
    measured = (item for item in by_project.items() if item[1].tasks)
    for name, usage in nlargest(PROJECTS_SHOWN_MAX, measured, key=lambda item: item[1].cpu_cores):
        cores["used", name], cores["requested", name] = usage.cpu_cores, usage.requested_cpu_cores
        memory["used", name], memory["requested", name] = usage.memory_bytes, usage.requested_memory_bytes
    page.gauge("tiflow_tasks_cpu_cores", "Cores of the measured running tasks", cores, "kind", "project")
    page.gauge("tiflow_tasks_memory_bytes", "Memory of the measured running tasks", memory, "kind", "project")


def count_executors(state: State, sessions: Mapping[str, Session]) -> tuple[dict[str, int], dict[str, int]]:
    """Return the numbers of executors and of slots, by their states."""
    executors = {"alive": 0, "draining": 0, "drained": 0, "gone": len(state.executors) - len(state.index.executors)}
    slots = {"free": 0, "used": 0, "drained": 0, "unavailable": 0}
    for uid in state.index.executors.values():
        executor, session = state.executors[uid], sessions.get(uid)
        name = executor_state(state, executor, session)
        executors[name] += 1
        used = executor.slots - max(0, state.index.loads[uid].free_slots)
        slots["used"] += used
        if used < executor.slots:
            if name != "alive":
                rest = "drained"
            elif session and session.takes_tasks:
                rest = "free"
            else:
                rest = "unavailable"
            slots[rest] += executor.slots - used
    return executors, slots


def write_executor_groups(
    page: MetricsPage, state: State, leader: Leader | None, groups: Sequence[ExecutorGroup], now_ms: int
) -> None:
    """Write the load gauges of executor groups. Without `leader`, all count as healthy. `now_ms` is log time."""
    if leader is None:
        conditions = Conditions(set(state.index.executors.values()))
        loads = group_loads(state, conditions, _classes_by_function(state), groups, now_ms)
    else:
        loads = group_loads(state, leader.conditions, leader.planner.classes_by_function(), groups, now_ms)

    for field, text in (
        ("executors", "Executors that are alive"),
        ("used_slots", "Slots with a task"),
        ("waiting_slots", "Tasks that could start if the group had room"),
        ("wanted_executors", "Executors that the running and waiting tasks need"),
    ):
        values = {name: getattr(load, field) for name, load in loads.items()}
        page.gauge(f"tiflow_executor_group_{field}", text, values, "group")


def _classes_by_function(state: State) -> Iterable[Collection[SchedulingClass]]:
    classes = defaultdict(list)
    for sched_class in islice(state.index.sched_classes, 10 * CLASSES_MAX):
        classes[sched_class.priority, sched_class.function].append(sched_class)
    return classes.values()


def write_data(page: MetricsPage, state: State, blobs: BlobReplicator) -> None:
    census, inventories = blobs.census, blobs.catalog.inventories
    if not census.knows_copies:
        return
    page.gauge("tiflow_data_blobs_at_risk", "Needed blobs with too few copies, or none", census.counts, "state")
    sizes = {
        ("master", address): inventories[address].size_bytes for address in blobs.masters if address in inventories
    }
    known = filter(None, map(state.executors.get, inventories))
    executors = (one for one in known if one.is_alive)
    for executor in nlargest(HOLDERS_SHOWN_MAX, executors, key=lambda one: inventories[one.uid].size_bytes):
        sizes["executor", executor.name] = inventories[executor.uid].size_bytes
    page.gauge("tiflow_data_holder_bytes", "Data in the store of a master or an executor", sizes, "kind", "holder")
    page.gauge("tiflow_data_stored_bytes", "Data in all stores", sum(one.size_bytes for one in inventories.values()))


def write_metadata(page: MetricsPage, status: Mapping[str, Any]) -> None:
    """Write the gauges of the archive, the backups and the metadata database, from fields of `MetadataInfo`."""
    if "archive_bytes" in status:
        page.gauge("tiflow_archive_bytes", "Approximate size of the archived jobs", status["archive_bytes"])
        page.gauge("tiflow_archive_available", "1 if the leader's archive has no error", not status["archive_error"])
        page.gauge("tiflow_backup_failing", "1 if the last scheduled backup failed", bool(status["backup_error"]))
    if "behind" in status:
        page.gauge("tiflow_metadata_available", "1 if the metadata database answers", status["state"] == "available")
        page.gauge("tiflow_metadata_lag_revisions", "Changes that the database lacks", status["behind"])
        page.gauge("tiflow_metadata_lag_seconds", "Time since the database last had all changes", status["lag_s"])
        page.gauge("tiflow_metadata_refused_jobs", "Jobs that the database rejects", status["refused"])
    if status.get("backup_at_ms") or status.get("backup_error"):
        at_s = status["backup_at_ms"] / 1_000
        page.gauge("tiflow_backup_timestamp_seconds", "Time of the newest scheduled backup", at_s)
