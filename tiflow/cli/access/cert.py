"""`tiflow cert`: a certificate authority in a directory, for one cluster."""

from pathlib import Path
from shlex import quote

import click

from tiflow.cli.access.token import ROLE, projects_option
from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.options import timeout_option
from tiflow.cli.common.output import print_data, print_fields, print_outcome
from tiflow.cli.common.paths import OutputPath
from tiflow.errors import InvalidArgument
from tiflow.security.principal import AUTHORITY_DAYS, JOIN, MASTER, USER, Principal, check_role


@click.group(cls=Group)
def cert() -> None:
    """Create and rotate TLS certificates.

    \b
    Create a certificate authority (CA), and copy both of its files to each master:
      tiflow cert ca certs
    Or keep ca-key.pem off the masters, and issue each certificate yourself:
      tiflow cert issue certs m0 --kind master --host ip0
      tiflow cert issue certs e0 --kind executor --host ip3
      tiflow cert issue certs ops --role admin
    Revoke the certificates of a user or an executor:
      tiflow token revoke --certificates ops
    """


@cert.command(local=True)
@click.argument("directory", type=OutputPath(path_type=Path))
@click.option(
    "--days",
    default=AUTHORITY_DAYS,
    type=click.IntRange(1, AUTHORITY_DAYS),
    metavar="N",
    help=f"Validity in days. Default: {AUTHORITY_DAYS}.",
)
def ca(directory: Path, days: int) -> None:
    """Create a certificate authority.

    Writes DIRECTORY/ca.pem and its private key, ca-key.pem.

    \b
    Example: tiflow cert ca certs
    """
    from tiflow.security import certificates

    path = certificates.create_authority(directory, days)
    _show({"ca_path": str(path)})


@cert.command(local=True)
@click.argument("directory", type=OutputPath(path_type=Path))
@click.argument("name")
@click.option(
    "--kind",
    type=click.Choice(("master", "executor", "user")),
    default="user",
    help="Kind of certificate. Default: user.",
)
@click.option("--role", type=ROLE, help="Role of a user; see `tiflow token --help`.")
@projects_option
@click.option("--cluster", default="default", metavar="NAME", help="Name of the cluster, if several share the CA.")
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Address or host name of the master or executor. May be repeated. Not for users.",
)
@click.option(
    "--days", default=365, type=click.IntRange(1, 36_500), metavar="N", help="Validity in days. Default: 365."
)
@click.option(
    "--after-revocation",
    type=click.IntRange(1, 2**47),
    metavar="N",
    help="To reissue a revoked certificate: the number from `tiflow token revoke --certificates`.",
)
def issue(
    directory: Path,
    name: str,
    kind: str,
    role: str | None,
    projects: tuple[str, ...],
    cluster: str,
    hosts: tuple[str, ...],
    days: int,
    after_revocation: int | None,
) -> None:
    """Issue a certificate.

    Writes DIRECTORY/NAME.pem, with the common name NAME, and its private key NAME-key.pem. Replaces existing files.

    \b
    Examples:
      tiflow cert issue certs m0 --kind master --host 10.0.0.10 --host m0.example.org
      tiflow cert issue certs gpu-box --kind executor --host 10.0.0.20 --project research
      tiflow cert issue certs ops --role operator
    """
    from tiflow.security import certificates

    if kind == USER and (hosts or not role):
        raise InvalidArgument(
            "a user certificate requires --role and does not accept --host; for a server, add --kind master or "
            "--kind executor"
        )
    if kind != USER and (role or not hosts):
        raise InvalidArgument(f"--kind = {kind}: requires --host, and does not accept --role")
    if kind == MASTER and projects:
        raise InvalidArgument("--project: a master serves all projects; remove the option")
    check_role(role or JOIN, projects, (*ROLE.choices, JOIN))
    issued_at_ms = after_revocation + 1 if after_revocation else 0
    principal = Principal(kind, name, role or "", projects, issued_at_ms=issued_at_ms)
    paths = certificates.issue(directory, principal, hosts, days, cluster)
    _show({"ca_path": paths.ca_path, "cert_path": paths.cert_path, "key_path": paths.key_path})


@cert.command()
@click.argument("directory", type=OutputPath(path_type=Path))
@click.option(
    "--from",
    "old",
    type=click.Path(path_type=Path),
    metavar="DIRECTORY",
    help="Begin the rotation. The directory must contain ca.pem and ca-key.pem of the current CA.",
)
@click.option("--finish", is_flag=True, help="Retire the old CA. Fails while a process or token still uses it.")
@click.option(
    "--ignore",
    "ignored",
    multiple=True,
    metavar="NAME",
    help="Do not wait for this master, executor or token; it may be locked out. Accepts *. May be repeated.",
)
@timeout_option
def rotate(
    directory: Path, old: Path | None, finish: bool, ignored: tuple[str, ...], timeout_s: float | None
) -> None:
    """Replace the certificate authority while the cluster runs.

    A rotation has two steps. Each step writes files into DIRECTORY and waits until you have installed them. The first
    step creates a new CA in DIRECTORY, unless it already contains one. It is safe to interrupt and repeat a step.

    \b
    Example:
      tiflow cert rotate new-certs --from certs
      tiflow cert rotate new-certs --finish
    """
    from tiflow.cli.access.rotation import Rotation

    if finish == (old is not None):
        raise InvalidArgument("use either --from to begin a rotation, or --finish to end it")
    rotation = Rotation(connect().services.masters, timeout_s, ignored)
    if old is None:
        fingerprint = rotation.finish_authority(directory)
        message = "the old CA is retired"
    else:
        fingerprint = rotation.begin_authority(directory, old)
        message = (
            "masters and executors use the new CA. Now give each client a new token, and replace any ca.pem or "
            f"certificate that it uses. Then run `tiflow cert rotate {quote(str(directory))} --finish`"
        )
    print_outcome({"authority": fingerprint}, message)


def _show(paths: dict[str, str]) -> None:
    if not print_data(paths):
        print_fields((name.replace("_", "-"), path) for name, path in paths.items())
