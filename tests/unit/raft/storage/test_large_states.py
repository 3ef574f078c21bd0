"""Snapshots of a large state are rare, and nothing that they need blocks the event loop or the log."""

import os
from unittest.mock import Mock

import pytest

from tests.unit.raft.groups import History, OurGroup, patch_clock
from tests.unit.raft.storage.support import chunks, save, store, unchanged
from tiflow.raft.consensus.library import Fatal, RaftLimits
from tiflow.raft.storage import large_files
from tiflow.raft.storage.disk_space import DiskSpace
from tiflow.raft.storage.wal import DropOlder, Rotate, WalFile

ENTRY = "x" * 40


class OneSlice(History):
    def snapshot(self):
        return iter([b"".join(super().snapshot())])


class SlowThreads(OurGroup):
    """The disk thread of the members in `stalled` works only when the test says so."""

    machine = OneSlice

    def __init__(self, *arguments):
        self.stalled = {}
        super().__init__(*arguments)

    def stall(self, name):
        self.stalled[name] = []
        self.cores[name]._snapshots._run = lambda *job: self.stalled[name].append(job)

    def resume(self, name):
        self.cores[name]._snapshots._run = self._run
        for job in self.stalled.pop(name):
            self._run(*job)

    def commit(self, count):
        for _ in range(count):
            self.propose("A", ENTRY)
        self.settle(3)

    def save(self, name):
        self.cores[name].force_snapshot()
        self.settle(3)


@pytest.fixture
def group(tmp_path, monkeypatch):
    group = SlowThreads(tmp_path, patch_clock(monkeypatch))
    group.lead("A")
    yield group
    group.close()


@pytest.mark.parametrize("limit", [{"snapshot_entries": 10}, {"snapshot_bytes": 400}])
@pytest.mark.parametrize(("free_bytes", "snapshots"), [(1 << 20, 1), (10_000, 6)], ids=["roomy", "tight"])
def test_the_log_grows_with_the_state_if_the_disk_has_room(group, limit, free_bytes, snapshots):
    leader = group.cores["A"]
    group.commit(200)
    group.save("A")
    leader._limits, leader.wal.space = RaftLimits(**limit), DiskSpace(free_bytes=free_bytes)
    indexes = {leader._snapshots.index}

    for _ in range(6):
        group.commit(10)
        group.settle(2)
        indexes.add(leader._snapshots.index)

    assert len(indexes) - 1 == snapshots


def send_snapshot_to_stalled_follower(group):
    group.isolate("C")
    group.commit(5)
    group.save("A")
    group.stall("C")
    group.rejoin("C")
    group.settle()
    assert len(group.stalled["C"]) == 1


def test_a_follower_keeps_answering_while_a_thread_loads_its_snapshot(group):
    send_snapshot_to_stalled_follower(group)
    group.isolate("B")
    group.run(3, dt=0.1)
    assert group.read("A") == [ENTRY] * 5

    follower = group.cores["C"]
    ((work, done),) = group.stalled["C"]
    loaded = work()
    assert group.history("C") == []
    follower.machine.load = pytest.fail
    done(loaded)
    assert group.history("C") == [ENTRY] * 5


def test_a_snapshot_that_cannot_be_loaded_stops_the_follower_and_is_not_installed(group):
    send_snapshot_to_stalled_follower(group)
    group.cores["C"].machine.load = Mock(side_effect=ValueError)

    with pytest.raises(Fatal, match="cannot restore snapshot"):
        group.resume("C")
    assert not group.snapshot_path("C").exists()


@pytest.mark.parametrize(("newer_snapshots", "loads"), [(1, 1), (2, 2)])
def test_the_log_waits_for_a_follower_that_loads_a_snapshot_but_not_forever(group, newer_snapshots, loads):
    machine = group.cores["C"].machine
    machine.load = Mock(wraps=machine.load)
    send_snapshot_to_stalled_follower(group)
    for _ in range(newer_snapshots):
        group.commit(5)
        group.save("A")

    group.resume("C")
    group.settle()

    assert group.history("C") == group.history("A")
    assert machine.load.call_count == loads


def test_a_sender_that_starts_over_during_the_load_gets_no_room_in_its_window(tmp_path):
    (tmp_path / "a").mkdir()
    sender, receiver = store(tmp_path / "a", chunk_bytes=7), store(tmp_path)
    receiver._run = Mock()
    save(sender, 40, b"state " * 20)
    sent = list(chunks(sender, "b"))

    for offset, data, last in (*sent, sent[0]):
        acknowledged = receiver.receive(offset, data, last=last, load=unchanged, loaded=pytest.fail)

    assert acknowledged == 0
    sender.close()
    receiver.close()


# ---- large files


@pytest.fixture
def unfreed(monkeypatch):
    """The files whose threads have not run yet. Every file of more than 4 bytes counts as large."""
    files = []
    monkeypatch.setattr(large_files, "STEP_BYTES", 4)
    monkeypatch.setattr(large_files, "PAUSE_S", 0)
    monkeypatch.setattr(large_files, "free_later", files.append)
    yield files
    for file in files:
        file.close()


def test_the_writer_of_the_log_does_not_wait_for_the_space_of_old_segments(tmp_path, unfreed):
    file = WalFile(tmp_path, fsync=False)
    file.write([Rotate((), []), DropOlder(keep=1)])
    file.close()

    assert [os.fstat(old.fileno()).st_nlink for old in unfreed] == [0]


def test_a_replaced_snapshot_is_freed_only_after_its_transfers(tmp_path, unfreed):
    snapshots = store(tmp_path)
    save(snapshots, 1, b"first")
    snapshots.transfer("b")
    snapshots.transfer("c")
    save(snapshots, 2, b"second")
    save(snapshots, 3, b"third")
    snapshots.cancel("b")
    assert [b"second" in file.read() for file in unfreed] == [True]

    snapshots.cancel("c")
    assert [b"first" in file.read() for file in unfreed] == [False, True]


@pytest.mark.parametrize(("has_second_name", "sizes"), [(False, [8, 4, 0]), (True, [])])
def test_a_file_is_shortened_in_steps_unless_it_still_has_a_name(tmp_path, unfreed, has_second_name, sizes):
    path = tmp_path / "old"
    path.write_bytes(b"0123456789")
    if has_second_name:
        os.link(path, tmp_path / "copy")
    large_files.remove(path)
    (file,) = unfreed
    file.truncate = Mock()

    large_files._free(file)

    assert [call.args[0] for call in file.truncate.call_args_list] == sizes
    assert file.closed
    assert not path.exists()
