"""Contexts: named clusters and their credentials, stored in ~/.config/tiflow/config.toml."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from shlex import quote
from typing import Any

import msgspec
from msgspec import Struct

from tiflow.base.addresses import parse_addresses
from tiflow.base.text import show
from tiflow.errors import InvalidArgument
from tiflow.security.files import config_dir, write_file
from tiflow.security.tokens import checked
from tiflow.spec.rules import check_id

NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
PATHS = ("ca_path", "cert_path", "key_path", "token_file")


class ClientContext(Struct, frozen=True, rename="kebab"):
    """A cluster and its credentials. An empty string means that a field is not set."""

    master_addrs: tuple[str, ...] = ()
    ca_path: str = ""
    cert_path: str = ""
    key_path: str = ""
    token_file: str = ""
    token: str = ""
    project: str = ""  #: the current project


class Config(Struct, frozen=True, rename="kebab"):
    """The content of the file."""

    current_context: str = ""
    contexts: dict[str, ClientContext] = {}

    def get(self, name: str, key: str = "context") -> ClientContext:
        """Return a context. Raises InvalidArgument, whose message names `key` as the source of the name."""
        if name not in self.contexts:
            known = f"use one of {', '.join(sorted(self.contexts))}, or " if self.contexts else ""
            raise InvalidArgument(
                f"{key} = {show(name)}: there is no such context; {known}create it with `tiflow config set-context`"
            )
        return self.contexts[name]


def config_path() -> Path:
    return config_dir() / "config.toml"


def context_names() -> list[str]:
    """Return the names of the contexts, for shell completion. Never prints or raises."""
    try:
        return sorted(_checked(_read_tree()).contexts)
    except InvalidArgument:
        return []


def read_config() -> Config:
    """Return the content of the file, which need not exist. Raises InvalidArgument."""
    config, path = _checked(_read_tree()), config_path()
    if config.contexts and sys.platform != "win32":
        mode = path.stat().st_mode & 0o777
        if mode & 0o066:
            remedy = f"run `chmod 600 {quote(str(path))}`"
            _warn_once(f"warning: other users have access to {path} (mode {mode:o}); {remedy}")
    return config


@contextmanager
def edit_config() -> Iterator[dict[str, Any]]:
    """Yield the content of the file, and then write it back with its comments preserved. Other writers wait.

    An invalid file can be repaired, but a valid file cannot be made invalid. Raises InvalidArgument and OSError.
    """
    import tomlkit

    from tiflow.base.user_text import read_text

    path = Path(os.path.realpath(config_path()))  # a symlink to the file must survive
    config_dir().mkdir(0o700, parents=True, exist_ok=True)
    with open(os.open(config_dir() / "config.lock", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
        _lock(lock.fileno())
        tree = _read_tree()
        _tables(tree)
        document = tomlkit.parse(read_text(path) if path.exists() else "")
        yield document
        _checked(document.unwrap())
        write_file(path, tomlkit.dumps(document).encode())


def _lock(fd: int) -> None:
    """Lock a file until it is closed. Raises OSError, on Windows also after waiting for 10 s."""
    if sys.platform == "win32":
        import msvcrt

        msvcrt.locking(fd, msvcrt.LK_LOCK, 1)
    else:
        import fcntl

        fcntl.flock(fd, fcntl.LOCK_EX)


def check_context(name: str, context: ClientContext, prefix: str) -> ClientContext:
    """Return the context with normalized addresses and absolute paths.

    Raises InvalidArgument, with `prefix` in front of the key in its message.
    """
    if not re.fullmatch(NAME, name):
        raise InvalidArgument(f"context {show(name)}: the name must be 1 to 64 letters, digits, and any of _ . -")
    addresses = parse_addresses(context.master_addrs, f"{prefix}master-addrs")
    if not addresses:
        raise InvalidArgument(f"{prefix}master-addrs: is required; specify the masters, for example ip0:10240")
    if context.token and context.token_file:
        raise InvalidArgument(f"{prefix}token-file: cannot be combined with a token; remove one of them")
    if bool(context.cert_path) != bool(context.key_path):
        missing = "key-path" if context.cert_path else "cert-path"
        raise InvalidArgument(f"{prefix}{missing}: is required; a certificate needs both cert-path and key-path")
    if context.project:
        check_id(f"{prefix}project", context.project)
    given = {key: getattr(context, key) for key in PATHS if getattr(context, key)}
    paths = {key: os.path.join(config_dir().absolute(), os.path.expanduser(path)) for key, path in given.items()}
    token = context.token and checked(context.token, f"{prefix}token")
    return msgspec.structs.replace(context, master_addrs=addresses, token=token, **paths)


def _read_tree() -> dict[str, Any]:
    path = str(config_path())
    if not os.path.exists(path):
        return {}
    from tiflow.base.toml import read_toml

    return read_toml(path, "the file of contexts")


def _tables(tree: dict[str, Any]) -> dict[str, Any]:
    tables = tree.get("contexts", {})
    if not isinstance(tables, dict) or not all(isinstance(table, dict) for table in tables.values()):
        raise InvalidArgument(f"{config_path()}: contexts: must be tables; begin each with [contexts.NAME]")
    return tables


def _checked(tree: dict[str, Any]) -> Config:
    if not tree:
        return Config()
    contexts = {}
    for name, table in _tables(tree).items():
        context = _convert(table, ClientContext, f"contexts.{name}.")
        contexts[name] = check_context(name, context, f"{config_path()}: contexts.{name}.")
    return Config(_convert(tree | {"contexts": {}}, Config, "").current_context, contexts)


def _convert(tree: dict[str, Any], kind: type[Struct], prefix: str) -> Any:
    from tiflow.base.toml import check_keys, type_error

    try:
        check_keys(tree, kind, str(config_path()), prefix)
        return msgspec.convert(tree, kind)
    except InvalidArgument as error:
        message = str(error)
    except msgspec.ValidationError as error:
        message = str(type_error(error, tree, lambda key: f"{config_path()}: {prefix}{key}"))
    # a token may be the value of a misspelled key
    raise InvalidArgument(re.sub(r"\b(t[fj]_)\w+_\w+", r"\1***", message))


@cache
def _warn_once(message: str) -> None:
    import logging

    logging.getLogger(__name__).warning(message)
