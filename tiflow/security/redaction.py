"""Removes secrets from settings and logs that leave their machine."""

import re
from typing import Any

import msgspec

HIDDEN = "[hidden]"
_PATTERNS = (
    r"()-----BEGIN [A-Z ]*PRIVATE KEY-----(?s:.*?)(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)",
    r"(?<![A-Za-z0-9])(t[a-z]_)[\w.-]{32,}",  # a token
    r"(://)\S+(?=@)",  # the user and the password of a URL; a password may contain any of / : @
    r"""(://[^\s?"]{1,2000}\?)[^\s"]+""",  # the query of a URL
    r"(?i)(bearer )[\w.~+/=-]{16,}",
    r"""(?i)((?:password|passwd|secret|token|api[_-]?key|access[_-]?key)=)(?:"[^"\n]*"|[^\s"]+)""",
)


def redact(text: str) -> str:
    """Hide tokens, private keys, and the credentials in URLs."""
    for pattern in _PATTERNS:
        text = re.sub(pattern, rf"\1{HIDDEN}", text)
    return text


def redact_value(value: Any) -> Any:
    """Return a value as plain data, with `redact` applied to all its texts, and without the values of `env`."""

    def walk(part: Any, key: object = "") -> Any:
        if isinstance(part, dict):
            return {name: HIDDEN if key == "env" else walk(one, name) for name, one in part.items()}
        if isinstance(part, list | tuple):
            return [walk(one) for one in part]
        if key == "url":  # in a setting, a password may contain spaces
            part = re.sub(r"(?s)(?<=://).*(?=@)", HIDDEN, part)
        return redact(part) if isinstance(part, str) else part

    return walk(msgspec.to_builtins(value))
