"""Names of callers, for the history of jobs. They are not used for authorization.

With TLS, the name is the common name of the caller's certificate. Without TLS, it is the name that the caller sends
or else its address, and neither is verified. A follower that forwards a call sends the name of the original caller.
With TLS, this name is only accepted from a master, whose certificate has to contain its host, as in Raft.
"""

import getpass
import os
import socket
from collections.abc import Iterable
from typing import Any
from urllib.parse import unquote

from tiflow.rpc.tls import Tls
from tiflow.spec.model import BY_CHARS_MAX

FORWARDED = "tiflow-forwarded"  #: metadata key of calls from a follower, which are not forwarded again
USER = "tiflow-user-bin"  #: metadata key of the caller's name in UTF-8; keys without `-bin` only allow ASCII


def own_name() -> str:
    """Return the name that a client sends: user@host."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # the user of a container may have no name
        user = str(os.getuid())
    return printable(f"{user}@{socket.gethostname()}")


class Callers:
    """Determines the names of a master's callers. `masters` are the addresses of all masters."""

    def __init__(self, tls: Tls | None, masters: Iterable[str]) -> None:
        self._tls = tls
        self._hosts = sorted({address.rpartition(":")[0].strip("[]") for address in masters})

    def name(self, context: Any) -> str:
        """Return the caller's name in a call with this server context: at most BY_CHARS_MAX printable characters."""
        sent = printable(_metadata(context).get(USER, b"")) if self._accepts_sent_name(context) else ""
        return sent or _common_name(context) or printable(_host(context.peer()))

    def forwarder(self, context: Any) -> str:
        """Return the name of the master that has forwarded a call; "" if none has."""
        return printable(_metadata(context).get(FORWARDED, "")) if self._accepts_sent_name(context) else ""

    def _accepts_sent_name(self, context: Any) -> bool:
        if self._tls is None:
            return True
        return was_forwarded(context) and any(self._tls.is_for(context, host) for host in self._hosts)


def was_forwarded(context: Any) -> bool:
    return FORWARDED in _metadata(context)


def _metadata(context: Any) -> dict[str, Any]:
    return dict(context.invocation_metadata() or ())


def _common_name(context: Any) -> str:
    return printable(next(iter(context.auth_context().get("x509_common_name", ())), b""))


def _host(peer: str) -> str:
    """Return the host of a peer such as `ipv4:HOST:PORT` or `ipv6:%5BHOST%5D:PORT`."""
    return unquote(peer).partition(":")[2].rpartition(":")[0].strip("[]")


def printable(text: bytes | str) -> str:
    """Remove characters that could move the cursor of a terminal or reverse the direction of text."""
    if isinstance(text, bytes):
        text = text.decode(errors="replace")
    if not text.isprintable():
        text = "".join(char for char in text if char.isprintable())
    return text.strip()[:BY_CHARS_MAX]
