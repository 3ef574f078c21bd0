"""`tiflow executor list` and `tiflow executor get`."""

from collections.abc import Iterable

import click
from msgspec.structs import asdict

from tiflow.base.terminal import cores, known_size, size
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import EXECUTOR
from tiflow.cli.common.options import given
from tiflow.cli.common.output import (
    echo,
    is_wide,
    note,
    plural,
    print_data,
    print_fields,
    print_table,
    shows_live_values,
    span,
    when,
)
from tiflow.cli.common.several import for_each
from tiflow.views.attempts import PlacedTask
from tiflow.views.executors import by_name, find
from tiflow.views.records import ExecutorInfo, ReservedRoom
from tiflow.views.usage import GpuUsage, Usage

REASONS_MAX = 10  #: maximum number of explanations printed below the list

label_option = click.option(
    "-l", "--label", "labels", metavar="K=V,...", multiple=True, help="Only executors with all of these labels."
)


def parse_label_option(labels: Iterable[str]) -> dict[str, str]:
    from tiflow.base.text import split_commas
    from tiflow.spec.parse import parse_labels

    pairs = list(labels)
    if not all(split_commas(one) for one in pairs):  # an unset variable in a script must not select all executors
        raise click.BadParameter("is empty", click.get_current_context(), param_hint="--label")
    return parse_labels(split_commas(pairs), "--label")


@command("list", reads=True, stale=True)
@click.option(
    "--state", metavar="STATE,...", multiple=True, help="Only these states: alive, draining, drained or gone."
)
@label_option
def list_(state: tuple[str, ...], labels: tuple[str, ...]) -> None:
    """List executors, including those that are gone.

    CPU (in cores) and MEMORY are the executor's capacity. The USED columns show what its tasks and warm worker
    processes currently use, and the REQ columns show what its tasks have requested. The GPU columns appear only if an
    executor has GPUs, RESERVED only if an executor is reserving capacity for a job, and DEDICATED only if an executor
    is dedicated to projects or to a label, and BOUND if its certificate limits one to some projects.

    -o wide adds addresses, all resources, the size of stored data, and the labels that executors set automatically.

    \b
    Examples:
      tiflow executor list
      tiflow executor list --state draining,drained --label zone=eu
    """
    executors = connect().admin.executors(state=state, labels=parse_label_option(labels))
    if print_data(executors):
        return
    wide = ("ADDRESS", "RESOURCES", "DATA", "REGISTERED")
    gpus = ("GPU", "GPU-USED", "GPU-REQ") if any("gpu" in one.capacity for one in executors) else ()
    reserved = ("RESERVED",) if any(one.reservations for one in executors) else ()
    dedicated = ("DEDICATED",) if any(map(_dedication, executors)) else ()
    bound = ("BOUND",) if any(one.bound_projects for one in executors) else ()
    rows = [
        (
            one.name,
            ",".join([one.state, *_conditions(one)]),
            one.slots,
            one.running,
            *_resource_cells(one, "cpu"),
            *_resource_cells(one, "memory"),
            *(_resource_cells(one, "gpu") if gpus else ()),
            *(",".join(map(_owner, one.reservations or ())) or "-" for _ in reserved),
            *(_dedication(one) or "-" for _ in dedicated),
            *(",".join(one.bound_projects) or "-" for _ in bound),
            one.version,
            one.address,
            _other_resources(one),
            known_size(one.data_bytes),
            when(one.registered_at_ms),
            _labels(one) or "-",
        )
        for one in executors
    ]
    resources = ("CPU", "CPU-USED", "CPU-REQ", "MEMORY", "MEM-USED", "MEM-REQ", *gpus, *reserved, *dedicated, *bound)
    print_table(("NAME", "STATE", "SLOTS", "TASKS", *resources, "VERSION", *wide, "LABELS"), rows, wide)
    troubled = [one for one in executors if _conditions(one).keys() - {"drained", "health-unknown"}]
    for one in troubled[:REASONS_MAX]:
        note(f"executor {one.name} is {describe(one)}")
    if len(troubled) > REASONS_MAX:
        note(f"and {len(troubled) - REASONS_MAX} more; `tiflow executor list --json` has all reasons")
    if executors:
        return
    if state or labels:
        note("no executor matches")
    else:
        note("no executor has registered; see `tiflow executor --help`")


