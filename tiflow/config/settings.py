"""Settings and loading code that masters and executors share. The command line overrides the TOML file.

Errors name the key, its value and the remedy.
"""

import contextlib
import os
import stat
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Struct

from tiflow.base.addresses import format_address, is_wildcard, parse_address
from tiflow.base.text import split_commas
from tiflow.base.toml import Where, check_keys, read_toml, type_error
from tiflow.compat.data_dirs import check_nothing_left_behind
from tiflow.config.units import SettingRange, Size, parse_units
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.security.files import check_trusted
from tiflow.spec import rules

TTL_PER_STRETCH = 4  #: see `tiflow.master.executors.lease_deadlines`; part of the session protocol
SHARED_OVERRIDES = {
    "name": "name",
    "addr": "addr",
    "advertise_addr": "advertise-addr",
    "data_dir": "data-dir",
    "log_level": "log.level",
    "log_file": "log.file",
    "insecure": "security.insecure",
    "open_join": "security.open-join",
    "ca_path": "security.ca-path",
    "cert_path": "security.cert-path",
    "key_path": "security.key-path",
}
#: the files in a data directory that determine which callers are trusted, or which code runs
_SENSITIVE = ("admin-token", "join-token", "*.json", "tls", "tls/*", "secret-keys", "secret-keys/*", "raft", "public")
TEMPORARY_WARNING = "a reboot may empty /tmp; for more than a demonstration, use a directory such as /var/lib/tiflow"
_LISTS = ("join", "raft.peers", "dedicated.projects")

Config = TypeVar("Config", bound=Struct)


class LogConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    level: Annotated[str, rules.OneOf(("debug", "info", "warning", "error"))] = "info"
    file: str = ""  #: log file; "": stderr
    #: size at which the file is rotated; None: never
    file_size_max: Annotated[Size | None, SettingRange("1MiB", "1024TiB", off="never")] = Size("100MiB")
    file_backups: Annotated[int, rules.Between(1, 100)] = 4  #: number of rotated files that are kept

    @property
    def file_bytes_max(self) -> int:
        """The size at which the file is rotated; 0: never."""
        if self.file_size_max is None:
            return 0
        return self.file_size_max.bytes


class ResultsConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    #: fsspec URL of a store for results above 256 bytes, one per cluster; "": the executor keeps them
    store: str = ""


def load_settings(
    path: str | None, kind: type[Config], overrides: Mapping[str, Any], keys: Mapping[str, str]
) -> tuple[Config, Where]:
    """Return the unchecked settings, and the source of each key. `keys` maps each override to its key."""
    tree = read_toml(path, "--config") if path else {}
    if path:
        check_keys(tree, kind, path)
    given: dict[str, str] = {}
    for name, value in overrides.items():
        key = keys[name]  # an unknown name is a bug of the caller
        if value is None or value in ((), []):
            continue
        given[key] = f"--{name.replace('_', '-')}"
        *tables, leaf = key.split(".")
        table: Any = tree
        for part in tables:
            table = table.setdefault(part, {})
        if isinstance(table, dict):  # otherwise `convert` reports the error below
            table[leaf] = list(split_commas(value)) if key in _LISTS else value

    def where(key: str) -> str:
        return given.get(key) or (f"{path}: {key}" if path else key)

    data_dir = tree.get("data-dir")
    if isinstance(data_dir, str) and not os.path.exists(data_dir):  # data in a directory named ~ stays in use
        check_nothing_left_behind(data_dir)
        tree["data-dir"] = os.path.expanduser(data_dir)
    return convert_settings(tree, kind, where), where


def convert_settings(tree: Mapping[str, Any], kind: type[Config], where: Where = str) -> Config:
    """Convert the content of a settings file, and check types, durations and sizes. Raises InvalidArgument."""
    try:
        return msgspec.convert(parse_units(tree, kind, where), kind)
    except msgspec.ValidationError as error:
        raise type_error(error, tree, where) from None


def check_addresses(addr: str, advertise_addr: str, where: Where) -> tuple[str, str]:
    """Return both addresses in normal form; the second one defaults to the first."""
    host, port = parse_address(addr, where("addr"))
    if not advertise_addr:
        if is_wildcard(host):
            raise InvalidArgument(
                f"{where('addr')} = {addr}: others cannot connect to this address; set --advertise-addr HOST:{port} "
                "(or advertise-addr in the file)"
            )
        return format_address(host, port), format_address(host, port)
    shown_host, shown_port = parse_address(advertise_addr, where("advertise-addr"))
    if is_wildcard(shown_host):
        raise InvalidArgument(
            f"{where('advertise-addr')} = {advertise_addr}: others cannot connect to this address; use the IP "
            "address or host name at which they reach this machine"
        )
    return format_address(host, port), format_address(shown_host, shown_port)


def prepare_data_dir(path: str, key: str = "data-dir", *, private: bool = True) -> Path:
    """Create the directory, and check that it is writable and that no other user has planted files in it.

    With `private`, also remove other users' access. Raises FailedPrecondition.
    """
    directory = Path(path)
    check_trusted(path, key)
    try:
        directory.mkdir(0o700, parents=True, exist_ok=True)
        mode = directory.stat().st_mode
        if private and not mode & stat.S_ISVTX:  # a directory like /tmp is meant to be shared
            with contextlib.suppress(PermissionError):  # Kubernetes volumes belong to root
                directory.chmod(mode & 0o700)
        with tempfile.TemporaryFile(dir=directory):
            pass
    except OSError as error:
        raise FailedPrecondition(
            f"{key} = {path}: cannot be written ({error.strerror}); make it writable, or use another directory"
        ) from None
    for pattern in _SENSITIVE:
        for found in (directory / pattern, *directory.glob(pattern)):  # `glob` skips dangling links
            check_trusted(found, key)
    return directory


def is_temporary(data_dir: str) -> bool:
    """Whether TEMPORARY_WARNING applies to a data directory."""
    return Path(data_dir).resolve().is_relative_to("/tmp")
