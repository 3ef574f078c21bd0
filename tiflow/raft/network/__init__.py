"""The connections between masters, which carry the messages of `tiflow.raft.consensus`.

`transport.PeerTransport` keeps one stream to each peer, and reconnects when a stream breaks. The member whose name
sorts first opens the stream, in these steps:

1. It calls the peer over gRPC (`channel`). The peer's gRPC server passes the call on through `handlers`.
2. Both sides exchange a Hello. `handshake` refuses a peer that does not belong to this cluster, and `clone_detection`
   finds two processes that run as the same member.
3. The members switch to a direct TCP connection (`direct`), which needs a fraction of the CPU time. If the port for
   this connection cannot be reached, they keep using gRPC. `streams` defines the interface of both kinds of streams.

Messages may be lost when a stream breaks. Raft tolerates this, so the transport never repeats a message.
"""
