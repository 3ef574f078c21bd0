"""Raft consensus between the masters: a replicated log of opaque entries. This package knows nothing about jobs.

A master creates one `node.RaftNode` with a `config.RaftConfig` and a state machine (`api.StateMachine`). The node
accepts proposals, offers linearizable reads, and applies committed entries to the state machine in the same order on
every master. It consists of these parts:

- `ticker` decides when the node ticks.
- `disk` opens the log and the snapshots, and runs the threads that write them.
- `membership` forms or joins the cluster, and `address_watch` notices a process that has taken this member's place.

The sub-packages, from top to bottom:

- `network` connects the masters and carries messages between them.
- `consensus` decides on elections, replication and the commit index. It extends pysyncobj.
- `wire` defines the messages, and `storage` keeps the log, the snapshots and the identity of a member on disk.
    The identity includes the roster, which allows a dead machine to be replaced with a new one.

A proposal takes this path: `RaftNode` hands it to the core, which appends it to the write-ahead log and sends it to
the followers. Each follower acknowledges the entry after the entry is on its disk. Once a majority has the entry, the
core applies it, and the node returns the reply of the state machine to the caller.

`backup` works on files instead of a running node: it writes and restores backups.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014).
docs/contributing/pysyncobj.md lists what we replace in pysyncobj.

`node.RaftNode.propose` appends an entry. Once a majority has it, pysyncobj calls our override of `__applyLogEntries`
in `consensus.core`, which passes the entry to `api.StateMachine.apply`. On a master, that state machine is
`tiflow.master.replica.machine.ReplicaMachine`.
"""
