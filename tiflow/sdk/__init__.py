"""The API that user code imports, in clients and in worker processes: tasks, workflows and functions that wait.

`task`, `workflow` and `command` define work. They pass each call to the runner that `runners` chooses: the replay
inside a workflow (`tiflow.replay`), or else the client (`tiflow.client`). `waiting` waits for the futures of both.
`batches` turns a function that takes a list into a task that takes one item.

A running task uses `current`, `checkpoints` and `publishing`, whose values `attempt_values` sends to the leader.
`crashes` has the task that reports an app's crashes.
"""
