"""The handlers that issue and revoke credentials. `tiflow.master.auth` checks the credentials.

Users get `tokens`, and exchange them for `tickets` to read from executors. Executors get their certificates by
`joining`, which `open_join` allows without a token in a new cluster. Jobs get `secrets`.
"""
