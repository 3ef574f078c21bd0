"""Authenticates masters and executors on loopback without TLS, using a key that only their OS user can read."""

import hmac
import os
from functools import cache
from pathlib import Path
from typing import Any, Self

from msgspec import Struct

from tiflow.base.addresses import address_port, is_local_address
from tiflow.errors import FailedPrecondition, Unauthenticated
from tiflow.security.files import config_dir, write_file
from tiflow.security.principal import Principal

MARK = "tiflow-process/"  #: prefix of the proof in the user agent, the only header that gRPC adds to all calls
KEY_BYTES = 32


class LocalKey(Struct, frozen=True, tag=True):
    """The credentials of a process without TLS. This class provides the `Tls` methods that channels need."""

    path: str
    kind: str
    name: str

    @classmethod
    def load(cls, kind: str, name: str) -> Self:
        """Load this user's key, creating it if necessary. Raises FailedPrecondition."""
        path = (config_dir() / "local-key").absolute()
        try:
            _create(path)
        except OSError as error:
            raise FailedPrecondition(_unusable(path, error)) from None
        return cls(str(path), kind, name)

    def channel_options(self, address: str, *, to_master: bool = True) -> list[tuple[str, str]]:
        proof = self.proof_for(address)
        return [("grpc.secondary_user_agent", proof)] if proof else []

    def proof_for(self, address: str) -> str:
        """Return the end of the user agent; "" for another machine.

        The proof is valid for a single port, so a process that takes over a free port cannot reuse it elsewhere."""
        if not is_local_address(address):
            return ""
        claim = f"{self.kind}/{self.name}"
        return f"{MARK}{claim}/{self._signature(claim, address_port(address))}"

    def identify(self, user_agent: str, ports: tuple[int, ...]) -> Principal:
        """Return the process that has called one of these ports. Raises Unauthenticated if its proof is wrong."""
        claim, _, signature = user_agent.partition(MARK)[2].rpartition("/")
        if user_agent.isascii() and any(hmac.compare_digest(signature, self._signature(claim, one)) for one in ports):
            kind, _, name = claim.partition("/")
            return Principal(kind, name, proof="local")
        raise Unauthenticated(
            "without certificates, masters and executors must have the same ~/.config/tiflow/local-key; run them as "
            "one user, or use certificates (docs/operate/security.md)"
        )

    def _signature(self, claim: str, port: int) -> str:
        return hmac.digest(_key(self.path), f"{port}/{claim}".encode(), "sha256").hex()

    def channel_credentials(self) -> None:
        return None

    def context(self, *, server_side: bool) -> None:
        return None

    def master_host(self) -> None:
        return None

    def is_for(self, context: Any, host: str) -> bool:
        return True

    def explain(self, address: str, details: str) -> str:
        return ""

    def stamp(self) -> tuple[()]:
        return ()


def _create(path: Path) -> None:
    if not path.exists():
        write_file(path, os.urandom(KEY_BYTES), replaces=False)
    is_private = path.stat().st_uid == os.geteuid() and not path.stat().st_mode & 0o077
    if not is_private or len(_key(str(path))) != KEY_BYTES:
        raise FailedPrecondition(
            f"{path}: is damaged, or not private; remove it, and restart all masters and executors"
        )


def _unusable(path: Path, error: OSError) -> str:
    return (
        f"{path}: cannot be used ({error.strerror}), but processes without certificates recognize each other by "
        "it; use certificates (docs/operate/security.md), or run all as one user with the same XDG_CONFIG_HOME"
    )


@cache
def _key(path: str) -> bytes:
    return Path(path).read_bytes()
