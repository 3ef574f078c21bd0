"""Parses and formats network addresses. Errors name the key, the value and the remedy."""

import ipaddress
import re
from collections.abc import Iterable
from functools import lru_cache

from tiflow.base.text import show, split_commas
from tiflow.errors import InvalidArgument

DEFAULT_ADDRESS = "127.0.0.1:10240"  #: default address of a master


def parse_address(text: str, key: str) -> tuple[str, int]:
    """Parse `host:port`, with an optional `http://` or `https://` prefix. IPv6 addresses need brackets."""
    bare = re.sub(r"^https?://", "", text.strip(), flags=re.IGNORECASE).removesuffix("/")

    def refuse(why: str) -> InvalidArgument:
        return InvalidArgument(
            f"{key} = {show(text)}: {why}; write HOST:PORT, for example 127.0.0.1:10240 or [::1]:10240"
        )

    if not bare:
        raise refuse("is empty")
    if bare.startswith("["):
        host, bracket, rest = bare[1:].partition("]")
        if not bracket or not rest.startswith(":"):
            raise refuse("has no port after the bracket")
        port_text = rest[1:]
        try:
            ipaddress.IPv6Address(host)
        except ValueError:
            raise refuse(f"{show(host)} is not an IPv6 address") from None
    else:
        host, colon, port_text = bare.rpartition(":")
        if not colon:
            raise refuse("has no port")
        if ":" in host:
            raise refuse("has several colons; put an IPv6 address in brackets")
        if not re.fullmatch(r"[A-Za-z0-9_]([A-Za-z0-9._-]{0,252}[A-Za-z0-9_])?\.?", host):
            raise refuse(f"{show(host)} is not a host name" if host else "has no host")
        if re.fullmatch(r"[0-9.]+", host):
            try:
                ipaddress.IPv4Address(host)
            except ValueError:
                raise refuse(f"{show(host)} is not an IPv4 address") from None
    if not re.fullmatch(r"[0-9]{1,5}", port_text) or not 1 <= int(port_text) <= 65535:
        raise refuse(f"the port {show(port_text)} is not a number between 1 and 65535")
    return host, int(port_text)


def address_host(address: str) -> str:
    """Return the host of an address, without brackets. Unlike `parse_address`, this function checks nothing."""
    return address.rpartition(":")[0].strip("[]")


def address_port(address: str) -> int:
    """Return the port of an address that has been checked before. Raises ValueError if there is no port."""
    return int(address.rpartition(":")[2])


@lru_cache  # clients call this for every request
def is_local_address(address: str) -> bool:
    """Whether an address can be reached only from this machine."""
    return is_loopback(address_host(address))


def format_address(host: str, port: int) -> str:
    """Format an address so that `parse_address` can read it."""
    if ":" in host:
        return f"[{host}]:{port}"
    return f"{host}:{port}"


def parse_addresses(value: str | Iterable[str], key: str) -> tuple[str, ...]:
    """Parse one or several comma-separated strings into normalized, distinct addresses."""
    return tuple(dict.fromkeys(normal_address(text, key) for text in split_commas(value)))


def is_loopback(host: str) -> bool:
    """Whether the host can be reached only from this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def is_wildcard(host: str) -> bool:
    """Whether the host means "all interfaces", so clients cannot connect to it."""
    return host in ("0.0.0.0", "::")


def normal_address(text: str, key: str) -> str:
    return format_address(*parse_address(text, key))
