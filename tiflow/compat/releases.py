"""The formats of the earlier releases."""

#: by the beginning of a release's version
FORMATS = {"0.1.": 1, "0.2.": 2, "0.3.": 3, "0.4.": 4}


def is_older(version: str, format: int) -> bool:
    """Whether the release with this version lacks a format."""
    return any(version.startswith(prefix) and own < format for prefix, own in FORMATS.items())
