"""Tests with other programs. They need their own virtual environment, so their files are named with_*.py,
which only `make test-all ONLY=integrations` collects."""

import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator

import pytest

from tests.support.cluster import eventually
from tests.support.ports import free_ports
from tiflow.client.connecting.local_cluster import LocalCluster


@pytest.fixture(scope="session", autouse=True)
def usual_certificates() -> Iterator[None]:
    """httpx refuses the empty file that tests/conftest.py names. Every run imports this module, so only a fixture may
    change the variable."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("SSL_CERT_FILE")
        yield


@pytest.fixture(scope="session")
def master_addrs() -> Iterator[str]:
    cluster = LocalCluster()
    yield cluster.address
    cluster.terminate()


@pytest.fixture(scope="session")
def prefect_settings(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The environment variables for a Prefect server that all tests share."""
    home, (port,) = tmp_path_factory.mktemp("prefect"), free_ports(1)
    settings = {
        "PREFECT_HOME": str(home),
        "PREFECT_API_URL": f"http://127.0.0.1:{port}/api",
        "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
        "PREFECT_SERVER_UI_ENABLED": "false",
        "DO_NOT_TRACK": "1",
    }
    command = [sys.executable, "-m", "prefect", "server", "start", "--host", "127.0.0.1", "--port", str(port)]

    def is_up() -> bool:
        if server.poll() is not None:
            pytest.fail("the server of Prefect has ended")
        with urllib.request.urlopen(f"{settings['PREFECT_API_URL']}/health", timeout=5):
            return True

    with subprocess.Popen(command, env=os.environ | settings) as server:
        try:
            eventually(is_up, within_s=180, retry=(OSError,))
            yield settings
        finally:
            server.terminate()
