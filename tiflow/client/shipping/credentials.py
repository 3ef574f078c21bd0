"""Recognizes files with credentials, which `working_dir` leaves out."""

import re

from tiflow.client.shipping.packing import Source
from tiflow.spec import packs

_KEY_BYTES_MAX = 16 << 10
_is_key = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----|t[a-z]_[\w.-]{32,}\s*\Z").match
_has_json_key = re.compile(rb'"private_key":\s*"-----BEGIN [A-Z ]*PRIVATE KEY-----').search  #: a service account
_has_known_name = re.compile(
    r"(^|/)([^/]*\.env|\.env\.[^/]+|\.envrc|\.netrc|\.pypirc|\.npmrc|\.pgpass|\.git-credentials"
    r"|\.aws/credentials|\.docker/config\.json|\.kube/config|\.streamlit/secrets\.toml)\Z"
).search
_is_example = re.compile(r"\b(example|sample|template|dist)(\.env)?\Z").search


def has_credentials(source: Source) -> bool:
    """Raises OSError."""
    if source.kind != packs.FILE:
        return False
    if _has_known_name(source.name) and not _is_example(source.name):
        return True
    return source.size_bytes <= _KEY_BYTES_MAX and bool(_is_key(data := source.read()) or _has_json_key(data))
