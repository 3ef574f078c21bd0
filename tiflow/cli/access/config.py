"""`tiflow config`: contexts."""

import os
import sys
from typing import Any

import click
import msgspec
from msgspec import Struct

from tiflow.base.addresses import is_local_address, parse_addresses
from tiflow.cli.common.command import Group
from tiflow.cli.common.names import PROJECT
from tiflow.cli.common.options import complete_context
from tiflow.cli.common.output import echo, note, print_data, print_table
from tiflow.cli.common.several import delete_each
from tiflow.client.connecting.cluster_choice import choose
from tiflow.client.connecting.contexts import PATHS, ClientContext, Config, check_context, edit_config, read_config
from tiflow.errors import InvalidArgument, NotFound
from tiflow.security.tokens import checked, parse, read_token, token_in
from tiflow.spec.rules import check_id


class ContextInfo(Struct, frozen=True):
    """A context without its token. Fields that are not set are empty."""

    name: str
    current: bool
    master_addrs: tuple[str, ...]
    project: str
    ca_path: str
    cert_path: str
    key_path: str
    token_file: str
    token_id: str  #: id of the stored token, as in `tiflow token list`


@click.group(cls=Group)
def config() -> None:
    """Save clusters with their credentials as contexts, and switch between them.

    \b
    Commands and tiflow.connect() choose the cluster in this order:
      1. --context or --master-addrs
      2. $TIFLOW_CONTEXT or $TIFLOW_MASTER_ADDRS
      3. the current context, in ~/.config/tiflow/config.toml
      4. `tiflow dev`, or 127.0.0.1:10240

    \b
    Example:
      tiflow config set-context prod --master-addrs ip0:10240 --ca-path ca.pem --token-stdin
      tiflow config set-context prod --use
    """


@config.command(name="set-context", local=True)
@click.argument("name", shell_complete=complete_context)
@click.option("--master-addrs", metavar="HOST:PORT,...", help="Addresses of all masters.")
@click.option("--ca-path", type=click.Path(), metavar="FILE", help="CA certificate of a cluster with TLS (PEM).")
@click.option("--cert-path", type=click.Path(), metavar="FILE", help="Your certificate (PEM).")
@click.option("--key-path", type=click.Path(), metavar="FILE", help="Private key of your certificate (PEM).")
@click.option(
    "--token-file", type=click.Path(), metavar="FILE", help="File that contains your token; read on every use."
)
@click.option("--token-stdin", is_flag=True, help="Prompt for the token, or read it from stdin, and store it.")
@click.option("--project", type=PROJECT, metavar="NAME", help="Default project for jobs and schedules.")
@click.option(
    "--use/--no-use", default=None, help="Make it the current context in all your terminals, or stop using it."
)
def set_context(name: str, token_stdin: bool, use: bool | None, **options: str | None) -> None:
    """Create or change a context, or make it the current one.

    Options that you omit keep their values. An empty value clears a setting, and --token-file "" removes any token.
    To use a context in one terminal only, set TIFLOW_CONTEXT.

    \b
    Examples:
      tiflow config set-context prod --master-addrs ip0:10240 --ca-path ca.pem --token-stdin
      tiflow config set-context prod --project research
      tiflow config set-context prod --use
    """
    changes = _changes({key: value for key, value in options.items() if value is not None}, token_stdin)
    with edit_config() as document:
        table = document.setdefault("contexts", {}).setdefault(name, {})
        is_new = not table
        if is_new and use is not None and not changes:
            raise _not_found(name)
        is_moved = set(changes.get("master-addrs", ())).isdisjoint(table.get("master-addrs", ()))
        has_old_token = "token" not in changes and (table.get("token") or table.get("token-file"))
        if "master-addrs" in changes and is_moved and has_old_token:
            echo("warning: the old token will be sent to the new masters; use --token-stdin to replace it", err=True)
        for key, value in changes.items():
            if value:
                table[key] = value
            elif key in table:
                del table[key]
        if is_new:  # so that errors name the option, and not a key that is not in the file yet
            check_context(name, msgspec.convert(table.unwrap(), ClientContext), "--")
        if use:
            document["current-context"] = name
        elif use is False and document.get("current-context") == name:
            del document["current-context"]
    from tiflow.security.tokens import ClientToken

    saved = read_config()
    info = _info(saved, name)
    is_local = all(is_local_address(one) for one in info.master_addrs)
    context = saved.contexts[name]
    names_authority = ClientToken((), context.token, context=name, file=context.token_file).authority()
    if not (info.ca_path or is_local or names_authority) and (info.token_id or info.token_file):
        echo("warning: a token is sent to other machines only with TLS; set --ca-path", err=True)
    if not print_data(info):
        verb = "created" if is_new else "changed"
        echo(f"{verb} context {name}")
        if use:
            echo(f"the current context is {name}: {', '.join(info.master_addrs)}")
        elif not info.current:
            note(f"to make it the current one: tiflow config set-context {name} --use")
    if use is not None:
        _warn_if_overridden(saved.current_context)


