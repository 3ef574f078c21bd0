"""The servers of a master, and the steps that every request passes before it reaches its handler.

`servers.py` starts one gRPC server and up to two HTTP servers. The gRPC port carries three kinds of traffic: Raft
between the masters, the sessions of executors, and the requests of clients. `grpc_server.py` serves the last two, and
`tiflow.web` and `public.py` turn HTTP calls and public gRPC API calls into the same requests.

`requests.RequestRouter` is the only way to a handler. It checks the caller's rights and rate limits, decodes the
request, calls the handler in `tiflow.master.api`, and writes the audit log. A follower forwards the request to the
leader instead, once, unless every master can answer it. An unexpected exception fails only that request.

`duplex.py` serves the streams over which Python clients start and submit calls.

A follower sends an executor to the leader. If the executor cannot reach the leader, the follower passes its messages
on instead (`session_relay.py`).

`metrics.py` answers /readyz and /metrics, and `credentials.py` has the loops that end the streams of revoked callers
and share this master's admin token.
"""
