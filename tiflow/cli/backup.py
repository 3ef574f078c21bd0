"""`tiflow raft backup` for a stopped cluster, and `restore` for its backups and those of `tiflow cluster backup`."""

import re
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from tiflow.base.terminal import size
from tiflow.cli.command import command, only_on_linux
from tiflow.cli.output import echo, print_data, print_fields
from tiflow.cli.paths import OutputPath
from tiflow.errors import FailedPrecondition, InvalidArgument

if TYPE_CHECKING:
    from tiflow.raft.backup import Backup
    from tiflow.sched.state.commit import State


@command(local=True)
@click.argument("data_dir", metavar="DATA-DIR", type=click.Path(path_type=Path))
@click.argument("file", type=OutputPath(path_type=Path))
def backup(data_dir: Path, file: Path) -> None:
    """Back up the stopped master of DATA-DIR to FILE.

    To keep every acknowledged change, stop all masters and back up a majority of them.

    \b
    Example: tiflow raft backup data/master m0.backup
    """
    only_on_linux()
    from tiflow.master.archive import backup as backup_file

    save(backup_file.parts_of_member(data_dir / "raft"), file)


def save(parts: Iterable[bytes], file: Path) -> None:
    """Write a backup, and show what it contains."""
    from tiflow.master.archive import backup as backup_file

    with _disk_errors(file):
        backup_file.save(parts, file)
    with closing(backup_file.Reader(file)) as made:
        found = {"file": str(file), "size": file.stat().st_size} | facts(made.backup, made.machine.state)
        if lacking := made.lacks():
            found["archive_and_checkpoints"] = "incomplete"
            echo(f"warning: {file} lacks {lacking}; only other masters or older backups can have them", err=True)
    show_facts(found)


@command(local=True)
@click.argument("source", metavar="FILE")
def verify(source: str) -> None:
    """Restore a backup into a scratch directory below $TMPDIR, and compare the two.

    FILE may be a URL. For the directory of scheduled backups, the newest one is checked. No cluster is needed.

    \b
    Example: tiflow cluster backup verify s3://bucket/tiflow
    """
    only_on_linux()
    from tiflow.master.archive import backup as backup_file

    with _local_file(source) as file, TemporaryDirectory(prefix="tiflow-verify-") as scratch, _disk_errors(scratch):
        restored, archived = backup_file.verify(file, Path(scratch))
        found = {"file": file.name, "size": file.stat().st_size} | facts(restored.backup, restored.state)
    show_facts(found | {"archived_jobs": archived, "result": "ok"})


@contextmanager
def _local_file(source: str) -> Iterator[Path]:
    """Return a backup as a file on this machine. `source`: its path or URL, or those of scheduled backups."""
    from tiflow.master.archive.scheduled_backups import Destination

    with TemporaryDirectory(prefix="tiflow-backup-") as scratch:
        try:
            place = Destination(source)
            path = place.path
            if place.files.isdir(path):
                if len({name.rpartition("-")[0] for _, name in place.backups()}) != 1:
                    raise ValueError("it must contain scheduled backups of one cluster; name a file instead")
                path = place.backups()[-1][1]
            file = Path(path) if place.is_local else Path(scratch, Path(path).name)
            if not place.is_local:
                place.files.get_file(path, str(file))
        except Exception as error:  # noqa: BLE001  fsspec's backends raise their own
            raise InvalidArgument(re.sub(r"://\S*@", "://***@", f"{source}: cannot be read: {error}")) from None
        yield file


@contextmanager
def _disk_errors(path: Path | str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise FailedPrecondition(f"{path}: cannot be written ({error.strerror or error})") from None


@command(local=True)
@click.argument("files", metavar="FILE...", nargs=-1, required=True)
@click.option(
    "--data-dir",
    metavar="DIR",
    required=True,
    type=click.Path(path_type=Path),
    help="Data directory of the new master.",
)
@click.option("--advertise-addr", metavar="HOST:PORT", required=True, help="Advertise address of the new master.")
@click.option(
    "--peers",
    metavar="HOST:PORT,...",
    multiple=True,
    help="Advertise addresses of all new masters, including this one. Default: a single master.",
)
@click.option("--name", help="Name of a single master. Default: the advertise address.")
@click.option("--allow-loss", is_flag=True, help="Accept backups of a minority, or incomplete ones.")
def restore(
    files: tuple[str, ...],
    data_dir: Path,
    advertise_addr: str,
    peers: tuple[str, ...],
    name: str | None,
    *,
    allow_loss: bool,
) -> None:
    """Create the data directory of a new master from backups.

    Run this for each new master, with the same FILEs and --peers, before you start the first one.

    From `tiflow raft backup`: the cluster keeps its id, its executors and its metadata database. Never start the old
    masters again. From `tiflow cluster backup`: the cluster gets a new id. It must not use the metadata database
    of the old one. Restart the executors that should join it. FILE may be a URL, or a directory of backups.

    \b
    Example, from one master to three; the same on ip1 and ip2 with their own --advertise-addr:
      tiflow raft restore m0.backup --data-dir data/master --advertise-addr ip0:10240 \\
          --peers ip0:10240,ip1:10240,ip2:10240
    """
    only_on_linux()
    from tiflow.config.master import load_master
    from tiflow.master.archive import backup as backup_file

    # checks the arguments
    config = load_master(None, addr=advertise_addr, peers=peers, name=name, insecure=True)
    itself, members = config.roster_entries()
    with ExitStack() as stack, _disk_errors(data_dir):
        paths = [stack.enter_context(_local_file(file)) for file in files]
        made = backup_file.restore(paths, data_dir / "raft", name=itself, members=members, allow_loss=allow_loss)
    own = {"data_dir": str(data_dir), "members": ", ".join(members)}
    lost = {"archive_and_checkpoints": f"without {made.lacks}"} if made.lacks else {}
    show_facts(own | facts(made.backup, made.state) | {"cluster_id": made.identity.cluster_id} | lost)
    keys = "secret-keys/, to read the secrets of jobs, and " * bool(made.state.access.secrets)
    echo(f"a backup has no keys: copy {keys}tls/, if the old master had its own CA, into {data_dir}", err=True)


def facts(made: "Backup", state: "State") -> dict[str, Any]:
    return {
        "cluster_id": made.cluster_id,
        "from_member": made.member,
        "last_term": made.last_term,
        "last_index": made.last_index,
        "revision": state.revision,
        "jobs": len(state.jobs),
        "executors": len(state.executors),
        "archive_and_checkpoints": "included",
    }


def show_facts(facts: dict[str, Any]) -> None:
    if print_data(facts):
        return
    shown = facts | ({"size": size(facts["size"])} if "size" in facts else {})
    print_fields((name.replace("_", " "), str(value)) for name, value in shown.items())
