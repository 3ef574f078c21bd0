"""The planner, which decides where and when queued calls run. It sees queues, and never looks behind their heads.

`planner.Planner` runs at the end of each of the leader's transactions. It asks `turns` for the next queue, and passes
the queue to `placing.serve`, which is the only code that places calls. That function works in three steps:

1. `fit` checks the quotas and the limits of the call at the head of the queue.
2. `seats` chooses an executor on which `fit` finds room, or a seat that short or async calls can share. `gpus`
   assigns the devices.
3. `actions.grants` writes the leases.

The planner writes to the state as it goes, so it keeps no account of what a plan has taken so far. If a step finds an
obstacle, the planner sets the queue aside until that obstacle may have gone. `explain` shows users the same
obstacles.
"""
