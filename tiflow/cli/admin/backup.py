"""`tiflow cluster backup`, and what it shares with `tiflow cluster restore`."""

from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from tiflow.base.terminal import size
from tiflow.cli.common.command import command, only_on_linux
from tiflow.cli.common.connection import connect
from tiflow.cli.common.options import given
from tiflow.cli.common.output import echo, print_data, print_fields
from tiflow.cli.common.paths import OutputPath
from tiflow.errors import FailedPrecondition, InvalidArgument, redact
from tiflow.security.service_users import as_user_of, each_as_user_of

if TYPE_CHECKING:
    from tiflow.master.backups.backup_file import BackupFindings
    from tiflow.master.backups.scheduled_backups import Destination
    from tiflow.raft.backup import Backup
    from tiflow.sched.state.state import State
    from tiflow.security.tls import Credentials

keys_option = click.option(
    "--keys",
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Directory that contains secret-keys/ and tls/ from an old master, such as its data directory.",
)

NOTES_SHOWN = 20  #: each secret and each running map may have a note


@command()
@click.argument("file", type=OutputPath())
@click.option(
    "--offline",
    "data_dir",
    metavar="DATA-DIR",
    type=click.Path(path_type=Path),
    help="Back up a stopped master from its data directory.",
)
@click.option(
    "--executor-dir",
    metavar="DIR",
    multiple=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="With --offline: also read data from this stopped executor. May be repeated.",
)
@click.option("--verify", is_flag=True, help="Check the existing backup FILE instead of writing one.")
@keys_option
def backup(file: str, data_dir: Path | None, executor_dir: tuple[Path, ...], verify: bool, keys: Path | None) -> int:
    """Back up the cluster to FILE, or verify a backup.

    A backup contains the masters' state and archive, and the code, arguments, step values and durable results of all
    jobs. It contains no keys. If anything is missing, the command writes the rest, lists what is missing, and exits
    with code 1. For regular backups, see [backup] in the masters' settings.

    To move a cluster without losing any change, stop all masters and back up each of them with --offline. Leave the
    executors running, because code and data are read from them. If
    the master's settings contain ca-path, cert-path or key-path, pass the same --ca-path, --cert-path and --key-path.

    --verify restores FILE under $TMPDIR, and lists what is missing. FILE may also be a
    URL, or a directory of regular backups. The exit code is 1 if a restore would lose something. Missing keys count
    as a loss only if you pass --keys.

    \b
    Examples:
      tiflow cluster backup tiflow-$(date +%F).backup
      tiflow cluster backup --offline data/master m0.backup
      tiflow cluster backup --verify s3://bucket/tiflow --keys saved-keys
    """
    only_on_linux()
    if verify and data_dir:
        raise click.UsageError("--verify and --offline cannot be used together")
    if keys and not verify:
        raise click.UsageError("--keys needs --verify")
    if executor_dir and not data_dir:
        raise click.UsageError("--executor-dir needs --offline")
    if verify:
        return _verify(file, keys)
    if data_dir:
        return save(offline_parts(data_dir, executor_dir), Path(file))
    # The client needs root's credentials, even while the file is written as a service's user.
    return save(each_as_user_of("/", connect().admin.backup()), Path(file))


def offline_parts(data_dir: Path, executor_dirs: Iterable[Path]) -> Iterable[bytes]:
    from tiflow.exec.data.layout import public_dir
    from tiflow.master.backups import backup_file
    from tiflow.master.backups.backup_blobs import ExecutorAccess

    with as_user_of(data_dir):
        credentials = _credentials(data_dir, given().ca_path, given().cert_path, given().key_path)
    executors = ExecutorAccess(
        credentials,
        [Path(public_dir(str(directory)), "blobs") for directory in executor_dirs],
        warn=lambda text: echo(f"warning: {text}", err=True),
    )
    return each_as_user_of(data_dir, backup_file.parts_of_member(data_dir, executors))


def _credentials(data_dir: Path, ca_path: str, cert_path: str, key_path: str) -> "Credentials":
    """Return the credentials that the stopped master used with executors."""
    from tiflow.config.security import OWN_TLS
    from tiflow.security.local_key import LocalKey
    from tiflow.security.principal import MASTER
    from tiflow.security.tls import Tls

    own = data_dir / OWN_TLS
    if cert_path:
        return Tls.given(ca_path, cert_path, key_path)
    if (own / "master.pem").exists():
        if not (ca_path or (own / "ca.pem").exists()):
            raise InvalidArgument(
                f"--ca-path: is required, because the CA of this master is not in {data_dir}; pass the file that "
                "ca-path names in the master's settings"
            )
        return Tls(ca_path or str(own / "ca.pem"), str(own / "master.pem"), str(own / "master-key.pem"))
    with suppress(FailedPrecondition):  # a service account may have no home directory
        return LocalKey.load(MASTER, "backup")
    return None


