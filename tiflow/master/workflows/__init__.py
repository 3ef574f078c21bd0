"""Serves workflows for the leader, eager mode and the simulator alike. Nothing here does I/O.

`step_requests` checks the requests of a workflow's processes, carries them out, and replies. `repairs` plans retries
and upgrades, and describes the jobs that check new code. The rules that change the state are in
`tiflow.sched.actions.workflows`, and the code of a workflow runs under `tiflow.replay`.
"""