class ExecutorDetails(ExecutorInfo, frozen=True, kw_only=True):
    """The data that `tiflow executor get` prints."""

    tasks: tuple[PlacedTask, ...]


@command(reads=True, stale=True)
@click.argument("names", nargs=-1, required=True, type=EXECUTOR, metavar="NAME...")
@click.option("--log", is_flag=True, help="Print the last 256 KiB of the executor's log. Requires the admin role.")
@click.option("--tail", type=click.IntRange(1), metavar="N", help="With --log: print only the last N lines.")
def get(names: tuple[str, ...], log: bool, tail: int | None) -> int:
    """Show the resources, reservations, health and tasks of executors.

    \b
    Examples:
      tiflow executor get e7
      tiflow executor get e7 --log --tail 20
    """
    if tail and not log:
        raise click.UsageError("--tail needs --log")
    admin = connect().admin
    if log:
        if len(names) > 1:
            raise click.UsageError("--log takes one executor")
        lines = admin.executor_log(names[0]).splitlines()[-(tail or 0) :]
        if not print_data(lines) and lines:
            echo("\n".join(lines), indent=0)
        return 0
    executors = by_name(admin.executors())

    def read(name: str) -> ExecutorDetails:
        return ExecutorDetails(**asdict(find(executors, name)), tasks=tuple(admin.executor_tasks(name)))

    return for_each(names, read, _show, spaced=True)


def _show(info: ExecutorDetails) -> None:
    print_fields(_fields(info))
    if info.tasks:
        echo()
        columns = ("JOB", "TASK", "ATTEMPT", "STATE", "PLACED", "CPU", "MEMORY", "DETAILS", "RUNS")
        print_table(columns, map(_task_row, info.tasks))
    projects = ", ".join(connect().admin.whoami().projects)
    if projects:
        note(f"you see only the tasks of your projects ({projects}); executor {info.name} may have others")


def _task_row(task: PlacedTask) -> tuple[object, ...]:
    used, amounts = _used(task.usage), []
    for name in ("cpu", "memory"):
        text = used.get(name, "-")
        if name in task.requested:
            text += f" of {_amount(name, task.requested[name])}"
        amounts.append(text)
    details = [
        f"{name}={_amount(name, need)}" for name, need in task.requested.items() if name not in ("cpu", "memory")
    ]
    if task.usage is not None and task.usage.gpus:
        details.append(f"device {','.join(task.usage.gpus)}")
    if task.gang_size:
        details.append(f"rank {task.index} of {task.gang_size}")
    if task.image:
        details.append(f"image {task.image}")
    if task.preemptible:
        details.append("preemptible")
    attempt = (task.job_id, task.index, task.attempt, task.state, when(task.placed_at_ms))
    return *attempt, *amounts, ", ".join(details) or "-", task.work


def describe(info: ExecutorInfo) -> str:
    """Return the state of an executor, including any special conditions."""
    left = f" ({span(info.drain_left_ms / 1_000)} left)" if info.drain_left_ms and info.running else ""
    if info.blobs_left and not info.running:
        left = f" (files left to copy: {info.blobs_left})"
    return ", ".join([info.state + left, *_conditions(info).values()])


def _conditions(info: ExecutorInfo) -> dict[str, str]:
    """Return a word and a description for each special condition."""
    if info.state == "gone":
        return {"drained": "drained"} if info.drain else {}
    if given().is_stale:
        return {"health-unknown": "health unknown without a leader"}
    failures = f"{info.failures} failures, last: {info.failure}"
    problem = info.unhealthy
    if info.connected and not (info.excluded_ms or info.stuck):  # these have their own words
        problem = problem or info.trouble
    conditions = {
        "disconnected": "" if info.connected else "not connected to the leader",
        "unhealthy": problem and f"unhealthy: {problem}",
        "excluded": f"excluded for {span(info.excluded_ms / 1_000)}: {failures}" if info.excluded_ms else "",
        "stuck": info.stuck and f"cannot kill: {info.stuck}",
        "relayed": info.relay and f"relayed by {info.relay}",
    }
    return {word: text for word, text in conditions.items() if text}


