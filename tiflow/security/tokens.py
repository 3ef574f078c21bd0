"""The token format, `tf_ID_SECRET`, and how clients find their token. Masters store only a digest of the secret.

In a cluster with TLS, a token ends with `_` and the SHA-256 of the CA. The client uses this fingerprint to verify the
masters before it sends them the token.
"""

import hashlib
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct

from tiflow.base.task_variables import CALL_TOKEN, task_variables
from tiflow.errors import InvalidArgument
from tiflow.security.files import check_trusted, config_dir, open_own_file

ID = r"[A-Za-z0-9]{12}"
CHARS_MAX = 512
DEFAULT_TTL_S = 90 * 86_400
EXPIRY_WARNING_MS = 14 * 86_400_000  #: how long before a token expires `status` and `doctor` start to warn
TOKEN_VARIABLES = "TIFLOW_TOKEN", "TIFLOW_TOKEN_FILE"
#: `tj_` is a join token. 43 letters and digits have 256 bits
_STORED = re.compile(rf"t[fj]_({ID})_([A-Za-z0-9]{{43,64}})(?:_([0-9a-f]{{64}}))?")
_ANY = re.compile(rf"t[a-z]_[\w.-]{{1,{CHARS_MAX}}}", re.ASCII)


class TokenInfo(Struct, frozen=True):
    """A token, without its secret."""

    id: str  #: the second part of the token; not secret
    name: str  #: name of the token's user; shown in the history of jobs and in the audit log
    role: str  #: "viewer", "caller", "submitter", "operator", "admin", "metrics", or "join" for an executor's token
    projects: tuple[str, ...]  #: projects to which the role is limited; empty means all projects
    state: str  #: one of "valid", "expired", "revoked" or "used"
    by: str  #: name of the user who created the token
    created_at_ms: int | None = None  #: time of creation; None for a token in the masters' settings
    expires_at_ms: int | None = None  #: time at which the token expires; None if it never does
    authority: str = ""  #: fingerprint of the CA in the token; "" without TLS, or for a token in a master's files


def new_token(authority: str = "", *, prefix: str = "tf") -> str:
    return with_authority(f"{prefix}_{os.urandom(6).hex()}_{os.urandom(32).hex()}", authority)


def with_authority(token: str, authority: str) -> str:
    """Return the token with this CA fingerprint as its suffix. An empty `authority` removes the suffix."""
    bare = token.removesuffix(f"_{authority_of(token)}")
    return f"{bare}_{authority}" if authority else bare


def parse(token: str) -> tuple[str, bytes]:
    """Return the id and the digest of the secret; ("", b"") for any other text."""
    found = _STORED.fullmatch(token)
    if not found:
        return "", b""
    return found[1], hashlib.sha256(found[2].encode()).digest()


def covers_name(name: str, pattern: str) -> bool:
    """Whether a join token with the name `pattern` is for an executor. `*` matches any text, and `#` a number."""
    return bool(re.fullmatch(re.escape(pattern).replace(r"\*", ".*").replace(r"\#", "[0-9]+"), name))


def authority_of(token: str) -> str:
    """Return the fingerprint of the CA in a token; "" if the token has no fingerprint."""
    found = _STORED.fullmatch(token)
    if not found:
        return ""
    return found[3] or ""


def from_header(authorization: str) -> str:
    scheme, _, token = authorization.partition(" ")
    if scheme.lower() == "bearer":
        return token.strip()
    return authorization


def checked(token: str, key: str) -> str:
    """Strip and validate a token. Raises InvalidArgument, without the token in its message."""
    token = token.strip()
    if not _ANY.fullmatch(token):
        raise InvalidArgument(f"{key}: is not a token of the form tf_ID_SECRET; `tiflow token create` prints one")
    return token


def token_in(file: BinaryIO, key: str) -> str:
    """Return the token in an open file or a pipe. Raises InvalidArgument and OSError."""
    data = file.read(4 * CHARS_MAX)
    if data.isascii() and b"\0" not in data:  # the same text, and every sender is spared an import
        return checked(data.decode(), key)
    from tiflow.base.user_text import decode_text

    return checked(decode_text(data, key), key)


def read_token(path: str, key: str) -> str:
    """Return the token in a file. Raises InvalidArgument."""
    try:
        with open(path, "rb", buffering=0, opener=open_own_file) as file:
            return token_in(file, f"{key} = {path}")
    except OSError as error:
        raise InvalidArgument(
            f"{key} = {path}: cannot be read ({error.strerror}); specify a file that contains a token"
        ) from None


def saved_token_path(address: str) -> Path:
    return config_dir() / "tokens" / re.sub(r"^localhost:", "127.0.0.1:", address)


def saved_ca_path(address: str) -> str:
    return f"{saved_token_path(address)}.ca.pem"


def find_saved_ca(addresses: Sequence[str]) -> str:
    """Return the path of the CA that one of these masters has saved, or "". Raises FailedPrecondition."""
    path = next(filter(os.path.exists, map(saved_ca_path, addresses)), "")
    if path:
        check_trusted(path, "the saved CA")
    return path


class ClientToken:
    """Finds a client's token: the given one, TIFLOW_TOKEN, TIFLOW_TOKEN_FILE, or one saved for a master's address.

    A client that uses a `context` reads `file` instead of these variables. Files are read on every call, because the
    token of a task changes, and because a master may start after its client.
    """

    def __init__(self, addresses: Sequence[str], given: str = "", *, context: str = "", file: str = "") -> None:
        variables = {} if context else {name: os.environ[name] for name in TOKEN_VARIABLES if name in os.environ}
        key, token = ("token", given) if given else ("TIFLOW_TOKEN", variables.get("TIFLOW_TOKEN", ""))
        self._token = token and checked(token, key)
        self._context, self._file = context, file
        self._has_file = bool(variables.get("TIFLOW_TOKEN_FILE"))
        self._empty = [name for name, value in variables.items() if not value]
        self._saved = {address: str(saved_token_path(address)) for address in addresses}
        self._trusted = ""  #: the last saved token whose file was checked

    def get(self, address: str) -> str:
        """Return the token for a master; "" if there is none. Raises InvalidArgument."""
        if self._token:
            return self._token
        if self._file:
            return read_token(self._file, f"context {self._context}: token-file")
        if self._has_file and (token := task_variables().get(CALL_TOKEN)):
            return token
        if self._has_file:
            return read_token(os.environ.get("TIFLOW_TOKEN_FILE", ""), "TIFLOW_TOKEN_FILE")
        # The saved token is an admin token, so it must not replace a token that a script failed to obtain.
        token = self._saved_token(address)
        if token and self._empty:
            raise InvalidArgument(f"{self._empty[0]}: is empty; set it, or unset it to use the saved admin token")
        return token

    def authority(self) -> str:
        """Return the fingerprint of the CA in the token; "" if there is no fingerprint or no token yet."""
        with suppress(InvalidArgument):
            return authority_of(self.get(""))
        return ""

    def _saved_token(self, address: str) -> str:
        for path in (self._saved.get(address, ""), *self._saved.values()):
            with suppress(InvalidArgument):
                token = read_token(path, "")
                if token != self._trusted:
                    check_trusted(path, "the saved token")
                    self._trusted = token
                return token
        return ""
