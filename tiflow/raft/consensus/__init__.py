"""The Raft algorithm: elections, log replication and the commit index.

The core is pysyncobj's `SyncObj`, extended by a chain of three subclasses:

- `election.Election` adds pre-votes, so that a member that returns from a partition does not depose the leader.
- `replication.Replication` decides what the leader sends, and how a follower handles appends and snapshots.
- `core.Core` connects them to our write-ahead log and snapshots, accepts proposals, and applies committed entries.

Names that begin with `_SyncObj__` are private parts of pysyncobj. `library` therefore checks that exactly the pinned
version is installed. It also holds the definitions that these modules share.

The core opens no sockets. It sends through `persist_first.HeldTransport`, which holds back a vote or an
acknowledgement until the log is on disk. `tiflow.raft.network` implements this transport for real masters, and
the simulator in tests/sim/raft implements it in memory.

`slowness` measures the delays of each member, so that timeouts grow when no majority is fast enough.
"""
