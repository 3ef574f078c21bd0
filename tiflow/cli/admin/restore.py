"""`tiflow cluster restore`. It imports the master's modules late, because a client lacks their dependencies.

With --grow, the command takes three steps: `_pack`, `_set_aside` and `_restore`. It skips each step whose result
exists, so one command serves the old machine, the new machines, and a second attempt.
"""

import os
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import click

from tiflow.base.addresses import is_local_address
from tiflow.base.user_text import read_text
from tiflow.cli.admin.backup import disk_errors, facts, keys_option, local_file, offline_parts, show_facts
from tiflow.cli.common.command import command, only_on_linux
from tiflow.cli.common.output import echo, note, print_data
from tiflow.errors import AlreadyExists, FailedPrecondition
from tiflow.security.files import controlling_user, write_file
from tiflow.security.service_users import as_user_of

if TYPE_CHECKING:
    from tiflow.raft.backup import Backup

BACKUP_NAME = "last.backup"


@command()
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
@keys_option
@click.option(
    "--data-from",
    metavar="FILE",
    multiple=True,
    help="Another backup from which to take only code and data. May be repeated.",
)
@click.option(
    "--allow-loss",
    is_flag=True,
    help="Restore despite missing data, missing keys, or backups from only a minority of masters.",
)
@click.option("--grow", is_flag=True, help="Turn a single master into one of --peers. FILE is a new directory.")
@click.option(
    "--executor-dir",
    metavar="DIR",
    multiple=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="With --grow, also read data from this stopped executor. May be repeated.",
)
def restore(
    files: tuple[str, ...],
    data_dir: Path,
    advertise_addr: str,
    peers: tuple[str, ...],
    name: str | None,
    keys: Path | None,
    data_from: tuple[str, ...],
    executor_dir: tuple[Path, ...],
    *,
    allow_loss: bool,
    grow: bool,
) -> None:
    """Create the data directory of a new master from backups.

    Run this command for each new master, with the same FILEs and --peers, before you start any of them. FILE may be a
    URL, or a directory of backups. Backups contain no keys, so pass the keys with --keys. If anything would be lost,
    the command lists it and writes nothing.

    If the backup was made with --offline, the cluster keeps its id, its executors and its metadata database. Never
    start the old masters again.

    With any other backup, the cluster gets a new id and must not use the old cluster's metadata database. Stop all
    executors before you start the new masters, because their tasks can otherwise continue for up to an hour, while
    the new cluster runs the same tasks again.

    --grow turns a stopped single master into one of several masters; with install.sh, run `install.sh --masters`
    instead. It saves the master's data and keys in the new directory FILE, renames the data directory to
    DATA-DIR.old, and restores a new one. Copy FILE to the other machines, and run the command there too. It is safe
    to repeat. All tokens stay valid, except the admin-token if the address changes. Code and data are also read from
    the executors, so leave them running, or pass --executor-dir. If the master's settings contain ca-path, cert-path
    or key-path, pass the same --ca-path, --cert-path and --key-path.

    \b
    Examples, for three masters (repeat on ip1 and ip2 with their own --advertise-addr):
      tiflow cluster restore today.backup --keys saved-keys --data-dir data/master \\
          --advertise-addr ip0:10240 --peers ip0:10240,ip1:10240,ip2:10240
      tiflow cluster restore move --grow --data-dir data/master \\
          --advertise-addr ip0:10240 --peers ip0:10240,ip1:10240,ip2:10240
    """
    only_on_linux()
    if not grow:
        if executor_dir:
            raise click.UsageError("--executor-dir needs --grow")
        _restore(files, data_dir, advertise_addr, peers, keys, name=name, data_from=data_from, allow_loss=allow_loss)
        return
    if len(files) > 1 or name or keys or data_from or allow_loss:
        raise click.UsageError("--grow takes one directory, and none of --name, --keys, --data-from and --allow-loss")
    _grow(Path(files[0]), data_dir, advertise_addr, peers, executor_dir)


