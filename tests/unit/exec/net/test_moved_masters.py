"""The clients in tasks use the masters that their executor knows now."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.unit.exec.conftest import sandboxes_in
from tiflow.client.client import Client
from tiflow.errors import Unavailable
from tiflow.exec.sandboxes.pool import SandboxPool
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.status import CallError, StatusCode
from tiflow.security import tokens

OLD, NEW = ("127.0.0.1:1", "127.0.0.1:2"), ("127.0.0.1:3", "127.0.0.1:4")


@pytest.fixture
def sandboxes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SandboxPool]:
    """Make this process a task that started before the move."""
    sandboxes = sandboxes_in(tmp_path)
    sandboxes.set_masters(OLD)
    sandbox = sandboxes.take("task", None)
    for name, value in sandbox.variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TIFLOW_MASTER_ADDRS", ",".join(OLD))
    monkeypatch.setenv("TIFLOW_TOKEN", tokens.new_token())
    yield sandboxes
    sandbox.close()


def tried_by(client: Client, sandboxes: SandboxPool) -> list[str]:
    """Return the addresses that a call tries. No master answers, and the cluster moves during the first attempt."""
    tried = []

    def refuse(address: str) -> Any:
        tried.append(address)
        sandboxes.set_masters(NEW)
        raise CallError(StatusCode.UNAVAILABLE, "connection refused")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client.services.masters, "channel", refuse)
        patch.setattr(client.services.masters, "is_new", False)  # only the attempts of the call count
        with pytest.raises(Unavailable):
            client.services.masters.call(ListExecutors())
    return tried


def test_a_call_in_progress_and_all_later_clients_follow_a_move(sandboxes: SandboxPool):
    with Client(_refused_s=0) as client:
        assert tried_by(client, sandboxes) == [OLD[0], *NEW]
    with Client(_refused_s=0) as client:
        assert tried_by(client, sandboxes) == list(NEW)


@pytest.mark.parametrize("address", ["127.0.0.1:9", OLD[0]])
def test_a_client_of_another_cluster_or_of_one_master_keeps_its_address(sandboxes: SandboxPool, address: str):
    with Client(address, _refused_s=0) as client:
        assert tried_by(client, sandboxes) == [address]
