"""Snapshot stores and write-ahead logs that write at once, without a thread."""

import pytest

from tiflow.raft.storage.snapshot import SnapshotStore
from tiflow.raft.storage.wal import (
    WalFile,
    WriteAheadLog,
)


def inline(work, done):
    try:
        result = work()
    except Exception as error:  # noqa: BLE001 - like the node
        result = error
    done(result)


def unchanged(snapshot):
    return snapshot


def store(directory, **options):
    return SnapshotStore(directory, run=inline, fsync=False, **options)


def save(snapshots, index, *parts, term=1):
    saved = []
    snapshots.begin(index, term, iter(parts))
    for _ in range(len(parts) + 1):
        snapshots.step(saved.append, pytest.fail, lambda: None)
    assert saved == [index]


def chunks(snapshots, peer):
    transfer = snapshots.transfer(peer)
    while not transfer.finished:
        yield snapshots.next_chunk(transfer)


class Log:
    """A write-ahead log and its file. `flush` writes immediately."""

    def __init__(self, directory):
        self.file = WalFile(directory, fsync=False)
        self.wal = WriteAheadLog(self.file.recovered, self._submit)

    def _submit(self, ops, position):
        self.file.write(ops)
        self.wal.mark_durable(position)

    def add(self, *indices, term=1):
        for index in indices:
            self.wal.add(b"\x00entry%d" % index, index, term)
        self.wal.flush()

    def close(self):
        self.file.close()


def recovered(directory):
    log = Log(directory)
    log.close()
    return log.wal


def indices(wal):
    return [index for _, index, _ in wal[:]]
