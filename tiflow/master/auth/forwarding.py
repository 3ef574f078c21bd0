"""How a master tells the leader on whose behalf it forwards a call."""

from tiflow.rpc.api.codec import encode
from tiflow.rpc.metadata import FORWARDED, ON_BEHALF, PROJECT
from tiflow.rpc.to_peers import Metadata
from tiflow.security.principal import Caller


def on_behalf(master: str, caller: Caller) -> Metadata:
    """Return the metadata with which a master forwards a call."""
    return (FORWARDED, master), (ON_BEHALF, encode((caller.principal, caller.peer))), (PROJECT, caller.project)
