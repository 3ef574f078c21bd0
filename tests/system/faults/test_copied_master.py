"""A master that is started with a copy of the data directory of a running one."""

import shutil
from collections.abc import Callable

import pytest

from tests.support.cluster import Cluster
from tests.support.ports import free_port


@pytest.mark.parametrize(("masters", "tls"), [(1, False), (3, True)])
def test_a_copy_exits_and_names_both_addresses(new_cluster: Callable[..., Cluster], masters: int, tls: bool):
    cluster = new_cluster(masters=masters, executors=0, tls=tls)
    name = max(cluster.masters, key=cluster.addresses.__getitem__)  # it opens no streams, so no peer can refuse it
    copy, address = cluster.directory / "copy", f"127.0.0.1:{free_port()}"
    shutil.copytree(cluster.data_dir(name) / "raft", copy / "raft", ignore=shutil.ignore_patterns("*.tmp"))
    options = ["--data-dir", str(copy), "--addr", address, "--http-addr", f"127.0.0.1:{free_port()}"]

    done = cluster.cli(*cluster._processes[name].argv, *options)

    assert done.returncode == 5
    assert f"already running at {cluster.addresses[name]}" in done.stderr
    assert f"the process at {address}" in done.stderr
    cluster.wait_leader()
