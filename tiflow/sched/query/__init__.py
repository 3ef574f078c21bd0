"""Read-only questions about the replicated state.

The state stores tasks as cursors, ranges and bit sets. These modules turn that compact form into answers:

- `tasks` returns the state of a task, lists tasks as ranges, and reads result rows.
- `grid` returns the states of many tasks at once, for the task grid of the dashboard.
- `blobs` lists the blobs that jobs and schedules need.

They work on the live state, and on the copy of a single job that the archive returns. `tiflow.master.views` converts
their answers to the public types.
"""
