"""Turns a single master into the first of several. A new cluster begins in this way, too.

The **join file** is a tar archive of the directory that `cluster restore --grow` creates, which contains a backup and
the keys, together with the first master's settings and the cluster's id.
"""

import shutil
import tarfile
import tomllib
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from tiflow.base.files import atomic_writer
from tiflow.base.user_text import decode_lines, read_text
from tiflow.cli.admin.restore import BACKUP_NAME
from tiflow.cli.install import services, settings
from tiflow.cli.install.host import EXECUTOR, MASTER, MASTER_PORT, Host
from tiflow.client.client import Client
from tiflow.config.security import OWN_TLS
from tiflow.errors import FailedPrecondition, InvalidArgument, TiflowError
from tiflow.master.backups.backup_file import BackupReader
from tiflow.security import certificates
from tiflow.security.files import write_file
from tiflow.security.principal import ADMIN, USER, Principal
from tiflow.security.service_users import as_user_of
from tiflow.views.records import MasterInfo

_SETTINGS, _VARIABLES, _CLUSTER_ID = "master.toml", "master.env", "cluster-id"
PROBE_S = 10.0


def count_members(host: Host) -> int:
    """Return the number of masters that the data directory belongs to; 0 if it has no data."""
    identity = host.master_identity()
    return 0 if identity is None else len(identity.members)


def convert(host: Host, peers: Sequence[str], services: Sequence[str]) -> None:
    """Stop the services, and convert the master's data. If the data stays unchanged, start the services again."""
    own = settings.read_master(host).advertise_addr
    for service in reversed(services):  # the executor first, so that it can report its tasks
        host.run("systemctl", "stop", service)
    if count_members(host) == 1 and host.move.exists():
        shutil.rmtree(host.move)  # the master may have run since an interrupted attempt
    options = [f"--executor-dir={host.executor_data}"] if host.executor_data.exists() else []
    try:
        _grow(host, host.move, own, peers, *options)
    except TiflowError:
        if count_members(host) == 1:
            shutil.rmtree(host.move, ignore_errors=True)
            host.run("systemctl", "start", *services)
        raise


def _grow(host: Host, move: Path, own: str, peers: Sequence[str], *options: str) -> None:
    where = (f"--data-dir={host.master_data}", f"--advertise-addr={own}", f"--peers={','.join(peers)}")
    host.tiflow("cluster", "restore", move, "--grow", *where, *options)


def add_peers(host: Host, peers: Sequence[str]) -> None:
    settings.write(host.master_settings, settings.with_peers(read_text(host.master_settings), peers), MASTER)
    if host.executor_settings.exists():
        text = settings.with_masters(read_text(host.executor_settings), settings.read_master(host).raft.addresses)
        settings.write(host.executor_settings, text, EXECUTOR)


def write_join_file(host: Host) -> None:
    identity = host.master_identity()
    assert identity is not None
    (host.move / _CLUSTER_ID).write_text(identity.cluster_id)
    with atomic_writer(host.join_file, mode=0o600) as file, tarfile.open(fileobj=file, mode="w") as archive:
        for path in (host.master_settings, host.master_variables, *host.move.iterdir()):
            if path.exists():
                archive.add(path.resolve(), path.name)
    host.give_to_operator(host.join_file)
    shutil.rmtree(host.move)


def peers_in(join_file: Path) -> tuple[str, ...]:
    """Return the addresses of the masters. Raises InvalidArgument."""
    try:
        with tarfile.open(join_file) as archive:
            file = archive.extractfile(_SETTINGS)
            assert file is not None
            return tuple(tomllib.loads(decode_lines(file.read(), f"{join_file}: {_SETTINGS}"))["raft"]["peers"])
    except (OSError, KeyError, tarfile.TarError, tomllib.TOMLDecodeError):
        raise InvalidArgument(
            f"--join = {join_file}: is missing or is not a join file; copy the file that `install.sh --masters` has "
            "written on the first master"
        ) from None


def is_for_another_cluster(host: Host, join_file: Path) -> bool:
    """Whether this machine's master has data, and the join file names another cluster than that data does.

    Keys and addresses cannot tell, because a restored cluster may have the same ones as the old cluster."""
    identity = host.master_identity()
    if identity is None:
        return False
    with suppress(OSError, KeyError, tarfile.TarError), tarfile.open(join_file) as archive:
        file = archive.extractfile(_CLUSTER_ID)
        assert file is not None
        return file.read().decode() != identity.cluster_id
    return False  # the command may be repeated after the file was deleted


def join(host: Host, join_file: Path, own: str) -> None:
    """Give an additional master its data, keys and settings."""
    host.master_data.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".join-", dir=host.master_data.parent) as scratch:
        move = Path(scratch)
        _unpack(join_file, move)
        if not count_members(host):
            _create_data(host, move, own, peers_in(join_file))
        host.master_settings.parent.mkdir(parents=True, exist_ok=True)
        if (move / _VARIABLES).exists():
            write_file(host.master_variables, (move / _VARIABLES).read_bytes(), replaces=False)
        if not host.master_settings.exists():
            text = settings.for_another_master(read_text(move / _SETTINGS), own)
            settings.write(host.master_settings, text, MASTER)


def _unpack(join_file: Path, directory: Path) -> None:
    """Extract only regular files, and only below the directory. Debian 12's Python lacks the filters of tarfile."""
    with tarfile.open(join_file) as archive:
        for member in archive:
            target = (directory / member.name).resolve()
            source = archive.extractfile(member) if member.isfile() else None
            if source is not None and target.is_relative_to(directory.resolve()):
                target.parent.mkdir(0o700, parents=True, exist_ok=True)
                with atomic_writer(target, mode=0o600) as file:
                    shutil.copyfileobj(source, file)


def _create_data(host: Host, move: Path, own: str, peers: Sequence[str]) -> None:
    """Restore the backup only if the cluster cannot begin without it.

    Once the cluster has written anything, the backup is an old copy. A master that had lost its disk and restored
    that copy would vote although it has forgotten writes. So a late master starts empty, and catches up.
    """
    with closing(BackupReader(move / BACKUP_NAME)) as reader:
        last_index = reader.backup.last_index
    others = _ask_masters(move, [peer for peer in peers if peer != own])
    if host.master_data.exists():
        host.run("systemctl", "stop", MASTER)
    if all(one.last_index <= last_index for one in others):
        _grow(host, move, own, peers)
    else:
        copy_keys(host, move)


def copy_keys(host: Host, source: Path) -> None:
    host.master_data.parent.mkdir(parents=True, exist_ok=True)
    for path, content in services.shared_keys(source).items():
        with as_user_of(host.master_data):
            write_file(host.master_data / path, content, replaces=False)


def _ask_masters(move: Path, addresses: Sequence[str]) -> list[MasterInfo]:
    """Return the masters that answer. Raises FailedPrecondition if none does."""
    authority = certificates.Authority.in_directory(move / OWN_TLS)
    with TemporaryDirectory(dir=move) as scratch:
        ca, cert, key = authority.issue(Path(scratch), "install", Principal(USER, "install", ADMIN), (), days=1)
        try:
            with Client(addresses, ca_path=ca, cert_path=cert, key_path=key, timeout=PROBE_S) as client:
                return [one for one in client.admin.raft_status() if one.reachable]
        except TiflowError as error:
            raise FailedPrecondition(
                f"no other master answers; start the first master, and open its port {MASTER_PORT} to this machine "
                f"({error})"
            ) from None
