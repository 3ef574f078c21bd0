"""`tiflow token`."""

import os
import stat
import sys
from contextlib import suppress
from functools import partial

import click

from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import PROJECT, TOKEN
from tiflow.cli.common.output import echo, print_data, print_outcome, print_table, when
from tiflow.cli.common.several import for_each
from tiflow.security.tokens import TokenInfo, covers_name

ROLE = click.Choice(("viewer", "caller", "submitter", "operator", "admin", "metrics"))
projects_option = click.option(
    "--project",
    "projects",
    multiple=True,
    type=PROJECT,
    metavar="NAME",
    help="Limit the role to a project; may be repeated.",
)


@click.group(cls=Group)
def token() -> None:
    """Create, list and revoke tokens, and revoke certificates.

    Commands read the token from --token-file, the context, $TIFLOW_TOKEN, $TIFLOW_TOKEN_FILE or
    ~/.config/tiflow/tokens/HOST:PORT. A new cluster writes its first token to the file admin-token in the data
    directory of each master.

    \b
    Roles (each of the first five includes the roles listed above it):
      viewer     see jobs, tasks, schedules, logs and results
      caller     start deployed functions; signal, cancel and retry jobs
      submitter  run any code: deploy, submit, and manage jobs and schedules
      operator   drain executors, transfer leadership, manage projects
      admin      manage tokens, secrets, backups and upgrades
      metrics    read /metrics, and nothing else
      executor   join the cluster once, as an executor

    \b
    Example: tiflow token create web --role caller --project shop --ttl never
    """


@token.command()
@click.argument("name", default="", metavar="NAME")
@click.option(
    "--role", type=click.Choice((*ROLE.choices, "executor")), help="Role of the token; see `tiflow token --help`."
)
@projects_option
@click.option(
    "--ttl", metavar="DURATION", help='Time until it expires, or "never". Default: 90d, or 15m for executors.'
)
@click.option(
    "--offline", is_flag=True, help="Only print a random token, for the masters' [security] tokens setting."
)
def create(name: str, role: str | None, projects: tuple[str, ...], ttl: str | None, offline: bool) -> None:
    """Create and print a token for a person, program or executor.

    The token cannot be shown again.

    An executor uses its token only once, with `tiflow executor --token-file`. It then receives a certificate, which
    it renews automatically. With --project, the executor is bound, and gets nothing of other projects.

    \b
    Examples:
      tiflow token create nightly --role submitter --project research --ttl 30d
      tiflow token create e7 --role executor > e7.token
      tiflow token create gpu-box --role executor --project research > gpu-box.token
      tiflow token create --offline > metrics-token
    """
    from tiflow.base.durations import parse_duration_ms
    from tiflow.rpc.api.access import TTL_MS_MAX
    from tiflow.security.tokens import new_token

    if offline:
        if name or role or projects or ttl:
            raise click.UsageError(
                "--offline takes no other arguments; set the name and role in the masters' settings"
            )
        print_token(new_token())
        return
    if not (name and role):
        raise click.UsageError("NAME and --role are required")
    if ttl is None:
        ttl = "15m" if role == "executor" else "90d"
    if role == "executor" and ttl == "never":
        raise click.UsageError("an executor token must expire")
    if ttl == "never":
        print_token(connect().tokens.create(name, role, projects=projects, ttl=None))
        return
    ttl_s = parse_duration_ms(ttl, "--ttl", 1_000, TTL_MS_MAX) / 1_000
    if role == "executor":
        print_token(connect().tokens.create_for_executor(name, projects=projects, ttl=ttl_s))
    else:
        print_token(connect().tokens.create(name, role, projects=projects, ttl=ttl_s))


def print_token(text: str) -> None:
    """Print a new token. If stdout is a file, remove other users' access to that file."""
    from tiflow.security.tokens import parse

    with suppress(OSError, ValueError):
        found = os.fstat(sys.stdout.fileno())
        if sys.platform != "win32" and stat.S_ISREG(found.st_mode) and not found.st_size:
            os.fchmod(sys.stdout.fileno(), found.st_mode & 0o700)
    print_outcome({"id": parse(text)[0], "token": text}, text, [text])


