"""Finds the cluster for `tiflow.connect`, and the connection for a call.

`cluster_choice` decides between the arguments, the environment, the saved `contexts` and a new `local_cluster`.
`channel` opens the channel to the chosen cluster. `current` decides which open connection a thread or coroutine uses.
"""
