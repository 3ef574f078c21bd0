"""The program that install.sh runs. `install.sh --help` describes the options."""

import os
import re
import select
import sys
from functools import cache, partial
from io import BufferedReader
from pathlib import Path
from typing import Any, cast

import click

from tiflow.base.addresses import format_address, normal_address
from tiflow.base.text import split_commas
from tiflow.cli.common.output import echo
from tiflow.cli.install.host import MASTER_PORT, Host
from tiflow.cli.install.plan import EXECUTOR_ONLY, JOIN, MASTERS, REPLACE, Plan, Request
from tiflow.cli.install.summary import summarize
from tiflow.client.connecting.cluster_choice import CLUSTER_VARIABLES, CREDENTIAL_VARIABLES
from tiflow.errors import InvalidArgument, TiflowError
from tiflow.security.tls import fingerprints
from tiflow.security.tokens import authority_of, checked, read_token, token_in, with_authority
from tiflow.spec.rules import check_id


@click.command()
@click.option("--units", required=True, type=click.Path(path_type=Path))
@click.option("--role", required=True)
@click.option("--value", default="", help="The value of the role's option.")
@click.option("--address", default="")
@click.option("--token-file", default="")
@click.option("--ca-path", default="")
@click.option("--name", default="")
@click.option("--keys", type=click.Path(path_type=Path))
@click.option("--task-user", default="")
@click.option("--backup-to", default="")
@click.option("--restore", default="")
@click.option("--allow-loss", is_flag=True)
@click.option("--dry-run", is_flag=True)
def main(
    units: Path,
    role: str,
    value: str,
    address: str,
    token_file: str,
    *,
    ca_path: str,
    name: str,
    dry_run: bool,
    **options: Any,
) -> None:
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    for variable in (*CLUSTER_VARIABLES, *CREDENTIAL_VARIABLES, "TIFLOW_PROJECT"):  # they may name another cluster
        os.environ.pop(variable, None)
    try:
        if name:
            check_id("--name", name)
        request = Request(
            role,
            units,
            masters=parse_masters(value, role) if role in (MASTERS, REPLACE, EXECUTOR_ONLY) else (),
            join_file=Path(value if role == JOIN else ""),
            address=_checked_host(address),
            name=name,
            read_token=str if dry_run else cache(partial(_read_token, token_file, ca_path, name)),
            has_token=lambda: bool(token_file) or (not dry_run and _has_piped_token()),
            **options,
        )
        install(request, Host(), dry_run=dry_run)
    except (TiflowError, OSError) as error:
        echo(f"install.sh: {error}", err=True)
        for note in getattr(error, "__notes__", ()):
            echo(f"  {note}", err=True)
        sys.exit(1)


def install(request: Request, host: Host, *, dry_run: bool) -> None:
    plan = Plan(request, host)
    if plan.stops_cluster:
        echo(
            "The cluster will be down until most of its masters have joined, and running tasks start again.",
            bold=True,
        )
        if sys.stdin.isatty() and not dry_run:
            click.confirm(f"Are the addresses {', '.join(plan.masters)} correct, and the machines ready?", abort=True)
    if not plan.steps:
        echo("This machine is up to date.", bold=True)
    else:
        echo("Without --dry-run, the command would:" if dry_run else "Setting up this machine", bold=True)
    for step in plan.steps:
        echo(f"  {step.text}")
        if not dry_run:
            step.run()
    if not dry_run:
        for heading, lines in summarize(plan, request, host):
            echo()
            echo(heading, bold=True)
            for line in lines:
                echo(f"  {line}".rstrip())
    for warning in plan.warnings:
        echo(f"warning: {warning}", err=True)


def parse_masters(text: str, key: str) -> tuple[str, ...]:
    """Parse a list of addresses whose ports are optional."""
    addresses = []
    for address in split_commas(text):
        if not re.search(r":\d+$", address):
            address = f"{address}:{MASTER_PORT}"
        addresses.append(normal_address(address, key))
    if not addresses:
        raise InvalidArgument(f"{key} = {text}: must list the masters, such as 10.0.0.10,10.0.0.11,10.0.0.12")
    return tuple(addresses)


def _checked_host(host: str) -> str:
    if not host:
        return ""
    try:
        normal_address(format_address(host, MASTER_PORT), "--address")
    except InvalidArgument:
        raise InvalidArgument(f"--address = {host}: must be an IP address or a host name, without a port") from None
    return host


def _has_piped_token() -> bool:
    if sys.stdin.isatty() or not select.select([sys.stdin], [], [], 1)[0]:
        return False
    return bool(re.match(rb"\W*t\0*[jf]\0*_", cast(BufferedReader, sys.stdin.buffer).peek()))  # in any encoding


def _read_token(file: str, ca_path: str, name: str) -> str:
    if file:
        token = read_token(file, "--token-file")
    elif sys.stdin.isatty():
        echo("On a master, run `tiflow token create NAME --role executor` with a new name for this executor.")
        token = checked(click.prompt("Paste the token", hide_input=True), "the token")
    else:
        token = token_in(sys.stdin.buffer, "stdin")
    if token.startswith("tf_") and not authority_of(token):
        if not (ca_path and name):
            raise InvalidArgument("a reusable token names neither the CA nor the executor; add --ca-path and --name")
        # Unlike the setting ca-path, a fingerprint lets the executor follow a rotation of the CA by itself.
        authorities = fingerprints(Path(ca_path).read_bytes())
        if not authorities:
            raise InvalidArgument(f"--ca-path = {ca_path}: contains no certificate; name the cluster's ca.pem")
        return with_authority(token, authorities[0])
    if not token.startswith("tj_"):
        raise InvalidArgument("the token is not for an executor; use `tiflow token create NAME --role executor`")
    return token


if __name__ == "__main__":
    main()
