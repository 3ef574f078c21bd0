"""The configuration of `cvs` jobs."""

import os
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from tiflow.base.shared_store import check_url
from tiflow.base.toml import check_keys
from tiflow.errors import InvalidArgument
from tiflow.spec.parse import parse_selector
from tiflow.spec.validate import check_selector


class CvsConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The [config] table of a `cvs` job."""

    source: str  #: directory or file to copy: an absolute path or an fsspec URL
    target: str  #: directory to copy to: an absolute path or an fsspec URL; created if it is missing
    worker_count: Annotated[int, Meta(ge=1, le=100)] = 2  #: number of writers
    #: executors that can open the source, if the writers cannot: a reader there sends them the files; empty: none
    source_selectors: tuple[str, ...] = ()
    target_selectors: tuple[str, ...] = ()  #: executors that may write; empty: any
    existing: str = "compare"  #: compare: skip files whose size and time equal those of the source; or overwrite
    verify: bool = True  #: whether to read back and compare what was written
    on_error: str = "fail"  #: fail: the job fails at its end if a file could not be copied; skip: it only reports it

    @classmethod
    def of(cls, config: dict[str, Any]) -> "CvsConfig":
        """Parse and check a configuration. Raises ValueError that names the key and the value."""
        try:
            check_keys(config, cls, "config")
            settings = msgspec.convert(config, cls)
            for key, url in (("source", settings.source), ("target", settings.target)):
                if not local_path(url):
                    check_url(url, key)
            for key, selectors in (
                ("source-selectors", settings.source_selectors),
                ("target-selectors", settings.target_selectors),
            ):
                for text in selectors:
                    check_selector(parse_selector(text, key), key)
        except (InvalidArgument, msgspec.ValidationError) as error:
            raise ValueError(str(error)) from None
        if settings.existing not in ("compare", "overwrite"):
            raise ValueError(f'existing = "{settings.existing[:40]}": must be compare or overwrite')
        if settings.on_error not in ("fail", "skip"):
            raise ValueError(f'on-error = "{settings.on_error[:40]}": must be fail or skip')
        if not settings.source_selectors and _is_inside(settings.target, settings.source):
            raise ValueError(
                f'target = "{settings.target[:300]}": is inside the source; name a directory outside of it'
            )
        return settings


def _is_inside(target: str, source: str) -> bool:
    """Whether the target is a local directory inside the source, so that the copy would be copied, too."""
    if not (local_path(target) and local_path(source)):
        return False
    inner, outer = (os.path.normpath("/" + local_path(url).lstrip("/")) for url in (target, source))
    return os.path.commonpath((inner, outer)) == outer


def local_path(url: str) -> str:
    """Return the path of a local file or directory, or "" if the URL is not local."""
    path = url.removeprefix("file://")
    return path if path.startswith("/") else ""
