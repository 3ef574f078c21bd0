"""The stream that tells clients what has changed. Every master serves it from its own copy of the state.

`event_log.py` serves `tiflow events`. It keeps the most recent events, such as "job failed" or "executor lost", in
the order of the log, so a client can continue at any master with the revision that it has seen.

A client that waits for the results of one job does not use this stream; see `tiflow.master.api.watch`.
"""
