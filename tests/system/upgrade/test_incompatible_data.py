"""Data directories of incompatible versions are refused."""

import json
from collections.abc import Callable
from pathlib import Path
from signal import SIGTERM

from tests.support.calls import start_command
from tests.support.cluster import Cluster
from tiflow.raft.storage.identity import _checksum


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_masters_and_executors_refuse_such_a_directory_and_do_not_change_it(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=1, executors=1)
    start_command(cluster.client(), ["echo", "hello"]).wait()

    for name, file in (("e1", "executor.json"), ("m1", "raft/identity.json")):
        cluster.kill(name, SIGTERM)
        path = cluster.data_dir(name) / file
        fields = json.loads(path.read_text()) | {"magic": "another"}
        if fields.pop("checksum", None):
            fields["checksum"] = _checksum(fields)
        path.write_text(json.dumps(fields))
        before = contents(cluster.data_dir(name))

        cluster.restart(name)

        assert cluster.wait_exit(name) == 5
        assert "was written by an incompatible version of tiflow" in cluster.log(name).splitlines()[-1]
        assert contents(cluster.data_dir(name)) == before
