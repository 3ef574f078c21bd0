"""The rules for the names and the values of secrets. Errors never show a value."""

import re
from collections.abc import Mapping

from tiflow.errors import InvalidArgument
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import SECRET_BYTES_MAX, SECRET_FILE
from tiflow.spec.rules import ID_CHARS

URL_CHARS_MAX = 4_096
FILE_BYTES_MAX = 4 * SECRET_BYTES_MAX + 8  #: the longest value in UTF-16, even if it consists of CRLF

_DESTINATION_URL = re.compile(r"([A-Za-z0-9]{1,32})://[^\x00-\x1f]*")
_is_name = re.compile(f"(?:{ID_CHARS})/(?:{ID_CHARS})").fullmatch
_is_variable = re.compile(r"(?!TIFLOW_(?!TOKEN\Z))[A-Za-z_]\w{0,127}", re.ASCII).fullmatch


def project_of(name: str) -> str:
    """Return the project of a secret. Raises InvalidArgument."""
    if not _is_name(name):
        raise InvalidArgument(f"name = {name[:128]!r}: must be PROJECT/NAME, for example default/db")
    return name.partition("/")[0]


def check_secrets(secrets: Mapping[str, str], env: Mapping[str, str], key: str) -> None:
    """Raise InvalidField unless the secrets of a task are valid."""
    for variable, source in secrets.items():
        if not _is_variable(variable) or variable in env:
            reason = "must be the name of a variable, not in env, and not TIFLOW_… other than TIFLOW_TOKEN"
            raise InvalidField(key, reason, variable)
        path = source.removeprefix(SECRET_FILE)
        is_file = path != source and path.startswith("/") and path.isprintable() and ".." not in path.split("/")
        if not (is_file and len(path) <= 1_024) and not _is_name(source):
            reason = "must be the name of a secret, PROJECT/NAME, or file:/PATH; `tiflow secret put` stores a value"
            raise InvalidField(f"{key}.{variable}", f"{reason}. Only `secrets` in [tool.tiflow] may omit the project")


def value_of(data: bytes, key: str) -> str:
    """Return the content of a file as a value, with LF as its line end and without the last one.

    Raises InvalidArgument, also if `data` has FILE_BYTES_MAX bytes, so there is no need to read more."""
    from tiflow.base.user_text import decode_lines

    if len(data) >= FILE_BYTES_MAX:  # the last character may be cut
        raise InvalidArgument(f"{key}: must have 1 to {SECRET_BYTES_MAX} bytes")
    try:
        text = decode_lines(data, key)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error}, or encode binary data with base64") from None
    return checked_value(text.removesuffix("\n"), key)


def checked_value(value: str, key: str) -> str:
    """Raises InvalidArgument."""
    if not 0 < len(value.encode()) <= SECRET_BYTES_MAX:
        raise InvalidArgument(f"{key}: must have 1 to {SECRET_BYTES_MAX} bytes")
    if "\0" in value:
        raise InvalidArgument(f"{key}: must be text for an environment variable; encode it, for example with base64")
    return value


def scheme_of(url: str) -> str:
    """Return the scheme of a destination of alerts, the only part of its URL that is not secret. Raises
    InvalidArgument."""
    match = _DESTINATION_URL.fullmatch(url)
    if match is None or len(url) > URL_CHARS_MAX:
        raise InvalidArgument(
            f"url: must be one URL of Apprise with at most {URL_CHARS_MAX} characters, such as slack://TOKEN/#ops"
        )
    return match[1].lower()
