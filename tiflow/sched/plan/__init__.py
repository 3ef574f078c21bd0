"""The planner, which decides where and when queued calls run. It sees queues, and never looks behind their heads.

Calls that can run in the same places form a **scheduling class**: for example, all calls of `shop/resize` with
priority 0. A class has one queue, or one for each key of its limits, such as each customer. To start a call, the
planner gives it an **allocation**: one slot of an executor, with resources such as 2 GiB of memory. Short calls can
be **prefetched**, which means that they are sent ahead, and wait on the executor for an allocation that is busy.

`planner.Planner` runs at the end of each of the leader's transactions. It asks `fair_queuing` for the next queue (and
`project_shares` who holds the fewest slots, and for how long), and passes the queue to `placing.serve`, the only code
that places calls:

1. `fit` checks the pauses and quotas of the call at the head of the queue, and `limit_admission` checks its limits.
   Both take the records in `demands`, and return `obstacles`.
2. `executor_choice` chooses an executor on which `fit` finds room, or an allocation that short or async calls can
   share as long as no `contenders` want its slot. `gpus` assigns the devices. Calls that run one at a time follow
   their `warmth`, and `dedicated_executors` and `shared_users` accept only some calls.
3. `actions.grants` writes the leases.

The planner writes to the state as it goes, so it keeps no account of what a plan has taken so far. If a step finds an
obstacle, `wait_channels` sets the queue aside until that obstacle may have gone.

Only a blocked call enters `reserve_or_preempt`. That module compares the vacancies of the executors, stops
the `preemption_victims`, and makes the `reservations` that keep small calls from overtaking a large call forever.
`limit_reservations` do the same for a call that needs several limits, or a limit and room, at the same time.
`cost_claims` do so for a call that needs a large part of a rate.

Finally, `prefetch_recalls` takes back prefetched calls whose slots other work should get, and `spare_processes` gives
the spare process of each executor to a woken workflow that has found no slot. An executor that is shutting down
receives calls only from `shutdowns`, and only the calls that its blocked tasks have started.

After the plan, `prefetch_succession` notes which prefetched call has taken over the slot of a call that has ended.

Two modules only read: `explain` shows users the obstacles of a call, and `autoscaling` tells an autoscaler how many
executors the queues need.
"""
