"""The configuration of `fake` jobs."""

from typing import Annotated, Any

from msgspec import Meta, Struct

from tiflow.base.values import parse_address, parse_duration_ms, show
from tiflow.errors import InvalidArgument
from tiflow.framework import parse_config
from tiflow.framework.port import WORKERS_MAX
from tiflow.job_types.fake.protocol import KEY

HOUR_MS = 3_600_000
COUNT_MAX = 1 << 53


class FakeConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The [config] table of a `fake` job."""

    worker_count: Annotated[int, Meta(ge=1, le=WORKERS_MAX)] = 4
    target_tick: Annotated[int, Meta(ge=0, le=COUNT_MAX)] = 0  #: ticks after which a worker ends; 0: it never ends
    #: number of changes to its key that a worker must also count before it ends
    target_count: Annotated[int, Meta(ge=0, le=COUNT_MAX)] = 0
    tick_interval: str = "1s"
    source_url: str = ""  #: URL of `tiflow.job_types.fake.source`; "": the workers only count ticks
    key_prefix: str = "key-"  #: worker N watches the key that consists of this prefix and N
    inject_error_interval: str = "0s"  #: run time after which each attempt of a worker fails; 0s: attempts never fail
    checkpoint_interval: str = "200ms"

    @property
    def tick_s(self) -> float:
        return parse_duration_ms(self.tick_interval, "tick-interval", 1, HOUR_MS) / 1_000

    @property
    def inject_error_s(self) -> float:
        return parse_duration_ms(self.inject_error_interval, "inject-error-interval", 0, HOUR_MS) / 1_000

    @property
    def checkpoint_s(self) -> float:
        return parse_duration_ms(self.checkpoint_interval, "checkpoint-interval", 1, HOUR_MS) / 1_000

    @property
    def source(self) -> tuple[str, int]:
        """Host and port of the source."""
        return parse_address(self.source_url, "source-url")

    @classmethod
    def of(cls, config: dict[str, Any]) -> "FakeConfig":
        """Parse and check a configuration. Raises a ValueError that names the key, the value and the remedy."""
        settings = parse_config(config, cls)
        try:
            settings._check()
        except InvalidArgument as error:
            raise ValueError(str(error)) from None
        return settings

    def _check(self) -> None:
        checkpoint_s, inject_error_s = self.checkpoint_s, self.inject_error_s
        _ = self.tick_s
        if 0 < inject_error_s <= checkpoint_s:
            raise InvalidArgument(
                f"inject-error-interval = {show(self.inject_error_interval)}: must be longer than checkpoint-interval"
                f" ({self.checkpoint_interval}), otherwise the workers make no progress"
            )
        if self.source_url:
            if self.source_url.lower().startswith("https://"):
                raise InvalidArgument(f"source-url = {show(self.source_url)}: the source supports only http")
            _ = self.source
        if not KEY.fullmatch(f"{self.key_prefix}{WORKERS_MAX}"):
            raise InvalidArgument(
                f"key-prefix = {show(self.key_prefix)}: must consist of at most 124 letters, digits, '.', '_' or '-'"
            )
        if self.target_count and not (self.source_url and self.target_tick):
            raise InvalidArgument(f"target-count = {self.target_count}: requires target-tick and source-url")
