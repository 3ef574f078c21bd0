"""`tiflow job get`: the state and the description of jobs."""

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Any

import click

from tiflow.base.terminal import size
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import given
from tiflow.cli.common.output import echo, is_wide, print_fields, print_table, span, when
from tiflow.cli.common.several import for_each
from tiflow.cli.job.text import cell, cell_text, task_name, took
from tiflow.errors import NotFound

if TYPE_CHECKING:
    from tiflow.cli.job.records import JobDescription
    from tiflow.client.client import Client
    from tiflow.views.records import FollowUpInfo, JobInfo, TaskInfo

SHOWN_MEMBERS, SHOWN_STEPS = 100, 10


@command(reads=True, stale=True)
@click.argument("job_ids", metavar="ID...", type=JOB, nargs=-1, required=True)
@click.option("--spec", is_flag=True, help="Show the description instead, without items and with secrets masked.")
def get(job_ids: tuple[str, ...], spec: bool) -> int:
    """Show the state of jobs, why they wait, and their first failed task.

    \b
    Examples:
      tiflow job get nightly weekly
      tiflow job get nightly --spec -o yaml
    """
    client, shown = connect(), count()

    def show(value: Any) -> None:
        if next(shown):
            echo()
        if spec:
            _show_spec(value)
        else:
            _show_job(client, value)

    return for_each(job_ids, lambda id: _describe(client, id) if spec else client.get(id), show)


def _describe(client: "Client", id: str) -> "JobDescription":
    from tiflow.cli.job.records import JobDescription
    from tiflow.spec.masking import masked, masked_config
    from tiflow.spec.update import master_of

    spec = client.spec(id)
    shown = masked(spec)
    for group in shown["groups"]:
        del group["items"]  # masters do not send them, and [] would say that there are none
    return JobDescription(id, shown, masked_config(master_of(spec)) if spec.framework else None)


def _show_spec(job: "JobDescription") -> None:
    print_fields(_flat({**job.spec, "groups": None, "open": None, "config": job.config}))
    for group in job.spec["groups"]:
        echo()
        print_fields(_flat({"group": group["name"], **group["work"], **group, "name": None, "work": None}))


def _flat(table: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield dotted keys with their values. Settings that are empty or 0 are left out, unless that has a meaning."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{prefix}{key}.")
        elif value or prefix.startswith("config.") or (value == 0 and key in ("attempts", "retries_max", "priority")):
            yield prefix + key, value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _first_failed(client: "Client", info: "JobInfo") -> "TaskInfo | None":
    for group in [one for one in info.groups if one.failed and not (info.long_running or info.durable)][:1]:
        with suppress(NotFound):  # a pool has dropped the group
            return next(iter(client.tasks(info.id, group=group.name, state="failed", limit=1)), None)
    return None


def _failure_fields(info: "JobInfo", task: "TaskInfo") -> list[tuple[str, str]]:
    item = f" ({cell(task.item)})" if task.item else ""
    where = f" on {task.executor}, attempt {task.attempt}" if task.executor else ""
    more = f"tiflow job errors {info.id}; " * (info.failed > 1)
    return [
        ("first failed", f"{task_name(task)}{item}{where}\n{task.reason}".strip()),
        ("see", f"{more}tiflow job logs {info.id} --task {task_name(task)}"),
    ]


def _follow_up(info: "FollowUpInfo") -> str:
    return f"{info.id or 'it'} is {info.state}\n{info.reason}".strip()


def _show_job(client: "Client", info: "JobInfo") -> None:
    from tiflow.views.job_status import JobStatus

    failed, status = _first_failed(client, info), JobStatus.of(info)
    print_fields(
        [
            ("id", info.id),
            ("state", info.state),
            ("type", info.type),
            ("parent", info.parent),
            ("project", info.project if info.project != "default" else ""),
            ("labels", ", ".join(f"{key}={value}" for key, value in info.labels.items())),
            ("data", size(info.data_bytes) if info.data_bytes else ""),
            ("submitted", when(info.submitted_at_ms)),
            ("started", when(info.started_at_ms)),
            ("ended", when(info.ended_at_ms)),
            ("took", took(info)),
            ("status", status.summary),
            ("progress", status.progress),
            ("error", info.error if failed is None or info.error.strip() not in failed.reason else ""),
            *(_failure_fields(info, failed) if failed else ()),
            ("see", f"tiflow job logs {info.id}" * (info.durable and info.state == "failed")),
            *(("skipped" if info.ended else "waiting", reason.removeprefix("waits ")) for reason in info.waiting),
            ("follow-up", _follow_up(info.follow_up) if info.follow_up else ""),
            ("waiting", "unknown without a leader" * (given().is_stale and not info.ended)),
            ("members", "unknown without a leader" * (given().is_stale and info.long_running)),
        ]
    )
    echo()
    if info.members:
        _show_members(info)
        return
    if info.durable:
        _show_steps(client, info)
        return
    print_table(
        ("GROUP", "TASKS", "OK", "FAILED", "CANCELED", "SKIPPED", "RUNNING", "WAITING", "CPU", "MEMORY"),
        [
            (
                one.name,
                one.total,
                one.succeeded,
                one.failed,
                one.canceled,
                one.skipped,
                one.running,
                one.waiting,
                span(one.cpu_s),
                size(one.memory_bytes) if one.memory_bytes else "-",
            )
            for one in info.groups
        ],
    )


def _show_steps(client: "Client", info: "JobInfo") -> None:
    from tiflow.cli.job.durable import print_steps

    page = client.steps(info.id, limit=SHOWN_STEPS)
    if page.total > SHOWN_STEPS:
        page = client.steps(info.id, start=page.total - SHOWN_STEPS + 1, limit=SHOWN_STEPS)
    print_steps(page)
    if page.total > len(page.steps):
        echo(f"… {page.total} in total; see `tiflow job steps {info.id}`")


def _status_cell(status: dict[str, Any]) -> str:
    if isinstance(summary := status.get("summary"), str) and summary and not is_wide():
        return cell_text(summary)
    return " ".join(f"{key}={cell(value)}" for key, value in status.items()) or "-"


def _show_members(info: "JobInfo") -> None:
    print_table(
        ("MEMBER", "STATE", "ATTEMPT", "EXECUTOR", "REPORTED", "STATUS", "LAST ERROR"),
        [
            (
                one.name,
                one.state,
                one.attempt or "-",
                one.executor or "-",
                "-" if one.status_age_s is None else f"{span(one.status_age_s)} ago",
                _status_cell(one.status),
                cell_text(one.error) or "-",
            )
            for one in info.members[:SHOWN_MEMBERS]
        ],
    )
    if len(info.members) > SHOWN_MEMBERS:
        echo(f"… {len(info.members)} in total; --json shows all")
