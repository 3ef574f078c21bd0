"""Finds a dashboard that this machine can reach."""

import socket
import ssl
from collections.abc import Sequence
from urllib.parse import quote, urlencode, urlsplit

from tiflow.base.addresses import format_address, is_loopback, is_wildcard, parse_address
from tiflow.errors import FailedPrecondition, Unavailable
from tiflow.rpc.metadata import AUTHORIZATION
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.principal import MASTER_HOST
from tiflow.spec.names import qualified
from tiflow.views.overview import Dashboard
from tiflow.views.records import MasterInfo

CONNECT_S = 1.0
_UNKNOWN_AUTHORITY = 18, 19, 20  #: OpenSSL's codes for a certificate that no trusted CA has signed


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

    def found(master: MasterInfo, base: str, *, is_protected: bool) -> Dashboard:
        # as for all calls, a token is sent only with TLS or on loopback
        is_safe = channel.trusts(master.address) and is_protected
        header = dict(channel.metadata(channel.preferred)).get(AUTHORIZATION, "") if with_token else ""
        token = str(header).removeprefix("Bearer ") if is_safe else ""
        url = f"{base}#/jobs/{quote(job, '')}" if job else base
        return Dashboard(master.name, url, token and login_url(base, token, job))

    public = next((one for one in serving if one.dashboard_url and channel.trusts(one.address)), None)
    if public and _is_trusted_by_browsers(public.dashboard_url):
        return found(public, public.dashboard_url, is_protected=True)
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
            return found(master, f"{scheme}://{address}/", is_protected=channel.uses_tls or is_loopback(name))
    raise Unavailable(f"no dashboard can be reached from this machine: {'; '.join(problems)}")


def _connect(channel: MasterChannel, host: str, port: int) -> None:
    """Connect, and verify the certificate, because users click through a browser's warning. Raises OSError."""
    if not channel.tls:
        socket.create_connection((host, port), CONNECT_S).close()
        return
    context = channel.tls.context(server_side=False)
    try:
        _shake_hands(context, host, port, host)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code not in _UNKNOWN_AUTHORITY:
            raise
        _shake_hands(context, host, port, MASTER_HOST)  # for `host`, a master may present the operator's certificate


def _is_trusted_by_browsers(url: str) -> bool:
    """Whether a server answers at this URL with a certificate that the CAs of this machine have signed."""
    parts = urlsplit(url)
    if parts.scheme != "https" or not parts.hostname:
        return False
    try:
        _shake_hands(ssl.create_default_context(), parts.hostname, parts.port or 443, parts.hostname)
    except (OSError, ValueError):
        return False
    return True


def _shake_hands(context: ssl.SSLContext, host: str, port: int, certified_name: str) -> None:
    with socket.create_connection((host, port), CONNECT_S) as connection:
        context.wrap_socket(connection, server_hostname=certified_name).close()


def _is_this_machine(host: str) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, 0), family=family).close()
    except OSError:
        return False
    return True
