"""The destination of the backups, and the restore of a lost cluster.

The credentials of a store are variables in master.env. Only root can read that file, systemd passes it to the master,
and a master that joins or replaces another master receives a copy.
"""

import os
import re
import sys
from contextlib import suppress
from pathlib import Path

import tomlkit
from dotenv import dotenv_values

from tiflow.base.user_text import read_text
from tiflow.cli.common.output import echo
from tiflow.cli.install import settings
from tiflow.cli.install.host import BACKUPS, MASTER, Host
from tiflow.errors import FailedPrecondition, InvalidArgument, redact
from tiflow.master.backups.own_keys import missing_key

_SHELL_SYNTAX = re.compile(r"""\s*(export\s|\w+=("[^"]*"|'[^']*'|[^"']*)\s+#)""")
_PROBE = """
import os, sys
from tiflow.master.backups.scheduled_backups import Destination
try:
    Destination(os.environ["DESTINATION"]).check()
except Exception as error:
    sys.exit(f"{type(error).__name__}: {error}")
"""


def check_destination(host: Host, to: str) -> None:
    if redact(to) != to:
        raise InvalidArgument(f"--backup-to = {redact(to)}: must not contain a login; use {host.master_variables}")
    scheme, separator, _ = to.partition("://")
    if to != BACKUPS and (not separator or scheme in ("file", "local", "memory")):
        raise InvalidArgument(
            f"--backup-to = {to}: must be a URL such as s3://bucket/tiflow; for a network file system, mount it at "
            f"{BACKUPS}, which is the only place where the master's unit may write backups"
        )


def why_tasks_can_read(host: Host, to: str) -> str:
    if not (variable := missing_key(to, _variables(host))):
        return ""
    return (
        f"the backups in {redact(to)} have no keys of their own, and tasks can use this machine's cloud role too; "
        f"put keys such as {variable} into {host.master_variables}, and deny the role access to the bucket"
    )


def check_restore(host: Host, keys: Path) -> None:
    if host.master_identity() is not None:
        raise FailedPrecondition(
            f"--restore: {host.master_data} already contains a cluster; if that is the restored cluster, omit the "
            f"option. Otherwise, stop {MASTER}, and move the directory away"
        )
    if not keys.is_dir():
        raise FailedPrecondition(f"--restore: {keys} is missing; copy your saved keys there, or add --keys DIR")


def check_variables(host: Host) -> None:
    """Refuse the syntax of a shell, with which the probe would succeed although the master lacks the variables."""
    if not host.master_variables.exists():
        return
    for number, line in enumerate(host.master_variables.read_text().splitlines(), 1):
        if _SHELL_SYNTAX.match(line):
            raise InvalidArgument(
                f"{host.master_variables}, line {number}: systemd reads only NAME=VALUE; remove `export`, and put "
                "comments on lines of their own"
            )


def _variables(host: Host) -> dict[str, str]:
    values = dotenv_values(host.master_variables, interpolate=False)
    return {name: value for name, value in values.items() if value is not None}


def has_open_variables(host: Host) -> bool:
    return host.master_variables.exists() and host.master_variables.stat().st_mode & 0o077 != 0


def close_variables(host: Host) -> None:
    host.master_variables.chmod(0o600)


def is_in_use(host: Host, to: str) -> bool:
    """Whether the master already runs with this destination, and with the current credentials."""
    if host.master_settings.exists() and settings.read_master(host).backup.to == to:
        with suppress(OSError):
            environment = Path("/proc", host.property(MASTER, "MainPID"), "environ").read_bytes().split(b"\0")
            return all(os.fsencode(f"{name}={value}") in environment for name, value in _variables(host).items())
    return False


def probe(host: Host, to: str) -> None:
    """Write to a destination with the user and the variables of the master. Root may have other credentials."""
    variables = _variables(host) | {"DESTINATION": to}
    try:
        host.run(sys.executable, "-P", "-c", _PROBE, env=variables, user=MASTER, group=MASTER, extra_groups=())
    except FailedPrecondition as error:
        remedy = f"give the directory to {MASTER}"
        if "://" in to:
            remedy = (
                f"check the URL, and the store's credentials in {host.master_variables}; S3 takes "
                "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and, outside AWS, AWS_ENDPOINT_URL"
            )
        raise FailedPrecondition(
            redact(f"cannot write backups to {to} ({error.__notes__[0]}); {remedy}", to)
        ) from None


def probe_inherited(host: Host, warnings: list[str]) -> None:
    """Probe the destination of a further master. The cluster needs that master even while the store is down."""
    try:
        if to := settings.read_master(host).backup.to:
            probe(host, to)
    except FailedPrecondition as error:
        warnings.append(str(error))


def set_destination(host: Host, to: str) -> None:
    host.run("systemctl", "stop", MASTER)  # first, so that the next run after an interruption starts the master
    document = tomlkit.parse(read_text(host.master_settings))
    document.setdefault("backup", tomlkit.table())["to"] = to
    settings.write(host.master_settings, tomlkit.dumps(document), MASTER)


def restore(host: Host, source: str, keys: Path, address: str, allow_loss: bool) -> None:
    """Create the data of a single master, and show the report, which names the tokens that must be replaced."""
    options = [f"--keys={keys}", f"--data-dir={host.master_data}", f"--advertise-addr={address}"]
    if allow_loss:
        options.append("--allow-loss")
    host.master_data.parent.mkdir(parents=True, exist_ok=True)
    variables = {"TMPDIR": "/var/tmp", **os.environ, **_variables(host)}  # /tmp may be too small for the download
    for line in host.tiflow("cluster", "restore", source, *options, env=variables).splitlines():
        echo(f"    {line}")
