import pytest

from tests.unit.raft.storage.support import chunks, save, store, unchanged
from tiflow.raft.storage.snapshot import SnapshotDamaged, read_snapshot


def test_a_saved_snapshot_can_be_loaded(tmp_path):
    save(store(tmp_path), 12, b"one", b"two", term=3)

    snapshot = store(tmp_path).load()

    assert (snapshot.index, snapshot.term, snapshot.body) == (12, 3, b"onetwo")


def test_loading_without_a_snapshot_returns_none(tmp_path):
    assert store(tmp_path).load() is None


def test_an_incomplete_snapshot_is_ignored(tmp_path):
    snapshots = store(tmp_path)
    save(snapshots, 5, b"old")
    snapshots.begin(9, 1, iter([b"new", b"er"]))
    snapshots.step(pytest.fail, pytest.fail, lambda: None)

    assert store(tmp_path).load().body == b"old"
    snapshots.close()


@pytest.mark.parametrize("place", [0, 9, 25, -13, -1])
def test_a_damaged_snapshot_is_refused_with_its_path_and_a_remedy(tmp_path, place):
    save(store(tmp_path), 5, b"some state")
    path = tmp_path / "snapshot"
    data = bytearray(path.read_bytes())
    data[place] ^= 1
    path.write_bytes(data)

    with pytest.raises(SnapshotDamaged, match=f"{path}: .*; move the directory away"):
        store(tmp_path).load()


@pytest.mark.parametrize("length", [0, 7, 20, 36])
def test_a_truncated_snapshot_is_refused(tmp_path, length):
    save(store(tmp_path), 5, b"some state")
    path = tmp_path / "snapshot"
    path.write_bytes(path.read_bytes()[:length])

    with pytest.raises(SnapshotDamaged):
        read_snapshot(path)


def test_a_snapshot_is_transferred_in_chunks(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    sender, receiver = store(tmp_path / "a", chunk_bytes=7), store(tmp_path / "b")
    save(sender, 40, b"state " * 20)
    received = []

    for offset, data, last in chunks(sender, "b"):
        assert receiver.receive(offset, data, last=last, load=unchanged, loaded=received.append) is not None
    receiver.install(received[0])

    assert store(tmp_path / "b").load().body == b"state " * 20
    sender.cancel("b")


def test_after_a_missing_chunk_the_sender_has_to_start_over(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    sender, receiver = store(tmp_path / "a", chunk_bytes=7), store(tmp_path / "b")
    save(sender, 40, b"state " * 20)
    first, _, third, *_ = chunks(sender, "b")

    assert receiver.receive(first[0], first[1], last=False, load=unchanged, loaded=pytest.fail) == 7
    assert receiver.receive(third[0], third[1], last=False, load=unchanged, loaded=pytest.fail) is None
    sender.close()
    receiver.close()


def test_a_damaged_transfer_is_rejected(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    sender, receiver = store(tmp_path / "a"), store(tmp_path / "b")
    save(sender, 40, b"state " * 20)
    received = []
    ((offset, data, last),) = chunks(sender, "b")

    receiver.receive(offset, data[:-20] + b"x" + data[-19:], last=last, load=unchanged, loaded=received.append)

    assert isinstance(received[0], SnapshotDamaged)
    assert store(tmp_path / "b").load() is None
    sender.close()


def test_a_transfer_continues_after_a_newer_snapshot(tmp_path):
    snapshots = store(tmp_path, chunk_bytes=10)
    save(snapshots, 5, b"old " * 10)
    transfer = snapshots.transfer("b")
    first = snapshots.next_chunk(transfer)
    save(snapshots, 9, b"new")

    rest = b"".join(data for _, data, _ in chunks(snapshots, "b"))

    assert b"old " * 10 in first[1] + rest
    snapshots.cancel("b")
