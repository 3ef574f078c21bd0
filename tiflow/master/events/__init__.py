"""Streams that tell clients what has changed. Every master serves them from its own copy of the state.

There are two streams, because their readers want different things.

`event_log.py` serves `tiflow events`. It keeps the most recent events, such as "job failed" or "executor lost", in
the order of the log, so a client can continue at any master with the revision that it has seen.

`feed.py` serves the dashboard with server-sent events. A page needs the current values and not each step that led to
them, so the feed wakes a few times a second and sends only the newest view of each record that has changed.
`changes.py` notes which records each revision has changed, and `change_reader.py` builds their views once for all
subscribers. A subscriber that has fallen too far behind receives a reset, and loads its page again.

A client that waits for the results of one job uses neither stream; see `tiflow.master.api.watch`.
"""
