"""These tests use the harness and the fixtures of tiflow's tests."""

from tests.conftest import pytest_configure, pytest_runtest_makereport
from tests.system.conftest import new_cluster

__all__ = ["new_cluster", "pytest_configure", "pytest_runtest_makereport"]
