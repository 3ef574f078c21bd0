"""Copies go to different machines, also if some machines have the same boot id."""

import math
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.unit.store.support import World, report
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.master.blobs.result_copies import ResultCopier


def cluster(directory: Path, **executors: str) -> tuple[BlobReplicator, World]:
    """A master with the boot id A at the host m. Each executor is given as "BOOT_ID HOST"."""
    world = World(directory)
    world.replicator._began_s, world.replicator.is_down = -math.inf, lambda holder: False
    world.replicator.catalog.begin_inventory("m:1", "series", "A", math.inf)
    for uid, place in executors.items():
        boot_id, host = place.split()
        world.sessions[uid] = Mock(machine=boot_id, host=host, draining=False)
        report(world, uid, is_first=True)
    return world.replicator, world


@pytest.mark.parametrize(
    ("executors", "second"),
    [
        pytest.param({"e1": "A x", "e2": "A x"}, {"m:1"}, id="clones"),
        pytest.param({"e1": "A m", "e2": "A m", "e3": "A y"}, {"e3"}, id="clones, beside the master"),
        pytest.param({"e1": "A x", "e2": "A y", "e3": "B z"}, {"e3"}, id="two clones, or containers on one host"),
        pytest.param({"e1": "B x", "e2": "C x"}, {"m:1"}, id="own boot ids at one address"),
        pytest.param({"e1": "A m", "e2": "B m"}, {"e2"}, id="only the boot ids differ"),
        pytest.param({"e1": "A m", "e2": "A m"}, {"e2", "m:1"}, id="one machine"),
    ],
)
def test_the_second_copy_is_as_far_away_as_possible(tmp_path: Path, executors: dict[str, str], second: set[str]):
    places = cluster(tmp_path, **executors)[0].places()

    def blobs_on(*holders: str) -> Mock:
        return Mock(holders=set(holders), is_scheduled=False, project="p")

    assert {one for one in places.all if places.is_safe(blobs_on("e1", one))} == second
    assert {one.holder for one in places.candidates(blobs_on("e1"))} == second
    assert places.first_holders("p", bool, preferred="e1")[1] in second


@pytest.mark.parametrize("host", ["m", "x"])
def test_the_results_of_a_map_are_copied_if_the_only_executor_is_a_clone_of_the_master(tmp_path: Path, host: str):
    replicator, world = cluster(tmp_path, e1=f"A {host}")
    copier = Mock(_replicator=replicator, _term=Mock(sessions=world.sessions))
    copier._term.state.index.executors = {"e1": "e1"}

    assert ResultCopier._is_alone(copier) == (host == "m")
