"""The data directory of a Raft member: everything that must survive a crash.

- `wal` is the write-ahead log, together with the term and the vote. `WriteAheadLog` is the view in memory that the
  core reads and changes. It queues each change as an operation, which `WalFile` appends to checksummed segments.
- `writer` runs the thread that writes these operations, with one fdatasync per batch. It then reports them as
  durable, which releases the messages that were waiting for the disk.
- `snapshot` stores the state machine in one file, so that old segments can be deleted. It also splits a snapshot into
  chunks for a follower that is too far behind, and assembles the chunks there.
- `large_files` frees the space of old segments and snapshots in the background.
- `identity` records the cluster and the member that the directory belongs to, and locks the directory.
- `roster` defines how the members accept a new machine that replaces one of them.
- `disk_space` measures the free space, so that a master stops accepting work before its disk is full.

After a crash, a torn record at the end of the write-ahead log is dropped, because it was never acknowledged. Any
other damage stops the master instead of silently losing entries.
"""
