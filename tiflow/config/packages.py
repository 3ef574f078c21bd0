"""The settings `[packages]` of executors."""

import re
from typing import Annotated

from msgspec import Struct

from tiflow.base.text import show
from tiflow.base.toml import Where
from tiflow.config.units import Duration, SettingRange, Size
from tiflow.errors import InvalidArgument

_INDEX_URL = r"file:///\S*|https?://([^\s/?#@]+@)?([\w.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?(/[^\s@,]*)?"


class PackagesConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The environments of jobs with `packages`."""

    index_url: str = ""  #: "": use the environment variables of uv or pip, or else PyPI
    wheels: str = ""  #: directory of wheels; without `index_url`, no index is used
    #: maximum size of all environments; environments that are in use are kept even above this limit
    cache_size: Annotated[Size, SettingRange("1MiB", "1024TiB")] = Size("20GiB")
    build_timeout: Annotated[Duration, SettingRange("1s", "366d")] = Duration("30m")
    prebuilt: dict[str, str] = {}  #: paths of environments, by name


def check_packages(packages: PackagesConfig, where: Where) -> None:
    """Raise InvalidArgument unless the settings are valid."""
    # the error omits it: it may be secret
    if packages.index_url and not re.fullmatch(_INDEX_URL, packages.index_url):
        raise InvalidArgument(
            f'{where("packages.index-url")}: must be a URL such as "https://host/simple"; percent-encode a password'
        )
    paths = {f"prebuilt.{name}": path for name, path in packages.prebuilt.items()}
    for key, path in (paths | {"wheels": packages.wheels or "/"}).items():
        if not re.fullmatch(r"/[^\0:,]*", path):
            raise InvalidArgument(
                f"{where(f'packages.{key}')} = {show(path)}: must be an absolute path without : and ,"
            )
