"""The settings files in /etc/tiflow. An existing file is never replaced, and a change keeps its other lines."""

import json
import re
import shutil
from collections.abc import Sequence
from pathlib import Path

import tomlkit

from tiflow.base.addresses import address_host, address_port, format_address
from tiflow.base.user_text import read_text
from tiflow.cli.install.host import BACKUPS, EXECUTOR, EXECUTOR_PORT, HTTP_PORT, MASTER, RAFT_PORT, TASK_USER, Host
from tiflow.config.executor import ExecutorConfig, load_executor
from tiflow.config.master import MasterConfig, load_master
from tiflow.security.files import write_file

_HEADER = """\
# install.sh has created this file, and keeps your changes. docs/reference/settings.md lists all settings.
# After a change, run: systemctl restart {service}
"""


def read_master(host: Host) -> MasterConfig:
    # open_join only lets the check pass for a master that has lost its CA, which the plan repairs or explains.
    return load_master(str(host.master_settings), data_dir=str(host.master_data), open_join=True)


def read_executor(host: Host) -> ExecutorConfig:
    return load_executor(str(host.executor_settings), data_dir=str(host.executor_data), sandbox_user=TASK_USER)


def check_executor_unit(host: Host) -> None:
    """Raise the error with which this version's executor would refuse the sandbox that its unit asks for."""
    options = dict(re.findall(r" --(config|sandbox|sandbox-user)[= ](\S+)", host.command_line(EXECUTOR)))
    load_executor(
        options.get("config"),
        join=read_executor(host).join,
        sandbox=options.get("sandbox"),
        sandbox_user=options.get("sandbox-user"),
    )


def masters_of(config: MasterConfig) -> tuple[str, ...]:
    return tuple(config.raft.addresses) or (config.advertise_addr,)


def new_master(address: str) -> str:
    """Return the settings of a single master. It listens on all interfaces, so it creates a CA and uses TLS."""
    return _HEADER.format(service=MASTER) + (
        f'addr = "{_everywhere(address, address_port(address))}"\n'
        f'advertise-addr = "{address}"\n'
        f'http-addr = "{_everywhere(address, HTTP_PORT)}"\n'
        f'\n[backup]\nto = "{BACKUPS}"\n'
    )


def new_executor(host: Host, own_host: str, masters: Sequence[str]) -> str:
    address = format_address(own_host, EXECUTOR_PORT)
    return _HEADER.format(service=EXECUTOR) + (
        f"join = {json.dumps(list(masters))}\n"
        f'addr = "{_everywhere(address, EXECUTOR_PORT)}"\n'
        f'advertise-addr = "{address}"\n'
        f'\n[security]\ntoken-file = "{host.join_token}"\n'
    )


def with_peers(text: str, peers: Sequence[str]) -> str:
    document = tomlkit.parse(text)
    raft = document.setdefault("raft", tomlkit.table())
    raft["peers"] = list(peers)
    if not raft.get("port"):
        raft["port"] = RAFT_PORT
    return tomlkit.dumps(document)


def with_new_peer(text: str, kept: Sequence[str], new: str) -> str:
    """Put `new` in place of the peer whose address is not among `kept`. The other peers keep their names."""
    peers = tomlkit.parse(text).unwrap()["raft"]["peers"]
    return with_peers(text, [peer if peer.rpartition("=")[2] in (*kept, new) else new for peer in peers])


def with_masters(text: str, masters: Sequence[str]) -> str:
    document = tomlkit.parse(text)
    document["join"] = list(masters)
    return tomlkit.dumps(document)


def with_task_user(text: str, name: str) -> str:
    document = tomlkit.parse(text)
    sandbox = document.setdefault("sandbox", tomlkit.table())
    sandbox.setdefault("users", tomlkit.inline_table())["default"] = name
    return tomlkit.dumps(document)


def set_executor_name(host: Host, name: str) -> None:
    document = tomlkit.parse(read_text(host.executor_settings))
    document["name"] = name
    write(host.executor_settings, tomlkit.dumps(document), EXECUTOR)


def set_task_user(host: Host, name: str) -> None:
    host.run("systemctl", "stop", EXECUTOR)  # first, so that the next run after an interruption starts the executor
    write(host.executor_settings, with_task_user(read_text(host.executor_settings), name), EXECUTOR)


def for_another_master(text: str, address: str) -> str:
    """Adapt the first master's settings to the master at `address`. Masters should agree on all other settings."""
    document = tomlkit.parse(text)
    document.pop("name", None)
    document["addr"] = _everywhere(address, address_port(address))
    document["advertise-addr"] = address
    http_addr = str(document.get("http-addr", ""))
    if http_addr and not http_addr.startswith("127."):
        document["http-addr"] = _everywhere(address, address_port(http_addr))
    return tomlkit.dumps(document)


def write(path: Path, text: str, group: str) -> None:
    """Write a file that only root can change, and that only the service can read."""
    path.parent.mkdir(parents=True, exist_ok=True)
    # The group is set before the rename, so that an interruption cannot leave a file that the service cannot read.
    draft = path.with_name(f".{path.name}.new")
    write_file(draft, text.encode(), mode=0o640)
    shutil.chown(draft, group=group)
    draft.replace(path)


def _everywhere(address: str, port: int) -> str:
    is_ipv6 = ":" in address_host(address)
    return format_address("::" if is_ipv6 else "0.0.0.0", port)
