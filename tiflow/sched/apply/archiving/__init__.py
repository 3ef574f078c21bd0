"""The handlers that move jobs between the replicated state and the archive on the masters' disks.

`prune` removes ended jobs from the state, `archive` lists what each master must write to its disk, and `unarchive`
returns a job to the state so that it can be retried.
"""
