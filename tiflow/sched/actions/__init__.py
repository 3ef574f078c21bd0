"""The actions: plain functions that take the `State`, and change its rows.

Only the leader runs actions. It runs each one in a transaction, and replicates the rows that have changed. An action
that raises an exception leaves nothing behind, so an action can check and write in whichever order reads best. It
raises `Rejected` for a bad request, and `Unavailable` if the request may succeed in a moment. A client whose
connection breaks repeats its request, so each action recognizes a repeat.

Begin with `calls`, which has the life cycle that all other modules use. A call then passes through these modules:

1. `jobs` or `submissions` creates it, after looking for `duplicates`, checking `quotas` and linking its `inputs`. If
   it has an ordered limit, `ordered_limits` puts it in line. `limit_costs` says what it counts as in a rate.
2. `grants` gives it a lease, once the planner has found room. It then holds its `limits`.
3. `attempts` records the executor's report, and `retries` decides whether the call runs again. `executors` ends the
   leases of lost executors. `data` keeps checkpoints, the results of items and the ends of logs. `at_most_once` says
   when a call must not run again.
4. `settling` passes its outcome on to `maps`, `workflows`, `follow_ups`, and the calls that have it as an input.
5. `archive` moves it out of the state.

Users interrupt jobs with `cancel_and_pause`, and deploy code with `app_versions`.
The package `schedules` starts jobs at regular times, and `admin` manages projects, tokens and secrets.
With `repairs`, a user upgrades a workflow or retries an ended job, which `recovery` may first return from the
archive. `busy` has the rules for workflows that find no room.

No action takes time in proportion to the number of waiting calls. Where many rows must change, the action changes one
row and leaves a chore, which `timers_and_chores` does in slices. That module also handles the timers.
`delays` ends a delay or a backoff, when its timer is due or when a user asks for it.
"""
