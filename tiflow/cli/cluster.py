"""`tiflow cluster`: the state of the cluster, and its backup."""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import click

from tiflow.cli.backup import facts, restore, show_facts
from tiflow.cli.common import client_options, connect, echo, print_fields, print_json, print_table
from tiflow.cli.raft import diagnose

if TYPE_CHECKING:
    from tiflow.spec.views import ClusterInfo


@click.group()
def cluster() -> None:
    """Show the state of the cluster; back it up.

    \b
    Example: tiflow cluster status
    """


@cluster.command()
@client_options
def status(master_addrs: str | None, as_json: bool) -> int:
    """Show the state of the cluster. The exit code is 1 if the cluster cannot schedule.

    "behind" is the number of revisions that the metadata database lacks. Scheduling does not need the database, and
    the masters write these revisions when it is available again.

    \b
    Example: tiflow cluster status --master-addrs ip0:10240
    """
    with connect(master_addrs) as client:
        info = client.cluster_status()
    trouble = diagnose(info.masters)
    if as_json:
        print_json({"healthy": not trouble, "trouble": trouble, "cluster": info})
        return 1 if trouble else 0
    _show(info)
    if trouble:
        echo(trouble, err=True)
    return 1 if trouble else 0


@cluster.command()
@click.argument("file", type=click.Path(path_type=Path))
@client_options
def backup(file: Path, master_addrs: str | None, as_json: bool) -> None:
    """Back up the running cluster to FILE.

    The backup contains jobs, schedules, projects and executors.

    `tiflow cluster restore` creates a new cluster from FILE. It needs a metadata database of its own, because the old
    cluster may still be running. To move a cluster, stop its masters and use `tiflow raft backup`.

    \b
    Example: tiflow cluster backup tiflow-$(date +%F).backup
    """
    from tiflow.errors import AlreadyExists
    from tiflow.raft import backup as backups
    from tiflow.sched.machine import Machine

    if file.exists():
        raise AlreadyExists(f"{file} already exists; use another file")
    with connect(master_addrs) as client:
        made = backups.joined(client.backup())
    machine = Machine()
    machine.restore(made.state)  # checks that it is complete and can be read
    backups.save(made, file)
    show_facts({"file": str(file), "size": file.stat().st_size} | facts(made, machine.state), as_json)


cluster.add_command(restore)


def _show(info: "ClusterInfo") -> None:
    print_table(
        ("MASTER", "ADDRESS", "ROLE", "TERM", "APPLIED"),
        [
            (
                master.name or master.address,
                master.address,
                "learner" if master.learner else master.role,
                master.term if master.reachable else "-",
                master.applied_index if master.reachable else "-",
            )
            for master in info.masters
        ],
    )
    database = info.metadata
    echo()
    print_fields(
        [
            ("cluster", info.cluster_id),
            ("revision", f"{info.revision} (format {info.format})"),
            ("executors", _counts(info.executors) or "none"),
            ("jobs", _counts(info.jobs) or "none"),
            ("archived jobs", info.pruned or ""),
            ("metadata", f"{database.state}, at revision {database.revision}, {database.behind} behind"),
            ("database", database.url),
            ("error", database.error),
            ("note", database.note),
        ]
    )


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items())
