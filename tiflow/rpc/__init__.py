"""Calls between the processes of a cluster and their clients, over gRPC. Raft has its own transport.

There are two protocols. Each request that a client can send to a master is a class in `api`, which also declares the
type of the reply and the right that the caller needs. These requests are encoded as msgpack. The session between an
executor and the leader, and reads from executors, use the protobuf messages in tiflow.proto.

Each kind of caller has its own module:

- `to_masters` is used by a client, from any thread or event loop. It retries a call until a master answers, and it
  holds all channels of the client. `race` asks several masters at once, for commands that a person waits for.
- `to_executors` is also used by a client, for results, logs, files and blobs. `routes` chooses between a direct call
  and a master that relays the call.
- `to_peers` is used by masters and executors, in their event loop. It does not retry.

The other modules are shared:

- `leader_search` decides which master to try next and how long to pause. It does no I/O.
- `request_timeouts` decides how long a client's request waits for the masters. During an outage, `to_masters`
  refuses requests until `outage_probes` has found a leader.
- `duplex` is the HTTP/2 client of threads, on a socket from `wire`. `channel` keeps its connections between calls.
- `loop_channel` carries the calls of coroutines on shared connections, through h2. `pending` lets threads and event
  loops run the same code.
- `status` converts tiflow's errors to gRPC statuses and back, and tells whether a write may have had an effect.
- `server` identifies callers, for the servers of masters and executors. `options` has the gRPC options.
- `executor_calls` builds calls to an executor, and chooses the executors that may have a log or a result.
- `metadata`, `host` and `own_task` describe the calling process.
"""
