"""Retries and upgrades that users request, which may move a run to its app's current version (decisions/versions.md).

`manual_retries` runs any ended job again. The repair of a workflow has three stages:

1. The leader asks for a `Move` of each job (`workflow_retries.plan`, `upgrading.plan`), which changes nothing.
   `repeated_steps.preview` tells it which steps the move keeps, which steps it repeats, and which children continue.
2. The leader shows that to the user, and lets an executor replay any new code against the steps that are kept.
3. The action (`manual_retries.retry`, `upgrading.upgrade`) receives the digest of the move that was checked.
   It is refused if the job or its app has changed since.

A workflow may have 50,000 steps and as many children, so the actions change only a few rows. A retry stores a
`Rewind`, and a chore then deletes the steps in slices (`workflows.rewinding`). The replay begins these steps again,
and the children continue only when the replay reaches them (`workflows.children`). An upgrade deletes nothing: the
replay gives the waiting calls their new code (`workflows.moved_calls`). Each child of an upgrade has its own action.
"""
