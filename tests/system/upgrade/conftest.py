from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Cluster
from tests.system.upgrade.releases import extract
from tests.system.upgrade.sites import Site


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A function that returns the directory of a release. The tests share it, so that it is compiled only once."""
    return cache(lambda version: extract(version, tmp_path_factory.mktemp(version)))


@pytest.fixture
def new_site(tmp_path: Path) -> Iterator[Callable[..., Site]]:
    """A function that prepares a `Site` for this test, without starting it."""
    with ExitStack() as stack:

        def prepare(installed: Path, **options: Any) -> Site:
            site = Site(tmp_path, installed, **options)
            Cluster.living.add(site.cluster)
            stack.callback(site.cluster.stop)
            return site

        yield prepare
