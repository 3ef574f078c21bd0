"""The workers that copy and check tables. A chunk is a range of keys in one table.

`worker` takes one chunk at a time from the state in the target, and passes it to `copying` or `checking`. Both
modules read rows with `ranges`, on the connections that `servers` holds. A table without a key
is a single chunk, which `keyless` handles.
"""
