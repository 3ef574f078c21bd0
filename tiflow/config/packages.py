"""The settings `[packages]` of executors."""

import re

from msgspec import Struct

from tiflow.base.toml import Where
from tiflow.base.values import parse_bytes, parse_duration_ms, show
from tiflow.config.settings import YEAR_MS
from tiflow.errors import InvalidArgument

_INDEX_URL = r"file:///\S*|https?://([^\s/?#@]+@)?([\w.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?(/[^\s@,]*)?"


class PackagesConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The environments of jobs with `env`."""

    index_url: str = ""  #: "": as the variables of uv or pip say, or else PyPI
    wheels: str = ""  #: directory of wheels; without `index_url`, no index is used
    cache_size: str = "20GiB"  #: maximum size of all environments; those that are in use are kept beyond it
    build_timeout: str = "30m"
    prebuilt: dict[str, str] = {}  #: paths of environments, by name

    @property
    def cache_bytes(self) -> int:
        return parse_bytes(self.cache_size, "packages.cache-size", 1 << 20)

    @property
    def build_timeout_s(self) -> float:
        return parse_duration_ms(self.build_timeout, "packages.build-timeout", 1_000, YEAR_MS) / 1_000


def check_packages(packages: PackagesConfig, where: Where) -> None:
    """Raise InvalidArgument unless the settings are valid."""
    parse_bytes(packages.cache_size, where("packages.cache-size"), 1 << 20)
    parse_duration_ms(packages.build_timeout, where("packages.build-timeout"), 1_000, YEAR_MS)
    if packages.index_url and not re.fullmatch(_INDEX_URL, packages.index_url):  # it may have a password
        raise InvalidArgument(
            f'{where("packages.index-url")}: must be a URL such as "https://host/simple"; percent-encode a password'
        )
    paths = {f"prebuilt.{name}": path for name, path in packages.prebuilt.items()}
    for key, path in (paths | {"wheels": packages.wheels or "/"}).items():
        if not re.fullmatch(r"/[^\0:,]*", path):
            raise InvalidArgument(
                f"{where(f'packages.{key}')} = {show(path)}: must be an absolute path without : and ,"
            )
