"""The table `[sso]` of a master's settings: single sign-on for the dashboard."""

import re
from typing import Annotated
from urllib.parse import urlsplit

from msgspec import Struct

from tiflow.base.addresses import is_loopback
from tiflow.base.text import show
from tiflow.base.toml import Where
from tiflow.config.units import Duration, SettingRange
from tiflow.errors import InvalidArgument
from tiflow.security.principal import check_role

_EMAIL_PATTERN = re.compile(r"(\*|[^@*\s]+)@[^@*\s]+")


class SsoRule(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Gives a role to everyone who is in one of the groups, or has one of the addresses."""

    groups: tuple[str, ...] = ()
    emails: tuple[str, ...] = ()  #: verified addresses; `*@DOMAIN` matches all addresses of a domain
    role: str
    projects: tuple[str, ...] = ()  #: empty for all projects


class SsoConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    issuer: str = ""  #: URL of the OpenID Connect provider; "": no single sign-on
    client_id: str = ""
    client_secret_file: str = ""  #: "": the client is public, and has no secret
    ca_path: str = ""  #: PEM file of the CA of the provider's certificate; "": the CAs of the system
    scopes: tuple[str, ...] = ("openid", "email", "profile")
    name_claim: str = "email"
    groups_claim: str = "groups"
    session_ttl: Annotated[Duration, SettingRange("1s", "7d")] = Duration("8h")
    #: time from a login until its tokens for the command line expire; None: there are no such tokens
    command_line_ttl: Annotated[Duration | None, SettingRange("1s", "30d", off="off")] = Duration("24h")
    rules: tuple[SsoRule, ...] = ()


def is_protected_url(url: str) -> bool:
    """Whether a URL is valid, and nobody on the network can read or change the requests to it."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    if not parts.hostname:
        return False
    return parts.scheme == "https" or (parts.scheme == "http" and is_loopback(parts.hostname))


def check_sso(sso: SsoConfig, dashboard_url: str, where: Where) -> None:
    """Raise InvalidArgument unless the table is complete, or unused."""
    if sso == SsoConfig():
        return
    required = (
        ("sso.issuer", sso.issuer, "the URL of your OpenID Connect provider"),
        ("sso.client-id", sso.client_id, "the id under which the dashboard is registered at the provider"),
        ("sso.rules", sso.rules, 'a list such as [{ groups = ["ops"], role = "operator" }]'),
        ("sso.name-claim", sso.name_claim, 'a claim such as "email"'),
        ("dashboard-url", dashboard_url, "the address at which browsers open the dashboard"),
    )
    for key, value, meaning in required:
        if not value:
            raise InvalidArgument(f"{where(key)} is empty, but single sign-on needs it; set it to {meaning}")
    for key, url in (("sso.issuer", sso.issuer), ("dashboard-url", dashboard_url)):
        if not is_protected_url(url):
            raise InvalidArgument(
                f"{where(key)} = {show(url)}: single sign-on needs a URL that begins with https://, or with "
                "http://localhost for a trial"
            )
    if "/.well-known/" in sso.issuer:
        raise InvalidArgument(f"{where('sso.issuer')} = {show(sso.issuer)}: remove /.well-known/ and what follows it")
    if "openid" not in sso.scopes:
        raise InvalidArgument(f'{where("sso.scopes")} = {show(list(sso.scopes))}: must include "openid"')
    for position, rule in enumerate(sso.rules):
        try:
            _check_rule(rule)
        except InvalidArgument as error:
            raise InvalidArgument(f"{where(f'sso.rules[{position}]')}: {error}") from None


def _check_rule(rule: SsoRule) -> None:
    if not (rule.groups or rule.emails):
        raise InvalidArgument("matches nobody; set groups or emails")
    for group in rule.groups:
        if group in ("", "*"):
            raise InvalidArgument(f'groups = {show(group)}: must name one group; or use emails = ["*@DOMAIN"]')
    for email in rule.emails:
        if not (email.isascii() and _EMAIL_PATTERN.fullmatch(email)):
            raise InvalidArgument(f"emails = {show(email)}: must be an address in ASCII, or *@DOMAIN")
    check_role(rule.role, rule.projects)
