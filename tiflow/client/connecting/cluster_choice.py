"""Chooses a client's cluster and credentials. The first of the following that is set determines the cluster:

1. the arguments `address` and `context`;
2. the variables TIFLOW_MASTER_ADDRS and TIFLOW_CONTEXT (in a task, the first is set and the second is ignored);
3. the current context;
4. `tiflow dev`, or the default address.

Without those arguments, `tiflow.connect` first inherits the arguments of an open connection (`inherit`). If no
cluster is configured or running, it starts a local cluster (`needs_local_cluster`).

Addresses that are passed together with a context select some of its masters. Credentials that are passed as arguments
are always used. Other credentials come from the context if there is one, and otherwise from the environment, but
never from both.

The project comes from TIFLOW_PROJECT, or else from the context. In a task, that variable holds the task's project, so
it applies only together with the task's cluster and token. Without a project, the masters use the token's project.
"""

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from tiflow.base.addresses import DEFAULT_ADDRESS, parse_address, parse_addresses
from tiflow.client.connecting.contexts import ClientContext, config_path, read_config
from tiflow.errors import InvalidArgument
from tiflow.security.files import config_dir
from tiflow.security.tokens import TOKEN_VARIABLES
from tiflow.spec.rules import check_id

CONNECT_S = 1.0
_IDENTITY = ("token", "cert_path", "key_path")
_PATH_VARIABLES = {"ca_path": "TIFLOW_CA_PATH", "cert_path": "TIFLOW_CERT_PATH", "key_path": "TIFLOW_KEY_PATH"}
CLUSTER_VARIABLES = ("TIFLOW_MASTER_ADDRS", "TIFLOW_CONTEXT")
CREDENTIAL_VARIABLES = (*TOKEN_VARIABLES, *_PATH_VARIABLES.values())


def inherit(outer: dict[str, Any], named: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments for a connection that names no cluster, given the arguments of the open connection."""
    if named.get("token") or named.get("cert_path"):  # the new identity replaces the whole old one
        outer = {key: value for key, value in outer.items() if key not in _IDENTITY}
    return outer | named


def needs_local_cluster(named: dict[str, Any], *, local: bool | None) -> bool:
    """Whether `tiflow.connect` starts a cluster on this machine."""
    if local is not None:
        return local
    return not (named or is_configured() or is_dev_running())


def is_configured() -> bool:
    """Whether the user has chosen a cluster. Starting a local cluster would hide that the chosen one is down."""
    if any(name in os.environ for name in (*CLUSTER_VARIABLES, *CREDENTIAL_VARIABLES)):
        return True
    return bool(read_config().current_context)


def is_dev_running() -> bool:
    """Whether something listens at the addresses that clients use by default."""
    for address in choose(ClientContext(()))[1].master_addrs:
        with suppress(OSError), socket.create_connection(parse_address(address, "address"), CONNECT_S):
            return True
    return False


def choose(given: ClientContext, name: str | None = None) -> tuple[str, ClientContext]:
    """Return the name of the context ("": none) and the settings for these arguments. Raises InvalidArgument."""
    name, context = _choose_cluster(given, name)
    project = os.environ.get("TIFLOW_PROJECT", "")
    if project and not (is_in_task() and _has_own_access(name, context)):
        check_id("TIFLOW_PROJECT", project)
        context = replace(context, project=project)
    return name, context


def _has_own_access(name: str, context: ClientContext) -> bool:
    """Whether a client in a task uses another cluster or other credentials than its task."""
    own_addresses = parse_addresses(os.environ.get("TIFLOW_MASTER_ADDRS", ""), "TIFLOW_MASTER_ADDRS")
    if name or context.token or context.cert_path or os.environ.get("TIFLOW_TOKEN"):
        return True
    return set(own_addresses).isdisjoint(context.master_addrs)


def _choose_cluster(given: ClientContext, name: str | None) -> tuple[str, ClientContext]:
    addresses, keys = given.master_addrs, ("address", "context")
    is_argument = bool(addresses) or name is not None
    if not is_argument:
        keys = "TIFLOW_MASTER_ADDRS", "TIFLOW_CONTEXT"
        addresses = parse_addresses(os.environ.get(keys[0], ""), keys[0])
        name = None if is_in_task() else os.environ.get(keys[1])
    if name is not None:
        context = read_config().get(name, keys[1])
    elif not addresses and (config := read_config()).current_context:
        name = config.current_context
        context = config.get(name, f"{config_path()}: current-context")
    else:
        paths = {key: getattr(given, key) or os.environ.get(one, "") for key, one in _PATH_VARIABLES.items()}
        return "", replace(given, master_addrs=addresses or _default_addresses(), **paths)
    foreign = [address for address in addresses if address not in context.master_addrs]
    if foreign:
        raise InvalidArgument(
            f"{keys[0]} = {foreign[0]}: is not a master of {keys[1]} = {name}; set only one of the two"
        )
    if not is_argument:
        _check_environment(name, has_addresses=bool(addresses))
    has_own_certificate = (given.cert_path, given.key_path) not in (("", ""), (context.cert_path, context.key_path))
    if given.token or has_own_certificate:
        context = replace(
            context, token=given.token, token_file="", cert_path=given.cert_path, key_path=given.key_path
        )
    return name, replace(
        context, master_addrs=addresses or context.master_addrs, ca_path=given.ca_path or context.ca_path
    )


def is_in_task() -> bool:
    return bool(os.environ.get("TIFLOW_CLUSTER_ID"))


def dev_addresses_path() -> Path:
    """The file in which `tiflow dev` lists its masters while the first one has the default address."""
    return config_dir() / "dev-masters"


def _default_addresses() -> tuple[str, ...]:
    with suppress(OSError, ValueError):
        return parse_addresses(dev_addresses_path().read_text().strip() or DEFAULT_ADDRESS, "master_addrs")
    return (DEFAULT_ADDRESS,)


def _check_environment(name: str, *, has_addresses: bool) -> None:
    """Reject variables that were probably meant for another cluster or user. Ignoring them would be as dangerous as
    using them. An empty variable counts too, because the command that should have set it may have failed."""
    found = [one for one in TOKEN_VARIABLES if one in os.environ]
    found += filter(os.environ.get, _PATH_VARIABLES.values())
    if "TIFLOW_MASTER_ADDRS" in os.environ and not has_addresses:
        found.append("TIFLOW_MASTER_ADDRS")
    if found:
        raise InvalidArgument(
            f"the context {name} does not use {', '.join(found)}; unset that, or specify the cluster: with --context "
            f"{name} (context=) to ignore it, or with --master-addrs (address=) to use it"
        )