def _fields(info: ExecutorInfo) -> list[tuple[str, object]]:
    from tiflow.base.durations import show_offset

    resources, used = [], _used(info.usage, info.gpus)
    for name, amount in info.capacity.items():
        text = f"{_amount(name, info.requested.get(name, 0))} of {_amount(name, amount)} requested by tasks"
        if name in used:
            text += f", {used[name]} in use"
        resources.append((name, text))
    lease = "unknown" if info.lease_age_ms is None else f"renewed {span(info.lease_age_ms / 1_000)} ago"
    data = known_size(info.data_bytes)
    if info.state == "gone":
        data = lease = ""
    failed = "unknown" if info.failed_last_hour is None else f"{info.failed_last_hour} in the last hour"
    clock = ""
    if abs(info.clock_offset_ms) >= 100:
        clock = f"{show_offset(info.clock_offset_ms)} the leader"
    return [
        ("executor", info.name),
        ("state", describe(info)),
        ("gone", when(info.gone_at_ms) if info.gone_at_ms else ""),
        ("address", info.address),
        ("tasks", f"{info.running} on {plural(info.slots, 'slot')}"),
        *resources,
        *((f"gpu {one.device}", _gpu_text(one)) for one in info.gpus or ()),
        ("reserved", "\n".join(map(_reserved_text, info.reservations or ()))),
        ("data", data),
        ("failed attempts", failed),
        ("crashes", f"{info.failures}, last: {info.failure}" if info.failures else ""),
        ("lease", lease),
        ("clock", clock),
        ("labels", "\n".join(f"{key}={value}" for key, value in info.labels.items())),
        ("dedicated to", _dedication(info)),
        ("bound to", ",".join(info.bound_projects)),
        ("registered", when(info.registered_at_ms)),
        ("version", info.version),
        ("uid", info.uid),
    ]


def _gpu_text(gpu: GpuUsage) -> str:
    parts = [gpu.model, f"{_amount('gpu', gpu.requested)} requested"]
    if gpu.busy_percent is None:
        parts.append("use unknown")
    elif shows_live_values():
        parts.append(f"{gpu.busy_percent}% busy")
    if gpu.memory_bytes is not None and shows_live_values():
        parts.append(f"{size(gpu.memory_bytes)} of {known_size(gpu.memory_total_bytes)} in use")
    return ", ".join(filter(None, parts))


def _owner(room: ReservedRoom) -> str:
    return room.job_id or "(another project)"


def _reserved_text(room: ReservedRoom) -> str:
    amounts = [f"{name}={_amount(name, amount)}" for name, amount in room.resources.items()]
    text = f"{', '.join([plural(room.tasks, 'slot'), *amounts])} for job {_owner(room)}"
    if room.free_in_ms and shows_live_values():
        text += f"; free in at most {span(room.free_in_ms / 1_000)}"
    return text


def _used(usage: Usage | None, gpus: tuple[GpuUsage, ...] | None = None) -> dict[str, str]:
    """Return the measured usage of each resource. Two GPUs that are half busy count as one."""
    if usage is None or not shows_live_values():
        return {}
    used = {"cpu": cores(usage.cpu_cores), "memory": size(usage.memory_bytes)}
    if gpus and all(one.busy_percent is not None for one in gpus):
        used["gpu"] = cores(sum(one.busy_percent or 0 for one in gpus) / 100)
    return used


def _resource_cells(info: ExecutorInfo, name: str) -> tuple[str, str, str]:
    """Return the capacity, the usage and the requested amount of one resource of an executor."""
    used = _used(info.usage, info.gpus).get(name, "-")
    return _amount(name, info.capacity.get(name)), used, _amount(name, info.requested.get(name))


def _amount(name: str, amount: int | None) -> str:
    if amount is None:
        return "-"
    if name in ("cpu", "gpu"):
        return f"{amount / 1_000:g}"
    return size(amount) if name == "memory" else str(amount)


def _other_resources(info: ExecutorInfo) -> str:
    names = [name for name in info.capacity if name not in ("cpu", "memory")]
    return ",".join(f"{name}={_amount(name, info.capacity[name])}" for name in names) or "-"


def _dedication(info: ExecutorInfo) -> str:
    parts = [] if info.dedicated_projects == info.bound_projects else list(info.dedicated_projects)
    if info.dedicated_label:
        parts.append(f"{info.dedicated_label}={info.labels[info.dedicated_label]}")
    return ",".join(parts)


def _labels(info: ExecutorInfo) -> str:
    from tiflow.spec.model import is_automatic

    return ",".join(f"{key}={value}" for key, value in info.labels.items() if is_wide() or not is_automatic(key))
