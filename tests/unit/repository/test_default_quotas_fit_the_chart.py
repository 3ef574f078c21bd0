"""The default quotas and limits fit the volumes and the memory that the Helm chart gives to masters and executors."""

import tomllib
from pathlib import Path

import pytest
import yaml
from msgspec import convert

from tiflow.base.sizes import parse_bytes
from tiflow.config.executor import ExecutorConfig
from tiflow.config.master import MasterConfig
from tiflow.master.main import bounds_of
from tiflow.sched.state.cluster import Bounds
from tiflow.store.files import SPARE_BYTES_MAX

CHART = Path(__file__).parents[3] / "deployments/engine/helm/tiflow"
PROJECTS = 2  #: that use all of their quota of data


def size(quantity: str) -> int:
    return parse_bytes(f"{quantity}B", "size")


def free_bytes(volume: str, reserve_bytes: int) -> int:
    """Return the room of a volume without what a store leaves free."""
    return size(volume) - 2 * reserve_bytes - min(size(volume) // 20, SPARE_BYTES_MAX)


@pytest.mark.parametrize("name", ["values.yaml", "values-laptop.yaml"])
def test_the_quotas_fit_the_volumes_and_the_memory(name):
    values = yaml.safe_load((CHART / name).read_text())
    masters, executors = values["serverMaster"], values["executor"]
    master = convert(tomllib.loads(masters["config"]), MasterConfig, dec_hook=lambda kind, text: kind(text))
    executor = convert(tomllib.loads(executors["config"]), ExecutorConfig, dec_hook=lambda kind, text: kind(text))
    memory_bytes, data_bytes = master.metadata.memory_max.bytes, PROJECTS * master.data.quota.bytes

    # a follower that installs a snapshot has the old state, the snapshot and the new state
    assert 3 * memory_bytes <= size(masters["resources"]["limits"]["memory"])
    on_master = master.archive.size_max.bytes + 2 * memory_bytes + data_bytes
    assert on_master <= 0.8 * free_bytes(masters["storage"]["size"], master.raft.disk_reserve.bytes)
    on_executor = executor.retention.logs_size.bytes + data_bytes
    assert on_executor <= 0.8 * free_bytes(executors["storage"]["size"], executor.retention.disk_reserve.bytes)


def test_a_new_log_begins_with_the_default_quotas():
    assert bounds_of(MasterConfig()) == Bounds()
