"""Fixtures with several hosts."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.system.readme.hosts import Host, Namespaces, on_loopback


@pytest.fixture
def hosts(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[Host]]:
    """Four hosts on loopback addresses, or with the indirect parameter "namespaces" in network namespaces."""
    with ExitStack() as stack:
        if getattr(request, "param", "loopback") == "loopback":
            created = on_loopback(tmp_path)
        elif os.getuid() == 0:
            created = stack.enter_context(closing(Namespaces())).create(tmp_path)
        else:
            pytest.skip("network namespaces need root")
        yield [stack.enter_context(closing(host)) for host in created]