def save(parts: Iterable[bytes], file: Path) -> int:
    """Write a backup, and show what it contains and what is missing. Return the exit code."""
    from tiflow.master.backups import backup_file

    with disk_errors(file), as_user_of(file):
        backup_file.save(parts, file)
    with as_user_of(file), closing(backup_file.BackupReader(file)) as made:
        found = {"file": str(file), "size": file.stat().st_size} | facts(made.backup, made.machine.state)
        findings = backup_file.inspect(made)
    if findings.lacks:
        echo(f"error: {file} lacks {findings.lacks}; only other masters or older backups may contain them", err=True)
    elif not findings.is_complete:
        echo(f"error: {file} lacks code or data of jobs or schedules; other backups may contain them", err=True)
    show_facts(found, findings)
    return 0 if findings.is_complete else 1


def _verify(source: str, keys: Path | None) -> int:
    from tiflow.master.backups import backup_file

    with local_file(source) as file, TemporaryDirectory(prefix="tiflow-verify-") as scratch, disk_errors(scratch):
        restored, archived = backup_file.verify(file, Path(scratch), keys)
        with as_user_of(file):
            found = {"file": file.name, "size": file.stat().st_size} | facts(restored.backup, restored.state)
    show_facts(found | {"archived_jobs": archived}, restored.findings)
    return 0 if restored.findings.is_complete else 1


@contextmanager
def local_file(source: str) -> Iterator[Path]:
    """Return a backup as a local file. `source` is the path or URL of a backup, or of a directory of backups."""
    from tiflow.master.backups.scheduled_backups import Destination

    with TemporaryDirectory(prefix="tiflow-backup-") as scratch:
        try:
            place = Destination(source)
            path = place.path
            with as_user_of(path if place.is_local else "/"):
                if place.files.isdir(path):
                    path = _newest_in(place)
            file = Path(path) if place.is_local else Path(scratch, Path(path).name)
            if not place.is_local:
                place.files.get_file(path, str(file))
        except Exception as error:  # noqa: BLE001  fsspec's backends raise their own exception types
            raise InvalidArgument(redact(f"{source}: cannot be read: {error}", source)) from None
        yield file


def _newest_in(place: "Destination") -> str:
    """Return the path of the newest backup in a directory. Raises ValueError if the names do not tell which it is."""
    names = [name for _, name in place.backups()]
    if not names:
        raise ValueError("contains no scheduled backups; specify a file instead")
    remedy = f"specify a file instead, such as the newest scheduled backup, {Path(names[-1]).name}"
    if len({name.rpartition("-")[0] for name in names}) > 1:
        raise ValueError(f"contains the backups of several clusters (a restored cluster has a new id); {remedy}")
    for other in sorted(set(place.files.ls(place.path, detail=False)) - set(names)):
        if other.endswith(".backup"):
            raise ValueError(f"also contains {Path(other).name}, which may be newer; {remedy}")
    return names[-1]


@contextmanager
def disk_errors(path: Path | str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise FailedPrecondition(f"{path}: cannot be written ({error.strerror or error})") from None


def facts(made: "Backup", state: "State") -> dict[str, Any]:
    return {
        "cluster_id": made.cluster_id,
        "from_member": made.member,
        "last_term": made.last_term,
        "last_index": made.last_index,
        "revision": state.revision,
        "jobs": len(state.index.jobs),
        "executors": len(state.executors),
    }


def show_facts(facts: dict[str, Any], findings: "BackupFindings", *, is_refused: bool = False) -> None:
    """Print the facts, then the problems, and the result last."""
    result = "ok" if findings.is_complete else "incomplete"
    if is_refused:
        result = "refused"
    archive = f"without {findings.lacks}" if findings.lacks else "included"
    facts = facts | {"archive": archive}
    losses = [one for one in findings.problems if one.is_loss]
    notes = [one for one in findings.problems if not one.is_loss]
    notes.sort(key=lambda one: one.kind == "job")  # many jobs must not hide a missing CA
    if print_data(facts | {"missing": losses, "notes": notes, "result": result}):
        return
    if "size" in facts:
        facts["size"] = size(facts["size"])
    lines = [(name.replace("_", " "), str(value)) for name, value in facts.items()]
    lines += [("missing", str(one)) for one in losses]
    lines += [("note", str(one)) for one in notes[:NOTES_SHOWN]]
    if len(notes) > NOTES_SHOWN:
        lines.append(("note", f"and {len(notes) - NOTES_SHOWN:,} more; --json lists all of them"))
    print_fields([*lines, ("result", result)])
