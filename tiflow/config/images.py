"""The settings `[images]` of executors."""

from typing import Annotated

from msgspec import Struct

from tiflow.base.text import show
from tiflow.base.toml import Where
from tiflow.config.units import Duration, SettingRange, Size
from tiflow.errors import InvalidArgument
from tiflow.spec import rules
from tiflow.spec.model import IMAGES_LABEL_CHARS_MAX
from tiflow.spec.selectors import allows_image


class ImagesConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The containers of jobs with `image`."""

    #: the program that pulls images; "": podman if it is installed, else Docker if the executor can reach it
    engine: Annotated[str, rules.OneOf(("", "podman", "docker"))] = ""
    #: glob patterns of the full names of the images that tasks may use; (): this executor runs no containers
    allowed: tuple[str, ...] = ("*",)
    #: maximum size of all unpacked images; images that are in use are kept even above this limit
    cache_size: Annotated[Size, SettingRange("1MiB", "1024TiB")] = Size("50GiB")
    pull_timeout: Annotated[Duration, SettingRange("1s", "366d")] = Duration("30m")

    def allows(self, name: str) -> bool:
        """Return whether tasks may use the image with this full name."""
        return allows_image(self.allowed, name)

    @property
    def label(self) -> str:
        """The value of the executor label that tells the leader which images are allowed."""
        return " ".join(self.allowed)


def check_images(images: ImagesConfig, where: Where) -> None:
    """Raise InvalidArgument unless the settings are valid."""
    if len(images.label) > IMAGES_LABEL_CHARS_MAX:
        raise InvalidArgument(
            f"{where('images.allowed')}: must have at most {IMAGES_LABEL_CHARS_MAX} characters in total, got "
            f"{len(images.label)}; use fewer patterns, with *"
        )
    for pattern in images.allowed:
        registry, _, path = pattern.partition("/")
        has_registry = path and ("." in registry or registry.startswith("localhost"))
        has_version = "*" in path or ":" in path
        if " " in pattern or (pattern != "*" and not (has_registry and has_version)):
            raise InvalidArgument(
                f"{where('images.allowed')} = {show(pattern)}: must match full names, which have a registry and a "
                'tag; for example "docker.io/library/python:*" or "registry.example.com/team/*"'
            )