def _restore(
    files: tuple[str, ...],
    data_dir: Path,
    advertise_addr: str,
    peers: tuple[str, ...],
    keys: Path | None,
    *,
    name: str | None = None,
    data_from: tuple[str, ...] = (),
    allow_loss: bool = False,
) -> None:
    from tiflow.config.master import load_master
    from tiflow.master.backups import backup_file
    from tiflow.security.files import check_trusted

    with as_user_of(data_dir):
        check_trusted(data_dir, "--data-dir")  # before any keys are written to it
    # this validates the arguments
    config = load_master(None, addr=advertise_addr, peers=peers, name=name, insecure=True)
    itself, members = config.roster_entries()
    with ExitStack() as stack, disk_errors(data_dir):
        paths = [stack.enter_context(local_file(file)) for file in files]
        more = [stack.enter_context(local_file(file)) for file in data_from]
        try:
            made = backup_file.restore(
                paths,
                data_dir / "raft",
                name=itself,
                members=members,
                allow_loss=allow_loss,
                keys=keys,
                data_from=more,
            )
        except backup_file.WouldLose as refusal:
            show_facts({}, refusal.findings, is_refused=True)
            raise
    own = {"data_dir": str(data_dir), "members": ", ".join(members)}
    own["last_change"] = datetime.fromtimestamp(made.state.clock.wall_ms // 1_000, UTC).isoformat()
    show_facts(own | facts(made.backup, made.state) | {"cluster_id": made.identity.cluster_id}, made.findings)
    if allow_loss or made.identity.cluster_id != made.backup.cluster_id:
        note("Stop all old executors before you start this master, or their tasks may run twice at once.")


def _grow(
    move: Path, data_dir: Path, advertise_addr: str, peers: tuple[str, ...], executor_dir: tuple[Path, ...]
) -> None:
    from tiflow.config.master import load_master
    from tiflow.master.backups.backup_file import BackupReader
    from tiflow.raft.storage.identity import read_identity

    config = load_master(None, addr=advertise_addr, peers=peers, insecure=True)
    name, members = config.roster_entries()
    if len(members) == 1:
        raise click.UsageError(f"--peers = {','.join(peers)}: must list 3, 5 or 7 masters")
    if user := controlling_user(move) or controlling_user(data_dir.parent):
        raise FailedPrecondition(f"--grow: {user.pw_name} controls {move} or {data_dir.parent}; run it as that user")
    with as_user_of(data_dir):
        identity = read_identity(data_dir / "raft")
    is_single = identity is not None and len(identity.members) == 1
    file = move / BACKUP_NAME
    if is_single and not file.exists():
        _pack(data_dir, executor_dir, move)
    if not file.exists():
        raise FailedPrecondition(
            f"{file}: not found, and {data_dir} belongs to no single master; run this command for the single master "
            f"first, and copy its directory {move} to this machine"
        )

    with closing(BackupReader(file)) as reader:
        backup = reader.backup
        owners = {token.id: token.master for token in reader.machine.state.tokens.values()}
    if identity is not None and identity.cluster_id != backup.cluster_id:
        raise AlreadyExists(
            f"--data-dir = {data_dir}: belongs to another cluster than {file}; move away whichever you do not need"
        )
    if is_single:
        _set_aside(data_dir, backup, move)
    if identity is not None and (identity.name, identity.members) == (name, members):
        if not print_data({"data_dir": str(data_dir), "result": "unchanged"}):
            echo(f"{data_dir} already belongs to these peers")
    else:
        _restore((str(file),), data_dir, advertise_addr, peers, move)
    _keep_admin_token(data_dir, config.advertise_addr, owners)
    if all(map(is_local_address, config.raft.addresses)):
        note("warning: masters that listen only on loopback addresses use no TLS, even if the single master did")
    note(
        f"Copy {move} to the other masters, and run this command there with their own --advertise-addr. Then start "
        f"all masters with these peers. Once they run, delete {data_dir}.old and each copy of {move}."
    )


def _pack(data_dir: Path, executor_dirs: tuple[Path, ...], move: Path) -> None:
    """Create `move` with the backup and the keys of a stopped master. After an error, `move` does not exist."""
    from tiflow.master.backups import backup_file

    with disk_errors(move), TemporaryDirectory(prefix=".tiflow-grow-", dir=move.parent) as scratch:
        packed = Path(scratch, "move")
        packed.mkdir(0o700)
        backup_file.save(offline_parts(data_dir, executor_dirs), packed / BACKUP_NAME)
        for path, content in backup_file.read_keys(data_dir).items():
            write_file(packed / path, content)
        with closing(backup_file.BackupReader(packed / BACKUP_NAME)) as reader:
            findings = backup_file.inspect(reader, keys=[packed])
        if not findings.is_complete:
            show_facts({}, findings, is_refused=True)
            raise FailedPrecondition(
                "some data is missing, so nothing was changed; start the executors, or pass --executor-dir. To "
                "accept the loss, use `tiflow cluster backup --offline` and `tiflow cluster restore --allow-loss`"
            )
        packed.rename(move)  # fails if `move` contains anything


def _keep_admin_token(data_dir: Path, address: str, owners: dict[str, str]) -> None:
    """Give the first master its old token, of which the operator may have copies. The others create their own.

    `owners` maps the id of each token to its master's address. The cluster revokes the token of a former address.
    """
    from tiflow.master.auth.identity import ADMIN_TOKEN
    from tiflow.security.tokens import parse

    old = Path(f"{data_dir}.old", ADMIN_TOKEN)
    with as_user_of(old):
        if not old.exists():
            return
        token = read_text(old)
    if owners.get(parse(token.strip())[0], address) != address:
        note(f"warning: this master has a new address, so it will write a new {ADMIN_TOKEN}; replace your copies")
        return
    with disk_errors(data_dir), as_user_of(data_dir):
        write_file(data_dir / ADMIN_TOKEN, token.encode(), replaces=False)


def _set_aside(data_dir: Path, backup: "Backup", move: Path) -> None:
    """Rename the data directory of the single master, provided that the backup contains all its writes."""
    from tiflow.raft.backup import read_member
    from tiflow.sched.machine import Machine

    old = Path(f"{data_dir}.old")
    if os.path.lexists(old):
        raise AlreadyExists(f"{old}: already exists; move it away, and run this command again")
    with as_user_of(data_dir):
        member = read_member(data_dir / "raft", Machine())
    if member.last_entry != backup.last_entry:
        raise FailedPrecondition(
            f"{move}: is outdated, because the master has run since then; delete {move} and everything that was "
            "made from it on other machines, and run this command again"
        )
    with disk_errors(old):
        data_dir.rename(old)
