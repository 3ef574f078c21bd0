"""Opens the channel to the masters that `cluster_choice` has chosen."""

import os
from datetime import timedelta

from tiflow.base.arguments import check_type
from tiflow.base.durations import parse_duration_ms
from tiflow.base.task_variables import MASTERS_FILE
from tiflow.client.connecting.cluster_choice import is_in_task
from tiflow.client.connecting.contexts import ClientContext
from tiflow.errors import InvalidArgument
from tiflow.rpc.request_timeouts import Patience
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.tls import Tls
from tiflow.security.tokens import find_saved_ca


def certificate_paths(name: str, chosen: ClientContext) -> dict[str, str]:
    """Return the arguments of `Tls.given`. `name` is the name of the context, or "" if there is none."""
    paths = {"ca_path": chosen.ca_path, "cert_path": chosen.cert_path, "key_path": chosen.key_path}
    if not name and _is_replaced_by_token(paths):
        paths |= {"cert_path": "", "key_path": ""}
    return paths


def open_channel(
    name: str, chosen: ClientContext, timeout: float | str | timedelta, refused_s: float | None
) -> MasterChannel:
    """Return the channel, which connects at its first request. Raises InvalidArgument."""
    addresses, paths = chosen.master_addrs, certificate_paths(name, chosen)
    paths["ca_path"] = paths["ca_path"] or find_saved_ca(addresses)
    try:
        tls = Tls.given(**paths)
    except InvalidArgument as error:
        raise InvalidArgument(f"context {name}: {error}") if name else error from None
    masters = MasterChannel(
        addresses,
        _seconds(timeout),
        refused_s=refused_s,
        tls=tls,
        token=chosen.token,
        token_file=chosen.token_file,
        masters_file="" if name else os.environ.get(MASTERS_FILE, ""),
        context=name,
        project=chosen.project,
    )
    if is_in_task():
        of_executor = os.environ.get("TIFLOW_MASTER_ADDRS", "").split(",")
        masters.patience = Patience(is_in_task=True, is_own_cluster=set(addresses) <= set(of_executor))
    return masters


def _seconds(timeout: float | str | timedelta) -> float:
    if isinstance(timeout, str):
        return parse_duration_ms(timeout, "timeout") / 1e3
    if isinstance(timeout, timedelta):
        timeout = timeout.total_seconds()
    check_type("timeout", timeout, float)
    if not timeout > 0:
        raise InvalidArgument(f'timeout = {timeout}: must be a positive duration, for example 15 or "1m"')
    return timeout


def _is_replaced_by_token(paths: dict[str, str]) -> bool:
    """Whether the environment has both this certificate and a token, which takes precedence."""
    has_token = os.environ.get("TIFLOW_TOKEN") or os.environ.get("TIFLOW_TOKEN_FILE")
    return bool(has_token and paths["cert_path"] and paths["cert_path"] == os.environ.get("TIFLOW_CERT_PATH"))
