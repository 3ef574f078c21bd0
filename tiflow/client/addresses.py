"""Where a client looks for masters if it is given no address."""

from contextlib import suppress
from pathlib import Path

from tiflow.security.files import config_dir

DEFAULT_ADDRESS = "127.0.0.1:10240"


def dev_addresses_path() -> Path:
    """The file in which `tiflow dev` lists its masters while the first one has the default address."""
    return config_dir() / "dev-masters"


def default_addresses() -> str:
    with suppress(OSError, ValueError):
        return dev_addresses_path().read_text().strip() or DEFAULT_ADDRESS
    return DEFAULT_ADDRESS
