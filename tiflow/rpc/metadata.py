"""The metadata keys with which callers identify themselves and set options for a call."""

import getpass
import os
import socket
import sys

from tiflow.spec.model import BY_CHARS_MAX

# Keys without the suffix `-bin` allow only ASCII values.
AUTHORIZATION = "authorization"  #: `Bearer TOKEN`
FORWARDED = "tiflow-forwarded"  #: name of the follower that forwarded the call; a call is forwarded only once
ON_BEHALF = "tiflow-principal-bin"  #: the principal and host on whose behalf a follower calls, in msgpack
RENEWS = "tiflow-renewal-bin"  #: the proof of an executor that renews its certificate; see `prove_renewal`
PROJECT = "tiflow-project"  #: see `Caller.project`
STALE = "tiflow-stale"  #: the caller accepts an answer from a follower's copy of the state
USER = "tiflow-user-bin"  #: name of a caller in an insecure cluster, in UTF-8
MESSAGES_MAX = "tiflow-messages-max"  #: in a reply, how many messages of this stream the master reads; default: all


def own_name() -> str:
    """Return the name that a client sends: user@host."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError, ImportError):  # the user of a container may have no name; Windows has no `pwd`
        user = "unknown" if sys.platform == "win32" else str(os.getuid())
    return printable(f"{user}@{socket.gethostname()}")


def printable(text: bytes | str) -> str:
    """Remove characters that could move the cursor of a terminal or reverse the direction of text."""
    if isinstance(text, bytes):
        text = text.decode(errors="replace")
    if not text.isprintable():
        text = "".join(char for char in text if char.isprintable())
    return text.strip()[:BY_CHARS_MAX].rstrip()
