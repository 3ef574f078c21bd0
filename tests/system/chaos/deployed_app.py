"""Deploys versions of the app in the directory `app`, and the app in the directory `shop`."""

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import tiflow
from tests.system.chaos.patience import patiently
from tiflow.errors import FailedPrecondition

NAME, SHOP = "soak", "soak-shop"
SOURCE = Path(__file__).with_name("app")


class DeployedApp:
    def __init__(self, directory: Path, first_version: int = 1) -> None:
        self._root = directory / NAME
        shutil.copytree(SOURCE, self._root)
        self.shop_root = directory / SHOP
        shutil.copytree(SOURCE.with_name("shop"), self.shop_root)
        shutil.copy(SOURCE / "soak_record.py", self.shop_root)
        self._numbers = count(first_version)
        self._version = 0
        self._lock = threading.RLock()

    @contextmanager
    def unchanged(self) -> Iterator[int]:
        """Yield the number of the current version. No other thread changes the version within the block."""
        with self._lock:
            yield self._version

    def deploy_shop(self, client: tiflow.Client) -> None:
        patiently(lambda: client.apps.deploy(self.shop_root))

    def deploy(self, client: tiflow.Client) -> int:
        """Deploy a new version, and return its number. The numbers rise."""
        with self._lock:
            self._version = next(self._numbers)
            (self._root / "soak_version.py").write_text(f"VERSION = {self._version}\n")
            # A deploy is refused while no executor is running.
            patiently(lambda: client.apps.deploy(self._root), FailedPrecondition)
            return self._version

    def roll_back(self, client: tiflow.Client, number: int, id: str) -> None:
        """Return to the version with this number and id. This may be repeated."""
        with self._lock:
            client.apps.rollback(NAME, id)
            self._version = number