@token.command(name="list", reads=True)
def list_() -> None:
    """List tokens, without their secrets.

    \b
    Example: tiflow token list
    """
    tokens = connect().tokens.list()
    if not print_data(tokens):
        print_table(("ID", "NAME", "ROLE", "PROJECTS", "STATE", "EXPIRES", "CREATED", "BY"), map(_row, tokens))


@token.command()
@click.argument("ids", nargs=-1, type=TOKEN, metavar="[ID]...")
@click.option("--certificates", "holder", metavar="NAME", help="Revoke the certificates of this user or executor.")
@click.option("--keep-executors", is_flag=True, help="For a join token: spare the executors that have registered.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask before locking out the executors of a join token.")
def revoke(ids: tuple[str, ...], holder: str | None, keep_executors: bool, yes: bool) -> int:
    """Revoke tokens or certificates, and end their open streams.

    The jobs and schedules of a user continue, and the tasks of an executor move to other executors. If you revoke a
    master's own token, the master writes a new one to its data directory.

    Revoking a join token also ends every certificate that has come from it. The command first lists those executors,
    and asks.

    To issue a new certificate for a revoked name, you need the number that this command prints. Master certificates
    cannot be revoked.

    \b
    Examples:
      tiflow token revoke 3f9a1c07be52
      tiflow token revoke --certificates e7
    """
    from tiflow.security.tokens import parse

    if bool(ids) == bool(holder):
        raise click.UsageError("specify either the ids of tokens or --certificates NAME")
    if holder:
        _revoke_certificates(holder)
        return 0
    # errors may quote the ids, and the user may have passed a whole token
    public = [parse(id)[0] or id for id in ids]
    _show_executors(public, asks=not (yes or keep_executors), keeps=keep_executors)
    revoke = partial(connect().tokens.revoke, keep_executors=keep_executors)
    return for_each(public, revoke, lambda one: echo(f"token {one.id} of {one.name} is revoked"))


def _show_executors(ids: list[str], *, asks: bool, keeps: bool) -> None:
    """Name the executors that have joined with these tokens. With `asks`, end the command unless the user agrees."""
    client = connect()
    patterns = [one.name for one in client.tokens.list() if one.id in ids and one.role == "join"]
    executors = client.admin.executors()
    for one in executors:
        if not one.joined_with and any(covers_name(one.name, pattern) for pattern in patterns):
            remedy = f"`tiflow token revoke --certificates {one.name}` locks it out"
            echo(f"warning: the certificate of {one.name} does not name its token, so it stays; {remedy}", err=True)
    names = ", ".join(sorted({one.name for one in executors if one.joined_with in ids and one.state != "gone"}))
    if not names:
        return
    echo(f"these executors {'stay' if keeps else 'are locked out, and their tasks stop'}: {names}", err=True)
    if asks and not sys.stdin.isatty():
        raise click.UsageError("cannot ask for confirmation; add --yes, or --keep-executors")
    if asks and not click.confirm("Revoke the token?", err=True):
        raise click.ClickException("not confirmed; nothing has changed")


def _revoke_certificates(name: str) -> None:
    client = connect()
    tokens = [
        one.id for one in client.tokens.list() if (one.name, one.state) == (name, "valid") and one.role != "join"
    ]
    is_executor = name in {one.name for one in client.admin.executors()}
    number = client.admin.revoke_certificates(name)
    for id in tokens:
        echo(f"warning: {name} still has a valid token; `tiflow token revoke {id}` revokes it", err=True)
    if not (is_executor or tokens):
        echo(f"warning: no executor is named {name}; if you meant a user, check the spelling", err=True)
    print_outcome(
        {"name": name, "revocation": number},
        f"all certificates of {name} are revoked; a new one needs `tiflow cert issue --after-revocation {number}`",
    )


def _row(one: TokenInfo) -> tuple[str, ...]:
    expiry = when(one.expires_at_ms) if one.expires_at_ms else "never"
    projects = ",".join(one.projects) or "*"
    return one.id, one.name, one.role, projects, one.state, expiry, when(one.created_at_ms), one.by