def _changes(options: dict[str, str], token_stdin: bool) -> dict[str, Any]:
    """Check the options, and return the new values, keyed as in the config file."""
    changes: dict[str, Any] = {key.replace("_", "-"): value for key, value in options.items()}
    for key in (one.replace("_", "-") for one in PATHS if options.get(one)):
        if parse(changes[key])[0]:
            raise InvalidArgument(f"--{key}: must be a file, got a token; use --token-stdin")
        changes[key] = path = os.path.abspath(os.path.expanduser(changes[key]))
        if not (os.path.isfile(path) and os.access(path, os.R_OK)):
            raise InvalidArgument(f"--{key} = {path}: cannot be read; specify an existing file")
    if "master-addrs" in changes:
        changes["master-addrs"] = list(parse_addresses(changes["master-addrs"], "--master-addrs"))
    if changes.get("project"):
        check_id("--project", changes["project"])
    if changes.get("token-file"):
        if token_stdin:
            raise click.UsageError("specify either --token-file or --token-stdin")
        read_token(changes["token-file"], "--token-file")
    if token_stdin:
        if sys.stdin.isatty():
            token = checked(click.prompt("token", hide_input=True, err=True), "stdin")
        else:
            token = token_in(sys.stdin.buffer, "stdin")
        return changes | {"token": token, "token-file": ""}
    if "token-file" in changes:
        changes["token"] = ""
    return changes


@config.command(name="list", local=True, reads=True)
def list_() -> None:
    """List the contexts. `-o wide` adds their files, and the ids of their tokens.

    \b
    Example: tiflow config list
    """
    saved = read_config()
    infos = tuple(_info(saved, name) for name in sorted(saved.contexts))
    if not print_data(infos):
        wide = ("CA", "CERTIFICATE", "KEY", "TOKEN")
        print_table(("NAME", "CURRENT", "MASTERS", "PROJECT", "LOGIN", *wide), map(_row, infos), wide)
        if not infos:
            note("there are no contexts; `tiflow config set-context` creates one")
    _warn_if_overridden(saved.current_context)


@config.command(name="delete-context", local=True)
@click.argument("names", nargs=-1, required=True, shell_complete=complete_context, metavar="NAME...")
def delete_context(names: tuple[str, ...]) -> int:
    """Delete contexts. Their tokens stay valid until they are revoked.

    \b
    Example: tiflow config delete-context staging
    """

    def delete(name: str) -> None:
        with edit_config() as document:
            if document.get("contexts", {}).pop(name, None) is None:
                raise _not_found(name)
            if document.get("current-context") == name:
                del document["current-context"]
                echo(f"warning: {name} was the current context; now there is none", err=True)

    return delete_each(names, delete, "context")


def _info(saved: Config, name: str) -> ContextInfo:
    one = saved.contexts.get(name)
    if one is None:
        raise _not_found(name)
    paths = {key: getattr(one, key) for key in PATHS}
    token_id = one.token and (parse(one.token)[0] or "unknown")
    return ContextInfo(name, name == saved.current_context, one.master_addrs, one.project, token_id=token_id, **paths)


def _not_found(name: str) -> NotFound:
    return NotFound(f"context {name} not found; `tiflow config list` lists the contexts")


def _row(one: ContextInfo) -> list[str]:
    token, login = one.token_id or one.token_file, ""
    if token:
        login = "token"
    elif one.cert_path:
        login = "certificate"
    cells = [one.name, "*" if one.current else "", ",".join(one.master_addrs), one.project, login]
    return [cell or "-" for cell in (*cells, one.ca_path, one.cert_path, one.key_path, token)]


def _warn_if_overridden(current: str) -> None:
    """Warn if commands in this terminal would not use the current context."""
    try:
        name, settings = choose(ClientContext())
    except InvalidArgument as error:
        echo(f"warning: {error}", err=True)
        return
    if name != current:
        used = f"{name} (TIFLOW_CONTEXT)"
        if not name:
            used = f"{','.join(settings.master_addrs)} (TIFLOW_MASTER_ADDRS)"
        echo(f"warning: commands in this terminal use {used}, not the current context", err=True)
