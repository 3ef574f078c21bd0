"""Finds a dashboard that this machine can reach."""

import socket
from collections.abc import Sequence
from urllib.parse import quote, urlencode

from tiflow.base.values import format_address, is_loopback, is_wildcard, parse_address
from tiflow.errors import FailedPrecondition, Unavailable
from tiflow.rpc.metadata import AUTHORIZATION
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.names import qualified
from tiflow.views.overview import Dashboard
from tiflow.views.records import MasterInfo

CONNECT_S = 1.0


def login_url(dashboard: str, token: str, job: str = "") -> str:
    """Return a URL that logs in. The token is in the fragment, which browsers do not send to the server."""
    query = {"token": token}
    if job:
        query["job"] = job
    return f"{dashboard}#/login?{urlencode(query)}"


def find_dashboard(channel: MasterChannel, masters: Sequence[MasterInfo], job: str, *, with_token: bool) -> Dashboard:
    if job:  # the browser knows neither the context nor TIFLOW_PROJECT
        job = qualified(job, channel.project)
    serving = [one for one in masters if one.http_address]
    if not serving:
        raise FailedPrecondition("no reachable master serves a dashboard; start one with --http-addr HOST:10250")
    problems = []
    # browsers keep a session for each address, so the order does not depend on the leader
    for master in sorted(serving, key=lambda one: not channel.trusts(one.address)):
        host, port = parse_address(master.http_address, "http-addr")
        own, used = (parse_address(one, "address")[0] for one in (master.address, channel.preferred))
        if is_loopback(host) and not is_loopback(own) and not _is_this_machine(own):
            problems.append(
                f"{master.name} serves only its own machine (`ssh -L {port}:{master.http_address} {own}`)"
            )
            continue
        if is_wildcard(host):
            names = [own, used]
        elif channel.tls:
            names = [own, host]
        else:
            names = [host]
        for name in dict.fromkeys(names):
            address = format_address(name, port)
            try:
                _connect(channel, name, port)
            except OSError as error:
                problems.append(f"{address}: {error.strerror or error}")
                continue
            scheme = "https" if channel.tls else "http"
            base = f"{scheme}://{address}/"
            # as for all calls, a token is sent only with TLS or on loopback
            is_safe = channel.trusts(master.address) and (channel.uses_tls or is_loopback(name))
            header = dict(channel.metadata(channel.preferred)).get(AUTHORIZATION, "") if with_token else ""
            token = str(header).removeprefix("Bearer ") if is_safe else ""
            url = f"{base}#/jobs/{quote(job, '')}" if job else base
            return Dashboard(master.name, url, token and login_url(base, token, job))
    raise Unavailable(f"no dashboard can be reached from this machine: {'; '.join(problems)}")


def _connect(channel: MasterChannel, host: str, port: int) -> None:
    """Connect, and verify the certificate, because users click through a browser's warning. Raises OSError."""
    with socket.create_connection((host, port), CONNECT_S) as connection:
        if channel.tls:
            channel.tls.context(server_side=False).wrap_socket(connection, server_hostname=host).close()


def _is_this_machine(host: str) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, 0), family=family).close()
    except OSError:
        return False
    return True
