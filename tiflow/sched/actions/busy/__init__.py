"""The rules that keep jobs correct while a cluster has no room for them.

- `grace` times the cleanup of a canceled workflow, and pauses that time while the cleanup waits in a queue.
- `spare_quantum` limits how long a woken workflow may use the spare process of an executor.
- `held_workflows` holds back new runs while their project is short of memory.
"""
