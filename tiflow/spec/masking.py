"""Masks what looks like a secret in the description of a job, before it is shown."""

import re
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import asdict

from tiflow.spec.model import Framework

MASK = "******"
_SECRET_KEY = re.compile(r"pass|pwd|secret|token|key|credential|auth|dsn", re.IGNORECASE)
_SECRET_VALUE = re.compile(
    rf"""((?:{_SECRET_KEY.pattern}|sig)[\w-]{{0,20}} ?= ?)(?:'[^']*'|"[^"]*"|[^\s&;]+)""", re.IGNORECASE
)
SHOWN_DEPTH_MAX, SHOWN_CHARS_MAX = 100, 64 << 10  #: larger values are masked without a search for secrets


def masked_config(work: Framework) -> Any:
    return masked(msgpack.decode(work.config or b"\x80"))


def masked(value: Any, name: str = "", depth: int = 0) -> Any:
    """Return a value for JSON, without binary fields, the values of variables, and what looks like a secret."""
    if (depth := depth + 1) > SHOWN_DEPTH_MAX:
        return MASK
    match value:
        case Struct():
            return {key: masked(one, key, depth) for key, one in asdict(value).items() if not isinstance(one, bytes)}
        case dict() if name == "secrets":  # of a group: only names. In a config, this key is masked as a whole
            return value
        case dict():
            return {
                str(key): MASK if name == "env" or _SECRET_KEY.search(str(key)) else masked(one, str(key), depth)
                for key, one in value.items()
            }
        case tuple() | list():
            return [masked(one, "", depth) for one in value]
        case str() if len(value) <= SHOWN_CHARS_MAX:
            return _SECRET_VALUE.sub(rf"\1{MASK}", re.sub(r"\S+", _without_password, value))
    return value if value is None or isinstance(value, int | float) else MASK


def _without_password(word: re.Match[str]) -> str:
    """Mask `scheme://user:password@host` and `user:password@tcp(host)`. A password may contain `/` and `@`."""
    login, _, host = word[0].rpartition("@")
    user = re.match(r".*?://", login) or re.match(r"(?=\w*\(|/)", host)
    colon = login.find(":", user.end()) if user else -1
    return word[0] if colon < 0 else f"{login[:colon]}:{MASK}@{host}"
