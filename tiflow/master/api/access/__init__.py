"""The handlers that issue and revoke credentials. `tiflow.master.auth` checks the credentials.

`tokens` issues tokens to users, who exchange them for `tickets` to read from executors. `executor_certificates` signs
the keys of executors, and `open_join` lets them join a new cluster without a token. `secrets` stores the secrets of
jobs.
"""
